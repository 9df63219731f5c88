//! The HTTP client, against servers that give one fixed answer.

use std::io::ErrorKind;
use std::sync::Arc;

use quorate_tls::rustls::sign::SingleCertAndKey;
use quorate_tls::rustls::{RootCertStore, ServerConfig};
use quorate_tls::{Connector, TlsAcceptor, http};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;

const REDIRECT: &[u8] = b"HTTP/1.1 302 Found\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";

/// A server's settings, and the roots that trust it.
fn self_signed() -> (TlsAcceptor, RootCertStore) {
    let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (certificate, key) = (signed.cert.pem(), signed.signing_key.serialize_pem());
    let identity = quorate_tls::identity(certificate.as_bytes(), key.as_bytes()).unwrap();
    let config = ServerConfig::builder_with_provider(quorate_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    (
        Arc::new(config).into(),
        quorate_tls::roots(certificate.as_bytes()).unwrap(),
    )
}

/// Answers one connection with a redirect. Returns its `host:port`.
async fn serve(tls: Option<TlsAcceptor>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await?;
        match tls {
            Some(tls) => answer(tls.accept(socket).await?).await,
            None => answer(socket).await,
        }
    });
    address
}

async fn answer(mut socket: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<()> {
    socket.read_buf(&mut Vec::with_capacity(4096)).await?;
    socket.write_all(REDIRECT).await?;
    socket.shutdown().await
}

async fn status(roots: RootCertStore, url: String) -> std::io::Result<u16> {
    let client = http::client(&Connector::new(roots, None)).build().unwrap();
    let response = client.get(url).send().await.map_err(http::cause)?;
    Ok(response.status().as_u16())
}

#[tokio::test]
async fn a_redirect_is_not_followed() {
    let (acceptor, roots) = self_signed();
    for (scheme, tls) in [("http", None), ("https", Some(acceptor))] {
        let url = format!("{scheme}://{}/", serve(tls).await);
        assert_eq!(status(roots.clone(), url).await.unwrap(), 302);
    }
}

#[tokio::test]
async fn a_failure_names_its_cause_and_not_its_url() {
    let (acceptor, roots) = self_signed();
    for (scheme, tls, cause) in [
        ("https", None, "the port does not answer in TLS"),
        ("https", Some(self_signed().0), "from an unknown CA"),
        ("http", Some(acceptor), "invalid HTTP"),
    ] {
        let is_plain_port = tls.is_none();
        let url = format!("{scheme}://{}/?secret", serve(tls).await);
        let error = status(roots.clone(), url).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains(cause) && !text.contains("secret"), "{text}");
        assert_eq!(error.kind() == ErrorKind::Unsupported, is_plain_port);
    }
}

/// `url` is built without a Unicode library.
#[test]
fn a_host_name_may_have_punycode_and_underscores() {
    let client = http::plain_client().build().unwrap();
    for url in ["https://xn--bcher-kva.example/", "http://rabbit_1:15672/"] {
        assert_eq!(client.get(url).build().unwrap().url().as_str(), url);
    }
}
