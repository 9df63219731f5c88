//! The PROXY protocol. 127.0.0.2 is the proxy's address, and the tests' other clients come from 127.0.0.1.

use anyhow::Result;
use quorate_test_cluster::{Builder, Cluster, free_port};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};

use super::tls::{Files, answer};
use super::{log, logged};

const V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.9 1111 80\r\n";
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x02\xc0\0\x02\x09\x08\xae\0\x50\x04\0\x01\0";
/// With the password `wrong` of `guest`.
const LOGIN: &[u8] = b"GET /api/whoami HTTP/1.0\r\nAuthorization: Basic Z3Vlc3Q6d3Jvbmc=\r\n\r\n";

/// A node, and its web port.
async fn start(builder: Builder) -> Result<(Cluster, u16)> {
    let web = free_port()?;
    let builder = builder.setting("proxy-protocol-from", "127.0.0.2/31");
    Ok((builder.setting("web-port", web.to_string()).start().await?, web))
}

async fn from_proxy(port: u16) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, 2], 0).into())?;
    let stream = socket.connect(([127, 0, 0, 1], port).into()).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn is_closed(answer: &str) -> bool {
    answer.is_empty() || answer.starts_with("failed")
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_lines_have_the_client_that_a_listed_proxy_names() -> Result<()> {
    let (cluster, web) = start(Cluster::builder(1)).await?;
    let v6 = b"PROXY TCP6 2001:db8::1 2001:db8::9 3333 80\r\n";
    let local = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
    for (header, client) in [
        (V1, "192.0.2.1:1111"),
        (V2, "192.0.2.2:2222"),
        (v6, "[2001:db8::1]:3333"),
        (local, "127.0.0.2:"),
    ] {
        let whole = answer(from_proxy(web).await?, &[header, LOGIN].concat()).await;
        assert!(whole.contains(" 401 "), "{whole}");
        logged(&cluster, 0, client).await?;

        let mut in_parts = from_proxy(web).await?;
        for byte in header {
            in_parts.write_all(&[*byte]).await?;
        }
        assert!(answer(in_parts, LOGIN).await.contains(" 401 "));
    }
    // Probes and other nodes send no header.
    let health = answer(
        from_proxy(cluster.ports(0).http).await?,
        b"GET /healthz HTTP/1.0\r\n\r\n",
    )
    .await;
    assert!(health.contains(" 200 "), "{health}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_header_comes_before_tls() -> Result<()> {
    let files = Files::new()?;
    let (cluster, web) = start(files.cluster(1)).await?;
    let mut tcp = from_proxy(web).await?;
    tcp.write_all(V2).await?;
    let roots = quorate_tls::roots(&std::fs::read(files.path("ca.pem"))?).unwrap();
    let tls = quorate_tls::Connector::new(roots, None)
        .connect("localhost:0", tcp)
        .await?;
    assert!(answer(tls, LOGIN).await.contains(" 401 "));
    logged(&cluster, 0, "192.0.2.2:2222").await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_listed_source_may_send_a_header_and_it_must() -> Result<()> {
    let (cluster, web) = start(Cluster::builder(1)).await?;
    let direct = async || TcpStream::connect(("127.0.0.1", web)).await;
    for header in [V1, V2] {
        assert!(is_closed(
            &answer(direct().await?, &[header, LOGIN].concat()).await
        ));
    }
    logged(&cluster, 0, "is not in --proxy-protocol-from").await?;
    assert!(answer(direct().await?, LOGIN).await.contains(" 401 "));

    let long = [&V2[..14], b"\xff\xff", &[0; 5000]].concat();
    for (bytes, why) in [
        (LOGIN, "no valid PROXY header"),
        (b"PROXY TCP4 192.0.2.1 nowhere 1 1\r\n", "no valid PROXY header"),
        (&long, "more than 4096 bytes"),
        (&V1[..20], "its handshake took more than"),
    ] {
        assert!(is_closed(&answer(from_proxy(web).await?, bytes).await), "{why}");
        logged(&cluster, 0, why).await?;
    }
    assert!(!log(&cluster, 0).contains("192.0.2."));
    Ok(())
}
