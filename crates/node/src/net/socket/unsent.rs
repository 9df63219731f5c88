//! Actions that wait until their output has left this machine, such as automatic acks.
//!
//! Output in a gateway's buffer is lost when the connection ends. So is output in the kernel's send buffer, if the client
//! sends anything after the close, because that resets the connection.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use super::{Buffered, Control};

/// How long a connection that the node closes waits for its [`Unsent`] output.
pub const SEND_WITHIN: Duration = Duration::from_secs(1);
/// No event tells that the kernel has sent its buffer. The pause between two checks doubles within these bounds.
const CHECK_PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(250));

/// A client library drops its last read if that also finds the end of the connection. One of pika's has up to 100 KiB.
const LAST_READ_BYTES: usize = 128 * 1024;

/// TLS holds back up to this many bytes until it is flushed, and a client can decrypt only whole records.
const TLS_BUFFER_BYTES: usize = 64 * 1024;
const TLS_RECORD_BYTES: usize = 16 * 1024;

/// How far output has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The socket has taken it. After a reset, nothing more is known.
    Written,
    /// It has left this machine.
    Sent,
    /// It has left this machine. If the client does not keep up, so has enough later output to fill the client's last read.
    Safe,
}

/// Items in the order of their output. The caller bounds their number.
pub struct Unsent<T> {
    /// Each with the end of its output.
    items: VecDeque<(usize, T)>,
    /// Set while the first item waits for the kernel.
    check_at: Option<Instant>,
    check_pause: Duration,
}

/// The output that a socket has taken.
#[derive(Clone, Copy)]
pub(super) struct Written<'a> {
    pub(super) control: &'a Control,
    /// TLS may hold back some of it.
    pub(super) needs_flush: bool,
}

impl<T> Default for Unsent<T> {
    fn default() -> Self {
        Self {
            items: VecDeque::new(),
            check_at: None,
            check_pause: CHECK_PAUSE.0,
        }
    }
}

impl<T> Unsent<T> {
    /// Adds an item that waits for all the current output.
    pub fn push(&mut self, socket: &Buffered, item: T) {
        // The output of a broken socket is discarded, so it has no position.
        let end = if socket.is_write_closed() {
            usize::MAX
        } else {
            socket.output_end()
        };
        self.push_at(end, item);
    }

    /// Adds an item that waits for the socket's first `end` bytes.
    pub(super) fn push_at(&mut self, end: usize, item: T) {
        self.items.push_back((end, item));
    }

    /// Whether no item waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Removes the items whose output has come so far. Call it after each step of the socket, and after [`wait`](Self::wait).
    pub fn take(&mut self, socket: &Buffered, progress: Progress) -> impl Iterator<Item = T> + use<'_, T> {
        self.take_written(socket.written(), progress)
    }

    pub(super) fn take_written(
        &mut self,
        output: Written<'_>,
        progress: Progress,
    ) -> impl Iterator<Item = T> + use<'_, T> {
        let written = self.items.partition_point(|(end, _)| *end <= output.bytes());
        let margin_bytes = if progress == Progress::Safe {
            LAST_READ_BYTES
        } else {
            0
        };
        let is_sent = |(end, _): &(usize, T)| output.has_sent(*end, margin_bytes);
        // Each check takes system calls, so the two usual cases come first.
        let sent = match written {
            0 => 0,
            _ if progress == Progress::Written || is_sent(&self.items[written - 1]) => written,
            _ if written == 1 || !is_sent(&self.items[0]) => 0,
            _ => self.items.partition_point(is_sent),
        };
        if sent > 0 {
            (self.check_at, self.check_pause) = (None, CHECK_PAUSE.0);
        }
        if sent >= written {
            self.check_at = None;
        } else if self.check_at.is_none_or(|at| at <= Instant::now()) {
            self.check_at = Some(Instant::now() + self.check_pause);
            self.check_pause = CHECK_PAUSE.1.min(2 * self.check_pause);
        }
        self.items.drain(..sent).map(|(_, item)| item)
    }

    /// Removes the items that match, though their output is not sent.
    pub fn take_matching(&mut self, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let items = std::mem::take(&mut self.items).into_iter();
        let (taken, kept): (VecDeque<_>, _) = items.partition(|(_, item)| matches(item));
        self.items = kept;
        taken.into_iter().map(|(_, item)| item).collect()
    }

    /// Waits until it is time to ask the kernel again. Cancel-safe.
    pub fn wait(&self) -> impl Future<Output = ()> + use<T> {
        sleep_until(self.check_at)
    }
}

async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

impl Written<'_> {
    pub(super) fn bytes(self) -> usize {
        self.control.written.load(Relaxed)
    }

    /// Whether the first `end` bytes have certainly left this machine, and `margin_bytes` more unless nothing is unsent.
    fn has_sent(self, end: usize, margin_bytes: usize) -> bool {
        let Some(later_bytes) = self.bytes().checked_sub(end) else {
            return false;
        };
        let Some(tcp) = &self.control.tcp else {
            return true;
        };
        let (held_back, margin_bytes) = match tcp.is_tls {
            true if self.needs_flush => (TLS_BUFFER_BYTES, margin_bytes.max(TLS_RECORD_BYTES)),
            true => (0, margin_bytes.max(TLS_RECORD_BYTES)),
            false => (0, margin_bytes),
        };
        let in_kernel = later_bytes.checked_sub(held_back);
        in_kernel.is_some_and(|bytes| tcp.has_sent_all_but(bytes.saturating_sub(margin_bytes)))
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use quorate_raft::transport::Connection;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::net::socket::{Origin, Sockets, Tcp};

    const ITEM_BYTES: usize = 1_000;
    /// Far more than the buffers of a TCP connection take.
    const ITEMS: usize = 16_000;

    /// A socket with the output of all items, which has written all that it can, and its client. The socket's send buffer
    /// has space left, or it would count as not writable whatever was sent.
    async fn stalled() -> (Buffered, Unsent<usize>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, address) = listener.accept().await.unwrap();
        let (stream, probe) = Tcp::new(stream, address);
        assert!(probe.has_sent_all_but(0));
        let origin = Origin {
            protocol: "test",
            address,
        };
        let sockets = Sockets::new(1 << 30, Box::new(|| false));
        let mut socket =
            Buffered::new(sockets.admit_from(Connection::new(stream), origin, None, Some(probe)));
        let mut unsent = Unsent::default();
        for number in 0..ITEMS {
            socket.output.extend_from_slice(&[0; ITEM_BYTES]);
            unsent.push(&socket, number);
        }
        assert_eq!(unsent.take(&socket, Progress::Written).count(), 0);
        socket.step(false).await;
        (socket, unsent, client)
    }

    #[tokio::test]
    async fn an_item_is_taken_only_if_a_reset_cannot_lose_its_output() {
        let (socket, mut unsent, mut client) = stalled().await;
        let (taken, written) = (
            unsent.take(&socket, Progress::Sent).count(),
            socket.written().bytes(),
        );
        // Closing a socket with unread input resets it.
        client.writable().await.unwrap();
        client.try_write(b"heartbeat").unwrap();
        drop(socket);
        let (mut received, mut buffer) = (0, vec![0; 1 << 16]);
        while let Ok(count @ 1..) = client.read(&mut buffer).await {
            received += count;
        }
        assert!(
            taken > 0 && received < written,
            "{taken} items, {received} of {written} bytes"
        );
        assert!(taken * ITEM_BYTES <= received, "{taken} items, {received} bytes");
    }

    #[tokio::test]
    async fn all_items_are_taken_in_order_once_the_client_reads() {
        let (mut socket, mut unsent, mut client) = stalled().await;
        let reader = tokio::spawn(async move { tokio::io::copy(&mut client, &mut tokio::io::sink()).await });
        let mut taken = Vec::new();
        while !unsent.is_empty() {
            tokio::select! {
                _ = socket.step(false) => {}
                () = unsent.wait() => {}
            }
            taken.extend(unsent.take(&socket, Progress::Safe));
        }
        assert!(taken.into_iter().eq(0..ITEMS));
        drop(socket);
        assert_eq!(reader.await.unwrap().unwrap(), (ITEMS * ITEM_BYTES) as u64);
    }
}
