//! The services that a node uses but must not depend on: the reader of its log, and its name server. Each can be slow for one node.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::Mode;
use tokio::io::AsyncReadExt as _;
use tokio::net::UdpSocket;
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The script that makes the namespaces for the name server.
pub const IN_NAMESPACES: &str = include_str!("../in-namespaces");
/// The smallest size of a pipe, so that a few lines fill it.
const PIPE_BYTES: u16 = 4_096;

/// How long a service lets one node wait. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delay {
    ms: watch::Sender<u64>,
    effects: Arc<AtomicU64>,
}

impl Delay {
    /// Zero also ends the waits in progress.
    pub(crate) fn set(&self, ms: u64) {
        self.ms.send_replace(ms);
    }

    /// How many look-ups were delayed, or how often the pipe had filled.
    pub(crate) fn effects(&self) -> u64 {
        self.effects.load(Ordering::Relaxed)
    }

    /// Returns whether it waited.
    async fn wait(&self) -> bool {
        let (ms, mut changes) = (*self.ms.borrow(), self.ms.subscribe());
        drop(timeout(Duration::from_millis(ms), changes.wait_for(|ms| *ms == 0)).await);
        ms > 0
    }

    fn count(&self, had_effect: bool) {
        self.effects.fetch_add(had_effect.into(), Ordering::Relaxed);
    }
}

/// Makes a named pipe, and returns the task that copies it to a file.
pub(crate) fn log_reader(pipe: &Path, file: &Path, delay: Delay) -> Result<impl Future<Output = ()> + use<>> {
    nix::unistd::mkfifo(pipe, Mode::S_IRWXU).context("make a pipe")?;
    // With a writer of its own, the pipe outlasts the node's restarts.
    let mut pipe = pipe::OpenOptions::new().read_write(true).open_receiver(pipe)?;
    fcntl(&pipe, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES.into())).context("shrink a pipe")?;
    let mut file = OpenOptions::new().create(true).append(true).open(file)?;
    Ok(async move {
        let mut bytes = vec![0; PIPE_BYTES.into()];
        loop {
            let has_waited = delay.wait().await;
            let count = pipe.read(&mut bytes).await.expect("the pipe is open");
            // A line that does not fit is not split.
            delay.count(has_waited && count > bytes.len() * 3 / 4);
            file.write_all(&bytes[..count]).expect("the log can be written");
        }
    })
}

/// Ok if this process runs under [`IN_NAMESPACES`].
///
/// # Errors
///
/// When it does not.
pub fn check_namespaces() -> Result<()> {
    ensure!(
        fs::read_to_string("/etc/resolv.conf").is_ok_and(|text| text.starts_with("# jepsen-lite\n")),
        "the name server needs namespaces: put jepsen-lite/processes/in-namespaces before the command"
    );
    Ok(())
}

/// The name of 127.0.0.1 by which one node dials another. Its first label tells the name server who asks.
pub(crate) fn name(from: usize, to: usize) -> String {
    format!("{from}.node-{to}.test")
}

/// Binds the name server, and returns its task.
pub(crate) async fn name_server(delays: Vec<Delay>) -> Result<impl Future<Output = ()>> {
    check_namespaces()?;
    let socket = Arc::new(
        UdpSocket::bind("127.0.0.2:53")
            .await
            .context("bind the name server")?,
    );
    Ok(async move {
        // A resolver sends few queries at a time.
        let (mut query, mut responses) = ([0; 512], JoinSet::new());
        while let Ok((count, client)) = socket.recv_from(&mut query).await {
            let Some((node, response)) = respond(&query[..count]) else {
                continue;
            };
            let (socket, delay) = (Arc::clone(&socket), delays.get(node).cloned().unwrap_or_default());
            responses.spawn(async move {
                delay.count(delay.wait().await);
                drop(socket.send_to(&response, client).await);
            });
            while responses.try_join_next().is_some() {}
        }
    })
}

/// The node that asks, and the response: 127.0.0.1 for a query of type A, and no record for any other.
fn respond(query: &[u8]) -> Option<(usize, Vec<u8>)> {
    let (header, rest) = query.split_first_chunk::<12>()?;
    let question = rest.get(..rest.iter().position(|byte| *byte == 0)? + 5)?;
    let is_a = question.ends_with(&[0, 1, 0, 1]);
    let counts = [0, 1, 0, is_a.into(), 0, 0, 0, 0];
    let record: &[u8] = match is_a {
        true => &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1],
        false => &[],
    };
    let response = [&header[..2], &[0x81, 0x80], &counts, question, record].concat();
    Some((question[1].wrapping_sub(b'0').into(), response))
}
