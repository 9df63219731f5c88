//! Opens connections to nodes.
//!
//! The transport is TCP unless [`Builder::connector`] supplies another. HTTP/2 runs over any ordered,
//! bidirectional byte stream.
//!
//! [`Builder::connector`]: crate::Builder::connector

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use quorate_http2::{Cork, names};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint, Error};

use crate::config::ANSWER_MAX;
use crate::tls::Tls;
use crate::traffic::{Recorded, Traffic};

/// A bidirectional byte stream to a node.
trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Duplex>>> + Send>>;

/// Opens connections over TCP or a custom transport.
#[derive(Clone, Default)]
pub(crate) struct Connector(Option<Arc<dyn Fn(String) -> Connecting + Send + Sync>>);

impl Connector {
    pub(crate) fn new<F, C, IO>(connect: F) -> Self
    where
        F: Fn(String) -> C + Send + Sync + 'static,
        C: Future<Output = io::Result<IO>> + Send + 'static,
        IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        Self(Some(Arc::new(move |address| {
            let connecting = connect(address);
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Duplex>) })
        })))
    }

    /// Waits for the first look-up of a node's name, which no timeout of a connect or a probe includes.
    pub(crate) async fn resolve(&self, address: &str) {
        if self.0.is_none() {
            drop(tokio::time::timeout(ANSWER_MAX, names::resolve(address)).await);
        }
    }

    /// Connects to the node at `address` (`host:port`).
    pub(crate) async fn connect(
        &self,
        address: &str,
        endpoint: Endpoint,
        tls: Option<Tls>,
        traffic: Arc<Traffic>,
    ) -> Result<Channel, Error> {
        let (given, address) = (self.0.clone(), address.to_owned());
        let dial = move || {
            let plain = match &given {
                Some(connect) => connect(address.clone()),
                None => Box::pin(tcp(address.clone())),
            };
            match &tls {
                Some(tls) => Box::pin(start_tls(tls.clone(), address.clone(), plain)),
                None => plain,
            }
        };
        endpoint
            .connect_with_connector(Dial(Box::new(dial), traffic))
            .await
    }
}

async fn start_tls(tls: Tls, address: String, plain: Connecting) -> io::Result<Box<dyn Duplex>> {
    Ok(Box::new(tls.connector.connect(&address, plain.await?).await?))
}

async fn tcp(address: String) -> io::Result<Box<dyn Duplex>> {
    let stream = names::connect(&address).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "given" } else { "TCP" })
    }
}

/// Connects to one fixed node. The URI names the same node and is ignored.
struct Dial(Box<dyn Fn() -> Connecting + Send>, Arc<Traffic>);

impl Service<Uri> for Dial {
    type Response = TokioIo<Cork<Recorded<Box<dyn Duplex>>>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (connecting, traffic) = ((self.0)(), self.1.clone());
        Box::pin(async move { Ok(TokioIo::new(Cork::new(Recorded(connecting.await?, traffic)))) })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use crate::Client;
    use crate::error::Error;

    #[tokio::test]
    async fn every_node_is_dialled_by_the_given_way() {
        let dialled = std::sync::Arc::new(Mutex::new(Vec::new()));
        let told = dialled.clone();
        let connected = Client::builder()
            .endpoints(["a:1", "http://b:2"])
            .timeout(Duration::from_millis(1))
            .connector(move |node| {
                told.lock().unwrap().push(node);
                async { Err::<tokio::io::DuplexStream, _>(std::io::Error::other("the cable is cut")) }
            })
            .connect()
            .await;
        let Err(Error::Unreachable { cause, .. }) = connected else {
            panic!("{connected:?}");
        };
        assert!(cause.contains("the cable is cut"), "{cause}");
        let mut dialled = dialled.lock().unwrap().clone();
        dialled.sort_unstable();
        assert_eq!(dialled, ["a:1", "b:2"]);
    }
}
