//! The two ends of the copy of a move.

use bytes::Bytes;
use quorate_core::placement::{Cursor, Export, Item};

use super::Requester;
use super::queries::QUERY_WAIT_MAX;
use crate::common::error::BrokerError;

impl Requester {
    /// In a source: a page of a copy, with the contents of its messages.
    pub(super) async fn export(&self, copy: u64, from: Cursor) -> Result<(Export, Vec<Bytes>), BrokerError> {
        let shard = self.consensus().shard();
        let page = self
            .member
            .read_state(|state| state.export(copy, shard, from))
            .await?;
        let mut contents = Vec::with_capacity(page.items.len());
        for (id, bytes) in page.items.iter().filter_map(Item::content) {
            let content = self.consensus().content(id.split().1, bytes).await;
            contents.push(content.map_err(|error| BrokerError::Internal(error.to_string()))?);
        }
        Ok((page, contents))
    }

    /// In a target: waits a moment for it to drop the messages of an earlier copy.
    pub(super) async fn can_import(&self) -> Result<bool, BrokerError> {
        self.member.read_state(|_| ()).await?;
        Ok(self
            .shard()
            .wait_for(QUERY_WAIT_MAX, quorate_core::StateMachine::can_import)
            .await)
    }
}
