//! The leader's part in dead-lettering, in the root and in each shard.
//!
//! It reads the contents of dead letters whose route needs a key or headers that the state does not keep, and proposes
//! those fields. In a shard, it looks up in the root the targets that the shard does not have.
//!
//! It also replicates the alarm and the quotas of all groups, at which dead letters make no copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::StateMachine;
use quorate_core::command::{
    Command, CopyLimits, Destination, LocatedLetters, Locations, StoredFields, UnreadLetter,
};
use quorate_core::ids::{ExchangeName, QueueId, VhostName};
use quorate_core::placement::ShardChange;
use tokio::time::Instant;

use crate::common::content::{AmqpRouting, Content, ReadAmqpRouting};
use crate::groups::Member;

/// Under load the state is read at most this often.
const RESOLUTION: Duration = Duration::from_millis(4);

/// The limits are compared at most this often, which is also how often the watermarks are measured.
const LIMITS_EVERY: Duration = Duration::from_millis(100);

/// Queues that are served at the same time, each with about 1 MiB of contents.
const QUEUES_AT_ONCE: usize = 8;

const PROPOSE_WITHIN: Duration = Duration::from_secs(10);

/// The task of one group's leader.
pub(crate) struct DeadLetterRouter {
    pub(crate) member: Member,
    pub(crate) amqp_routing: ReadAmqpRouting,
}

impl DeadLetterRouter {
    /// Dead letters arise and are retried only in entries, so this sleeps while none is applied.
    pub(crate) async fn run(self) {
        let mut leadership = self.member.consensus().leadership();
        let (mut after, mut compared) = (None, None::<Instant>);
        while leadership.wait_for(|now| now.leading).await.is_ok() {
            let index = self.member.consensus().with_state(StateMachine::index);
            if compared.is_none_or(|at| at.elapsed() >= LIMITS_EVERY) {
                compared = Some(Instant::now());
                self.replicate_copy_limits().await;
            }
            let queues = self
                .member
                .consensus()
                .with_state(|state| next_queues(state, &mut after));
            let routed = queues
                .into_iter()
                .map(|(queue, letters)| self.route_letters(queue, letters));
            if !join_all(routed).await.contains(&true) {
                if self
                    .member
                    .consensus()
                    .with_state(|state| state.unread_letters(None).is_none())
                {
                    self.member.shard().dispatch().wait_applied(index + 1).await;
                }
                tokio::time::sleep(RESOLUTION).await;
            }
        }
    }

    /// Returns whether the command was applied.
    async fn route_letters(&self, queue: QueueId, unread: Vec<UnreadLetter>) -> bool {
        let (vhost, with_headers) = self.member.consensus().with_state(|state| {
            let vhost = state
                .name_of_queue(queue)
                .and_then(|name| VhostName::new(name.vhost()).ok());
            (vhost.unwrap_or_default(), state.routes_by_header(""))
        });
        let mut letters = BTreeMap::new();
        for letter in unread {
            if letter.kept.is_some() {
                letters.insert(letter.position, letter.kept);
                continue;
            }
            // The message has left meanwhile, or the node is failing.
            let Ok(stored) = self
                .member
                .consensus()
                .content(letter.id, letter.content_bytes)
                .await
            else {
                continue;
            };
            let fields = Content::decode(&stored).ok().map(|mut content| {
                let AmqpRouting { headers, extra_keys } =
                    (self.amqp_routing)(&content, letter.annotations.as_deref());
                content.headers.extend(headers);
                StoredFields {
                    exchange: ExchangeName::in_vhost(&vhost, &content.exchange).ok(),
                    routing_key: content.routing_key,
                    extra_keys: if content.extra_keys.is_empty() {
                        extra_keys
                    } else {
                        content.extra_keys
                    },
                    headers: with_headers.then(|| content.headers.into()),
                }
            });
            letters.insert(letter.position, fields);
        }
        let missing = (self.member.consensus()).with_state(|state| state.missing_targets(queue, &letters));
        let command = match missing.is_empty() {
            true => Command::RouteLetters { queue, letters },
            false => {
                let locations = self.locate(missing).await;
                Command::ChangeShard(ShardChange::RouteLetters(Box::new(LocatedLetters {
                    queue,
                    letters,
                    locations,
                })))
            }
        };
        self.member
            .shard()
            .propose_own_as_leader(command, PROPOSE_WITHIN)
            .await
    }

    /// An outdated root may say that a target exists, because the dead letter then only waits. It may not say that one
    /// does not.
    async fn locate(&self, targets: BTreeSet<Destination>) -> Locations {
        let groups = self.member.groups();
        let look_up = || {
            groups.look_at_root(|root| {
                Locations::from_iter(targets.iter().map(|target| (target.clone(), root.locate(target))))
            })
        };
        let mut locations = look_up();
        if locations.values().any(Option::is_none) && groups.root().catch_up_if_possible().await {
            return look_up();
        }
        locations.retain(|_, location| location.is_some());
        locations
    }

    async fn replicate_copy_limits(&self) {
        let limits = CopyLimits {
            is_alarm: self.member.consensus().alarm().is_some(),
            bytes: self.member.quotas_for_copies(),
        };
        if self
            .member
            .consensus()
            .with_state(|state| *state.copy_limits() != limits)
        {
            let command = Command::SetCopyLimits(limits);
            self.member
                .shard()
                .propose_own_as_leader(command, PROPOSE_WITHIN)
                .await;
        }
    }
}

/// The queues take turns.
fn next_queues(state: &StateMachine, after: &mut Option<QueueId>) -> Vec<(QueueId, Vec<UnreadLetter>)> {
    let first = state
        .unread_letters(*after)
        .or_else(|| state.unread_letters(None));
    let next = std::iter::successors(first, |(last, _)| state.unread_letters(Some(*last)));
    let queues = Vec::from_iter(next.take(QUEUES_AT_ONCE));
    *after = queues.last().map(|(last, _)| *last);
    queues
}
