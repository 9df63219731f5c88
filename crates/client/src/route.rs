//! Chooses the node for a stream: the leader, unless that names a better one for a placed queue.

use prost::Message as _;
use quorate_proto::v1;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use crate::config::bare;
use crate::pool::{Link, Pool};
use crate::watchdog::{Needs, Watchdog};

#[derive(Debug)]
pub(crate) struct Route {
    sent: v1::StreamRoute,
    /// Where the next attempt goes.
    directed_to: Option<String>,
}

impl Route {
    pub(crate) fn new(queue: String, exchange: String) -> Self {
        Self {
            sent: v1::StreamRoute {
                queue,
                exchange,
                ..v1::StreamRoute::default()
            },
            directed_to: None,
        }
    }

    /// The connection for the next attempt. The leader serves a client that cannot reach the better node.
    pub(crate) async fn link(&mut self, pool: &Pool) -> Result<Link, String> {
        self.sent.directed = self.directed_to.is_some();
        let link = if let Some(address) = self.directed_to.take()
            && let Ok(link) = pool.link(&address).await
        {
            link
        } else {
            pool.leader().await?
        };
        pool.count_stream(&link);
        Ok(link)
    }

    /// `client` is the id of the stream's requests.
    pub(crate) fn request<T>(&mut self, link: &Link, client: u64, frames: T) -> Request<T> {
        self.sent.client = client;
        let (mut request, route) = (
            link.request(frames),
            MetadataValue::from_bytes(&self.sent.encode_to_vec()),
        );
        request.metadata_mut().insert_bin(v1::ROUTE_METADATA_KEY, route);
        request
    }

    /// Returns whether a status names the node for the next attempt.
    pub(crate) fn follow(&mut self, status: &Status) -> bool {
        let address = status
            .metadata()
            .get(v1::SERVE_AT_METADATA_KEY)
            .filter(|_| !self.sent.directed);
        self.directed_to = address.and_then(|address| Some(bare(address.to_str().ok()?).to_owned()));
        self.directed_to.is_some()
    }

    /// The watchdog of a stream on the connection of the last attempt.
    pub(crate) fn watchdog(&self, pool: &Pool, link: &Link) -> Watchdog {
        let needs = match self.sent.directed {
            true => Needs::ReadyNode,
            false => Needs::Leader,
        };
        Watchdog::new(pool, link, needs)
    }
}
