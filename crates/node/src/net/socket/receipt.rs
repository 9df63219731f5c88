//! Tells a handler whether its HTTP response, of any version, has [left this machine](super::unsent).
//!
//! The HTTP library owns the socket and its buffer, so a [`Receipt`] travels with the response:
//!
//! 1. It is attached to the last part of the body. The library drops that part unread if the request ends early.
//! 2. When the library has read the part to its end, the receipt waits for the socket's next flush, which follows the part's write.
//! 3. That flush lasts until the kernel has sent the part, so the library does not close the socket sooner.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

use super::Control;
use super::unsent::{Progress, Unsent, Written};
use crate::common::error::BrokerError;

/// A socket is closed if it takes fewer bytes of an awaited response within this time. That is more than pings amount to.
const STALLED_BYTES: usize = 16 * 1024;
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// An extension of a response whose body has a known length. Dropping it means that the response was not sent.
#[derive(Clone)]
pub struct Receipt {
    socket: Arc<Control>,
    sent: mpsc::Sender<()>,
}

/// A response body that passes its [`Receipt`] on to its socket.
pub struct ReceiptBody<B> {
    body: B,
    receipt: Option<Receipt>,
}

/// A part of a [`ReceiptBody`].
pub struct BodyPart {
    bytes: Bytes,
    receipt: Option<Receipt>,
}

/// The receipts of a socket's responses that are written and not sent. The HTTP library limits a socket's responses.
#[derive(Default)]
pub(super) struct Receipts {
    unsent: Unsent<mpsc::Sender<()>>,
    /// The bytes that the socket had written at its last flush.
    flushed_bytes: usize,
    next_check: Option<BoxFuture<'static, ()>>,
}

impl Receipt {
    /// A receipt for a response on this socket, and a future that says whether the response was sent.
    pub fn new(socket: Arc<Control>) -> (Self, impl Future<Output = bool> + use<>) {
        // It gets one message at most.
        let (sent, mut receiver) = mpsc::channel(1);
        let receipt = Self {
            socket: socket.clone(),
            sent,
        };
        let is_sent = async move {
            loop {
                let before = socket.info().sent_bytes;
                if let Ok(sent) = tokio::time::timeout(STALLED_AFTER, receiver.recv()).await {
                    return sent.is_some();
                }
                if socket.info().sent_bytes - before < STALLED_BYTES {
                    socket.close(BrokerError::Busy("this client does not read its response"));
                    return false;
                }
            }
        };
        (receipt, is_sent)
    }
}

impl<B> ReceiptBody<B> {
    /// Without a receipt, it only passes the body on.
    pub fn new(body: B, receipt: Option<Receipt>) -> Self {
        Self { body, receipt }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for ReceiptBody<B> {
    type Data = BodyPart;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<BodyPart>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        let is_last = self.body.is_end_stream();
        frame.map_ok(|frame| {
            let receipt = self.receipt.take_if(|_| is_last);
            frame.map_data(|bytes| BodyPart { bytes, receipt })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Buf for BodyPart {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some(Receipt { socket, sent }) = self.receipt.take_if(|_| self.bytes.is_empty()) {
            socket.unflushed_receipts.lock().push(sent);
        }
    }
}

impl Receipts {
    /// Call it when the socket is flushed. Ready when all responses are sent, or the client has gone.
    pub(super) fn poll_sent(
        slot: &mut Option<Box<Self>>,
        control: &Control,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        let flushed = std::mem::take(&mut *control.unflushed_receipts.lock());
        if flushed.is_empty() && slot.is_none() {
            return Poll::Ready(());
        }
        let receipts = slot.get_or_insert_default();
        receipts.flushed_bytes = control.info().sent_bytes;
        for sent in flushed {
            receipts.unsent.push_at(receipts.flushed_bytes, sent);
        }
        loop {
            // First, because a client may read the rest and hang up at any time.
            let has_ended = control.has_hung_up() || control.closed().is_some();
            receipts.confirm(control);
            if has_ended || receipts.unsent.is_empty() {
                *slot = None;
                return Poll::Ready(());
            }
            let next_check = receipts.next_check.insert(Box::pin(receipts.unsent.wait()));
            ready!(next_check.as_mut().poll(context));
        }
    }

    /// Tells the handlers whose responses are sent.
    pub(super) fn confirm(&mut self, control: &Control) {
        let output = Written {
            control,
            needs_flush: control.info().sent_bytes > self.flushed_bytes,
        };
        for sent in self.unsent.take_written(output, Progress::Sent) {
            #[expect(clippy::let_underscore_must_use, reason = "the handler has stopped waiting")]
            let _ = sent.try_send(());
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use futures_util::FutureExt as _;
    use quorate_raft::transport::Connection;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::net::socket::{Origin, Socket, Sockets, Tcp};

    /// A socket, its client, and the only part of a response with the outcome of its receipt.
    async fn response(bytes: usize) -> (Socket, TcpStream, BodyPart, impl Future<Output = bool>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, address) = listener.accept().await.unwrap();
        let (stream, probe) = Tcp::new(stream, address);
        let origin = Origin {
            protocol: "test",
            address,
        };
        let sockets = Sockets::new(1 << 30, Box::new(|| false));
        let socket = sockets.admit_from(Connection::new(stream), origin, None, Some(probe));
        let (receipt, is_sent) = Receipt::new(socket.control().clone());
        let part = BodyPart {
            bytes: vec![0; bytes].into(),
            receipt: Some(receipt),
        };
        (socket, client, part, is_sent)
    }

    #[tokio::test]
    async fn a_part_that_is_dropped_before_its_end_is_not_sent() {
        let (mut socket, _client, mut part, is_sent) = response(2).await;
        part.advance(1);
        drop(part);
        socket.flush().await.unwrap();
        assert!(!is_sent.await);
    }

    #[tokio::test]
    async fn a_response_in_the_send_buffer_is_sent_only_if_its_client_reads() {
        for reads in [true, false] {
            let (mut socket, mut client, mut part, is_sent) = response(1).await;
            socket.write_all(&[0]).await.unwrap();
            while socket.write(&[0; 1 << 16]).now_or_never().is_some() {}
            part.advance(1);
            assert!(socket.flush().now_or_never().is_none());
            tokio::spawn(async move {
                if reads {
                    tokio::io::copy(&mut client, &mut tokio::io::sink())
                        .await
                        .unwrap();
                }
            });
            socket.flush().await.unwrap();
            assert_eq!(is_sent.await, reads);
        }
    }
}
