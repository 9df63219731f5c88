//! Vhosts. These calls concern the whole cluster, whatever the client's own vhost is.

use quorate_proto::v1;

use crate::client::Client;
use crate::error::Result;
use crate::message::commit;
use crate::queue::{Declared, Removed};

/// A delete in the making; see [`Client::delete_vhost`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct DeleteVhost {
    client: Client,
    request: v1::DeleteVhostRequest,
}

impl Client {
    /// Ensures that a vhost exists. [`Builder::vhost`](crate::Builder::vhost) makes a client that works in it.
    ///
    /// # Errors
    ///
    /// Refused with `INVALID_ARGUMENT`, `LIMIT_EXCEEDED` or `UPGRADE_PENDING`; unknown; unreachable.
    pub async fn declare_vhost(&self, name: impl Into<String>) -> Result<Declared> {
        let request = v1::DeclareVhostRequest {
            request_id: None,
            name: name.into(),
        };
        let answer = self.call(request).await?;
        Ok(Declared {
            commit: commit(answer.commit),
            created: answer.created,
        })
    }

    /// The names of the vhosts that the user may use, in order. Linearizable.
    ///
    /// # Errors
    ///
    /// Unreachable.
    pub async fn list_vhosts(&self) -> Result<Vec<String>> {
        Ok(self.call(v1::ListVhostsRequest {}).await?.names)
    }

    /// Deletes a vhost with its queues and exchanges, and closes its connections.
    pub fn delete_vhost(&self, name: impl Into<String>) -> DeleteVhost {
        let request = v1::DeleteVhostRequest {
            name: name.into(),
            ..Default::default()
        };
        DeleteVhost {
            client: self.clone(),
            request,
        }
    }
}

impl DeleteVhost {
    /// Delete it even if it holds messages.
    pub fn force(mut self) -> Self {
        self.request.force = true;
        self
    }

    /// Sends it.
    ///
    /// # Errors
    ///
    /// Refused with `VHOST_NOT_FOUND`, `QUEUE_NOT_EMPTY`, or `INVALID_ARGUMENT` for `/`; unknown; unreachable.
    pub async fn send(self) -> Result<Removed> {
        let answer = self.client.call(self.request).await?;
        Ok(Removed {
            commit: commit(answer.commit),
            count: answer.deleted,
        })
    }
}
