//! Streams to the leader. Each carries one forwarded batch at a time, and stays open for the next.
//!
//! A call for each batch would add headers, trailers and a task at both ends, which small batches notice.

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use quorate_proto::internal::forward_client::ForwardClient;
use quorate_proto::internal::{ForwardRequest, ForwardResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::common::config::BATCHES_MAX;

/// The streams on which no batch is in flight. A batch that finds none opens another.
#[derive(Default)]
pub(crate) struct IdleStreams(Mutex<Vec<Stream>>);

struct Stream {
    leader: u64,
    requests: mpsc::Sender<ForwardRequest>,
    responses: Streaming<ForwardResponse>,
}

impl IdleStreams {
    /// Sends a request and waits for its response. If this is cancelled, the stream is closed, so a late response
    /// cannot be taken for that of a later request.
    pub(super) async fn call(
        &self,
        mut client: ForwardClient<Channel>,
        leader: u64,
        request: ForwardRequest,
    ) -> Result<ForwardResponse, Status> {
        let mut stream = match self.take(leader) {
            Some(stream) => {
                #[expect(clippy::let_underscore_must_use, reason = "a broken stream gives no response")]
                let _ = stream.requests.try_send(request);
                stream
            }
            None => {
                let (requests, queued) = mpsc::channel(1);
                #[expect(clippy::let_underscore_must_use, reason = "the new channel has space")]
                let _ = requests.try_send(request);
                let responses = client.propose_each(ReceiverStream::new(queued)).await?;
                Stream {
                    leader,
                    requests,
                    responses: responses.into_inner(),
                }
            }
        };
        let response = stream.responses.message().await?;
        let response = response.ok_or_else(|| Status::aborted("the leader has closed the stream"))?;
        let mut idle = self.0.lock();
        if idle.len() < BATCHES_MAX {
            idle.push(stream);
        }
        Ok(response)
    }

    /// An idle stream, if it leads to this node and has not ended.
    fn take(&self, leader: u64) -> Option<Stream> {
        let mut stream = self.0.lock().pop()?;
        let is_open = stream.responses.message().now_or_never().is_none();
        (is_open && stream.leader == leader).then_some(stream)
    }
}
