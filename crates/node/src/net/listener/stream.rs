//! An accepted connection, in plain text or in TLS.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use quorate_raft::transport::Connection;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;

use super::encryption::Encryption;
use crate::net::socket::{Tcp, TcpProbe};

/// It counts against its listener's limit until it is dropped.
pub(super) struct Accepted {
    stream: Connection,
    /// Bytes read ahead to detect the protocol. Reads return them first.
    unread: Vec<u8>,
    /// The common name of the client's verified certificate.
    pub(super) certificate_name: Option<String>,
    pub(super) probe: TcpProbe,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Accepted {
    pub(super) fn new(stream: TcpStream, from: SocketAddr, permit: OwnedSemaphorePermit) -> Self {
        let (stream, probe) = Tcp::new(stream, from);
        Self {
            probe,
            stream: Connection::new(stream),
            unread: Vec::new(),
            certificate_name: None,
            _permit: Some(permit),
        }
    }

    pub(super) fn unread(&self) -> &[u8] {
        &self.unread
    }

    /// Drops the first bytes of [`unread`](Self::unread).
    pub(super) fn skip(&mut self, count: usize) {
        self.unread.drain(..count);
    }

    /// False: the connection has ended.
    pub(super) async fn read_ahead(&mut self) -> bool {
        self.unread.reserve(512);
        matches!(self.stream.read_buf(&mut self.unread).await, Ok(1..))
    }

    pub(super) fn in_plain_text(self, encryption: &Encryption) -> Self {
        Self {
            stream: encryption.limit_plain_text(self.stream),
            ..self
        }
    }

    pub(super) async fn accept_tls(self, encryption: &Encryption) -> Result<Self, String> {
        let mut probe = self.probe.clone();
        probe.is_tls = true;
        let (stream, certificate_name) = Box::pin(encryption.accept(self)).await?;
        // The permit is with the connection inside.
        Ok(Self {
            stream,
            unread: Vec::new(),
            certificate_name,
            probe,
            _permit: None,
        })
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..count]);
        self.unread = self.unread.split_off(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
