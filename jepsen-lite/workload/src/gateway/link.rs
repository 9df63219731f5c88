//! One connection to a gateway. A task matches responses to requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jepsen_lite_core::history::{Delivery, Outcome};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use super::wire::{self, Call, Frame, Reply, Request};
use crate::access::Access;

/// A call, and the channel for its outcome.
type Queued = (Call, oneshot::Sender<Outcome<Reply>>);

/// Dropping it closes the connection gracefully.
#[derive(Debug)]
pub(super) struct Link {
    /// Bounded by the windows of the participant.
    calls: mpsc::UnboundedSender<Queued>,
    deliveries: Mutex<mpsc::UnboundedReceiver<Delivery>>,
    task: AbortHandle,
    /// From this time on, new calls go to another connection.
    retire_at: OnceLock<Instant>,
}

impl Link {
    /// Connects, and waits until the node has accepted the connection.
    pub(super) async fn open(access: &Access, address: &str, timeout: Duration) -> io::Result<Arc<Self>> {
        let stream = tokio::time::timeout(timeout, access.dial(address)).await??;
        let (calls, queued) = mpsc::unbounded_channel();
        let (deliver, deliveries) = mpsc::unbounded_channel();
        let link = Arc::new(Self {
            calls,
            deliveries: Mutex::new(deliveries),
            task: tokio::spawn(run(stream, queued, deliver)).abort_handle(),
            retire_at: OnceLock::new(),
        });
        match link.call(Call::Hello, timeout).await {
            Outcome::Done(_) => Ok(link),
            _ => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Sends a call now. A timeout breaks the connection, so that no earlier publish is confirmed after the
    /// participant has moved to another node.
    pub(super) fn call(
        self: &Arc<Self>,
        call: Call,
        timeout: Duration,
    ) -> impl Future<Output = Outcome<Reply>> + Send + use<> {
        let (respond, response) = oneshot::channel();
        // If the task has ended, the response is an error.
        let _ = self.calls.send((call, respond));
        let (link, deadline) = (Arc::clone(self), Instant::now() + timeout);
        async move {
            let response = timeout_at(deadline, response).await;
            response.ok().and_then(Result::ok).unwrap_or_else(|| {
                link.retire_after(Duration::ZERO);
                link.task.abort();
                Outcome::Unknown
            })
        }
    }

    /// None if the connection has ended.
    pub(super) async fn next_delivery(&self) -> Option<Delivery> {
        self.deliveries.lock().await.recv().await
    }

    /// Only the first call has an effect.
    pub(super) fn retire_after(&self, span: Duration) {
        self.retire_at.get_or_init(|| Instant::now() + span);
    }

    pub(super) fn is_retired(&self) -> bool {
        self.calls.is_closed() || self.retire_at.get().is_some_and(|at| *at <= Instant::now())
    }
}

async fn run(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    mut queued: mpsc::UnboundedReceiver<Queued>,
    deliver: mpsc::UnboundedSender<Delivery>,
) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let (mut waiting, mut id) = (BTreeMap::<u64, oneshot::Sender<_>>::new(), 0);
    loop {
        tokio::select! {
            biased;
            line = lines.next_line() => {
                let Some(line) = line? else { return Ok(()) };
                // A send fails if the participant has stopped waiting.
                match serde_json::from_str(&line).expect("the gateway sends frames") {
                    Frame::Response(id, outcome) => drop(waiting.remove(&id).map(|respond| respond.send(outcome))),
                    Frame::Delivery(delivery) => drop(deliver.send(*delivery)),
                }
            }
            next = queued.recv() => {
                id += 1;
                let Some((call, respond)) = next else { break };
                waiting.insert(id, respond);
                lines.get_mut().write_all(&wire::line(&Request { id, call })).await?;
            }
        }
    }
    let call = Call::Close;
    lines
        .get_mut()
        .write_all(&wire::line(&Request { id, call }))
        .await?;
    // Unread input would reset the connection.
    while lines.next_line().await?.is_some() {}
    Ok(())
}
