//! Counts the subscribers of this node, for any node that asks.

use bytes::Bytes;

use quorate_core::ids::VhostName;
use quorate_proto::internal::{
    CountSubscribersRequest, CountSubscribersResponse, SubscriberCount, SubscriptionKind,
};

use super::pace;
use super::pattern::Matcher;
use super::subscriptions::{Kind, Subscriptions};

/// The largest result. It holds as many of the longest channels as one connection can subscribe to.
pub(crate) const RESULT_BYTES_MAX: usize = 16 << 20;

/// Bytes that a name in a result counts for beyond its length.
pub(crate) const NAME_OVERHEAD_BYTES: usize = 64;

/// The [steps](pace) of looking up or indexing a name.
pub(crate) const STEPS_PER_LOOKUP: usize = 2048;

impl Subscriptions {
    /// Counts the subscribers on this node. An unknown vhost or kind has none.
    pub(crate) async fn count_here(&self, request: &CountSubscribersRequest) -> CountSubscribersResponse {
        let (mut response, mut bytes) = (CountSubscribersResponse::default(), 0);
        let kind = Kind::ALL
            .into_iter()
            .find(|kind| to_wire(*kind) == request.kind());
        let (Ok(vhost), Some(kind)) = (VhostName::new(&request.vhost), kind) else {
            return response;
        };
        let mut add = |name: &Bytes, count: usize| {
            bytes += name.len() + NAME_OVERHEAD_BYTES;
            response.is_incomplete = bytes > RESULT_BYTES_MAX;
            if !response.is_incomplete {
                response.counts.push(SubscriberCount {
                    name: name.clone(),
                    count: u32::try_from(count).unwrap_or(u32::MAX),
                });
            }
        };
        for name in &request.names {
            match self.count(&vhost, kind, name) {
                0 => {}
                count => add(name, count),
            }
            pace::charge(STEPS_PER_LOOKUP).await;
        }
        if request.names.is_empty() {
            self.scan(&vhost, kind, |name, mailboxes| {
                let (is_wanted, steps) = match &request.pattern {
                    None => (true, 0),
                    Some(pattern) => Matcher::new(name).map_or((false, 0), |matcher| {
                        (
                            matcher.matches(pattern),
                            STEPS_PER_LOOKUP + matcher.steps(pattern),
                        )
                    }),
                };
                if is_wanted {
                    add(name, mailboxes.len());
                }
                steps
            })
            .await;
        }
        response
    }
}

pub(crate) fn to_wire(kind: Kind) -> SubscriptionKind {
    match kind {
        Kind::Channel => SubscriptionKind::Channel,
        Kind::Shard => SubscriptionKind::Shard,
        Kind::Pattern => SubscriptionKind::Pattern,
        Kind::Prefix => SubscriptionKind::Prefix,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message as _;

    use super::*;
    use crate::net::memory::Budget;
    use crate::services::channels::{CHANNEL_BYTES_MAX, Mailbox};

    #[tokio::test]
    async fn a_list_that_is_too_large_is_cut_and_marked() {
        let subscriptions = Subscriptions::default();
        let mailbox = Arc::new(Mailbox::new(Budget::new(1 << 30).open_account()));
        let vhost = VhostName::new("many").unwrap();
        for number in 0..RESULT_BYTES_MAX / CHANNEL_BYTES_MAX {
            let name = format!("{number:0CHANNEL_BYTES_MAX$}").into();
            assert!(subscriptions.add(&vhost, Kind::Channel, &name, &mailbox));
        }
        let request = CountSubscribersRequest {
            vhost: "many".to_owned(),
            kind: SubscriptionKind::Channel.into(),
            ..CountSubscribersRequest::default()
        };
        let response = subscriptions.count_here(&request).await;
        assert!(response.is_incomplete && response.encoded_len() <= RESULT_BYTES_MAX);
    }
}
