//! Vhost management. These calls apply to the whole cluster, not to the client's vhost.

use quorate_proto::v1;

use crate::client::Client;
use crate::error::Result;
use crate::message::commit;
use crate::queue::{Declared, Partial, Removed};

/// Builder for a request that deletes a vhost; see [`Client::delete_vhost`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct DeleteVhost {
    client: Client,
    request: v1::DeleteVhostRequest,
}

impl Client {
    /// Ensures that a vhost exists. Use [`Builder::vhost`](crate::Builder::vhost) to create a client for it.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `INVALID_ARGUMENT`, `LIMIT_EXCEEDED` or `UPGRADE_PENDING`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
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

    /// Returns the sorted names of the vhosts that the user may access. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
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
    /// Deletes the vhost even if it has messages.
    pub fn force(mut self) -> Self {
        self.request.force = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `VHOST_NOT_FOUND`, `QUEUE_NOT_EMPTY`, or `INVALID_ARGUMENT`
    /// for `/`. [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no
    /// response arrives.
    pub async fn send(self) -> Result<Removed> {
        Ok(self.send_with_partial().await?.0)
    }

    /// Like [`send`](Self::send), but also tells whether the count is current. If it is not, it is at least 1.
    ///
    /// # Errors
    ///
    /// As for [`send`](Self::send).
    pub async fn send_with_partial(self) -> Result<(Removed, Option<Partial>)> {
        let answer = self.client.call(self.request).await?;
        let (commit, count) = (commit(answer.commit), answer.deleted);
        Ok((Removed { commit, count }, answer.partial.map(Into::into)))
    }
}
