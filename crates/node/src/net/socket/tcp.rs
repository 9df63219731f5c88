//! Notices TCP peers that have gone: by keepalive, by a hang-up behind unread input, and by unanswered
//! retransmissions. Also tells whether the kernel has sent what was written.
//!
//! Keepalive probes only an idle socket, and the kernel retransmits for a quarter of an hour. `TCP_USER_TIMEOUT`
//! would shorten that, but it also closes a live client that does not read for as long, such as a worker in a
//! long task. So on Linux the node reads the retransmission counts from `/proc`.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

/// An idle socket whose peer is silent fails after 15 s.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(5))
    .with_interval(Duration::from_secs(2))
    .with_retries(5);
/// A peer has vanished after this many unanswered retransmissions, which take 13 s on a local network.
const RETRANSMISSIONS_MAX: u32 = 6;
/// The same for probes of a closed receive window, which are sent at growing intervals.
const WINDOW_PROBES_MAX: u32 = 3;
/// Writes wait while the kernel has this many unsent bytes, once a socket was [asked](TcpProbe::has_sent_all_but) for them.
/// After a close the kernel may still send those, though they count as not sent.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 * 1024;
/// A write may exceed the send buffer by one segment.
#[cfg(target_os = "linux")]
const SEGMENT_BYTES: usize = 64 * 1024;

/// A TCP stream that a [`TcpProbe`] can inspect while another task uses it.
pub(crate) struct Tcp(Arc<Mutex<TcpStream>>);

#[derive(Clone)]
pub(crate) struct TcpProbe {
    stream: Weak<Mutex<TcpStream>>,
    /// The socket's two ends as `/proc/net/tcp` prints them.
    pub(super) ends: String,
    pub(super) local: SocketAddr,
    /// The other end, which may be a proxy.
    pub(super) peer: SocketAddr,
    pub(crate) is_tls: bool,
}

impl Tcp {
    pub(crate) fn new(stream: TcpStream, peer: SocketAddr) -> (Self, TcpProbe) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "only an ended connection fails, as its first read shows"
        )]
        let _ = stream.set_nodelay(true);
        #[expect(
            clippy::let_underscore_must_use,
            reason = "only an ended connection fails, as its first read shows"
        )]
        let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
        let local = stream.local_addr().unwrap_or(peer);
        let ends = format!("{} {}", in_proc(local), in_proc(peer));
        let stream = Arc::new(Mutex::new(stream));
        let probe = TcpProbe {
            peer,
            stream: Arc::downgrade(&stream),
            ends,
            local,
            is_tls: false,
        };
        (Self(stream), probe)
    }
}

impl TcpProbe {
    /// Whether the kernel has sent all that was written, except for at most the last `bytes`. It sends only what the peer's
    /// receive buffer has space for.
    ///
    /// Reading the count needs `unsafe`. Instead this lowers `TCP_NOTSENT_LOWAT`, above half of which a socket is not writable.
    #[cfg(target_os = "linux")]
    pub(super) fn has_sent_all_but(&self, bytes: usize) -> bool {
        use std::os::fd::AsFd as _;

        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

        let Some(stream) = self.stream.upgrade() else {
            return false;
        };
        let stream = stream.lock();
        let socket = SockRef::from(&*stream);
        let threshold = 2 * bytes.min(i32::MAX as usize / 4) as u32 + 1;
        if socket.set_tcp_notsent_lowat(threshold).is_err() {
            // As on other systems, the kernel does not tell.
            return true;
        }
        let mut polled = [PollFd::new(stream.as_fd(), PollFlags::POLLOUT)];
        let events = poll(&mut polled, PollTimeout::ZERO)
            .ok()
            .and_then(|_| polled[0].revents());
        let has_sent = match events {
            Some(PollFlags::POLLOUT) => true,
            // A socket whose send buffer is full is not writable either. The kernel may halve that buffer, or exceed it.
            Some(events) if events.is_empty() => (socket.send_buffer_size())
                .is_ok_and(|buffer_bytes| bytes >= 2 * buffer_bytes + SEGMENT_BYTES),
            // It was reset, and has dropped its output.
            _ => false,
        };
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX).is_ok() && has_sent
    }

    /// On other systems, what the kernel has taken counts as sent.
    #[cfg(not(target_os = "linux"))]
    pub(super) fn has_sent_all_but(&self, _bytes: usize) -> bool {
        true
    }

    pub(super) fn has_hung_up(&self) -> bool {
        self.stream.upgrade().is_none_or(|stream| {
            let ready = stream.lock().ready(Interest::READABLE).now_or_never();
            ready.is_some_and(|ready| ready.map_or(true, tokio::io::Ready::is_read_closed))
        })
    }
}

/// What has become of a socket's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    /// The peer has acknowledged all of it.
    Acknowledged,
    /// The peer has vanished.
    Lost,
}

/// By the [ends](TcpProbe::ends) of the sockets for which it is known. Empty without `/proc`. Blocks.
pub(super) fn outputs() -> BTreeMap<String, Output> {
    let tables =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    tables
        .iter()
        .flat_map(|table| table.lines())
        .filter_map(output)
        .collect()
}

fn output(line: &str) -> Option<(String, Output)> {
    let columns: Vec<&str> = line.split_whitespace().take(9).collect();
    let [_, local, peer, _, queued, timer, retransmissions, _, probes] = columns[..] else {
        return None;
    };
    let output = match timer.split_once(':')?.0 {
        "01" if u32::from_str_radix(retransmissions, 16).ok()? >= RETRANSMISSIONS_MAX => Output::Lost,
        "04" if probes.parse::<u32>().ok()? >= WINDOW_PROBES_MAX => Output::Lost,
        _ if queued.starts_with("00000000:") => Output::Acknowledged,
        _ => return None,
    };
    Some((format!("{local} {peer}"), output))
}

/// The address as words in the machine's byte order, and the port.
fn in_proc(address: SocketAddr) -> String {
    let bytes = match address {
        SocketAddr::V4(address) => address.ip().octets().to_vec(),
        SocketAddr::V6(address) => address.ip().octets().to_vec(),
    };
    let words = bytes.as_chunks().0.iter();
    let words: String = words
        .map(|word| format!("{:08X}", u32::from_ne_bytes(*word)))
        .collect();
    format!("{words}:{:04X}", address.port())
}

impl AsyncRead for Tcp {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(context, buffer)
    }
}

impl AsyncWrite for Tcp {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unanswered_retransmissions_and_probes_count() {
        let line = |timer, retransmissions, probes| {
            format!(
                "  3: 0100007F:1CEF 0100007F:D2A4 01 00000020:00000000 {timer}:00000233 {retransmissions:08X} 0 {probes} 77 2"
            )
        };
        for (line, has_vanished) in [
            (line("01", 10, 0), true),
            (line("01", 5, 0), false),
            (line("04", 0, 3), true),
            // A live client that does not read answers each probe.
            (line("04", 0, 0), false),
            (line("02", 0, 4), false),
            (
                "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt".to_owned(),
                false,
            ),
        ] {
            let lost = has_vanished.then(|| ("0100007F:1CEF 0100007F:D2A4".to_owned(), Output::Lost));
            assert_eq!(output(&line), lost, "{line}");
        }
        let idle = line("02", 0, 0).replace("00000020:", "00000000:");
        assert_eq!(output(&idle).unwrap().1, Output::Acknowledged);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_socket_is_found_in_proc_and_its_hang_up_shows_behind_unread_input() {
        use tokio::io::AsyncWriteExt as _;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let (_stream, probe) = Tcp::new(stream, peer);
        client.write_all(b"unread").await.unwrap();
        assert!(!probe.has_hung_up());
        // The table may skip a line while other sockets change.
        let is_listed = || {
            std::fs::read_to_string("/proc/net/tcp")
                .unwrap()
                .contains(&probe.ends)
        };
        assert!((0..10).any(|_| is_listed()), "{}", probe.ends);
        drop(client);
        let hung_up = async {
            while !probe.has_hung_up() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), hung_up)
            .await
            .unwrap();
    }
}
