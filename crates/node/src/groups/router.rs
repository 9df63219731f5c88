//! Finds the Raft groups of a queue, a publish or a settlement, in this node's copy of the root's state. The root is the only
//! partition of an unplaced queue. In a cluster without placements, each answer costs one atomic load.
//!
//! A message goes to the partition of its group, or else of its dedup id. One with neither follows the rest of its
//! request, or else its publisher. None of these changes with a retry.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use quorate_core::StateMachine;
use quorate_core::command::{Command, DEFAULT_EXCHANGE, NewMessage, Settlement, Subject, Target};
use quorate_core::ids::{ExchangeName, QueueName, ShardId, Token, VhostName};
use quorate_core::outcome::Rejection;
use quorate_core::placement::{Placement, ROOT};
use quorate_mutants::mutant;

use super::RaftGroups;
use crate::common::error::BrokerError;

impl RaftGroups {
    /// Publishers take the partitions in turn. Each node starts at another one.
    pub(crate) fn next_publisher(&self) -> u64 {
        let members = self.root().consensus.status().members;
        let rank = members.iter().position(|member| member.node_id == self.node_id());
        rank.unwrap_or(0) as u64 + self.0.publishers.fetch_add(1, Ordering::Relaxed)
    }

    /// The Raft groups that hold a queue's messages, by partition. If this node does not know the queue, it catches up first.
    pub(crate) async fn groups_of(&self, queue: &QueueName) -> Vec<ShardId> {
        if self.read_root_if_placed(|state| state.queue_named(queue).is_none()) == Some(true) {
            self.root().catch_up_if_possible().await;
        }
        self.known_groups_of(queue)
    }

    /// [`groups_of`](Self::groups_of) in this node's state as it is.
    pub(crate) fn known_groups_of(&self, queue: &QueueName) -> Vec<ShardId> {
        let mut groups = self.shards_of_queue(queue);
        groups.extend(groups.is_empty().then_some(ShardId::ROOT));
        groups
    }

    /// The groups that have a queue besides the root, which has the definition and the consumers of every queue.
    pub(crate) fn shards_of_queue(&self, queue: &QueueName) -> Vec<ShardId> {
        let placed = self.read_root_if_placed(|state| Some(state.placement_of_queue(queue)?.shards.clone()));
        placed.flatten().unwrap_or_default()
    }

    /// The group of a command that publishes. If this node does not know its target, or would refuse it, it catches up first.
    pub(crate) async fn group_of(&self, command: &Command, publisher: u64) -> Result<ShardId, BrokerError> {
        match self.read_root_if_placed(|state| route(state, command, publisher)) {
            None => return Ok(ShardId::ROOT),
            Some(Ok((shard, false))) => return Ok(shard),
            // The fence checks the result in any case.
            Some(_) => self.root().catch_up_if_possible().await,
        };
        Ok(self.known_group_of(command, publisher)?)
    }

    /// [`group_of`](Self::group_of) in this node's state as it is.
    pub(crate) fn known_group_of(&self, command: &Command, publisher: u64) -> Result<ShardId, Rejection> {
        let found = self.read_root_if_placed(|state| route(state, command, publisher));
        found.map_or(Ok(ShardId::ROOT), |found| Ok(found?.0))
    }

    /// Whether a publish that was routed to `shard` no longer belongs there, because its target was deleted.
    pub(super) fn target_has_left(&self, shard: ShardId, command: &Command, publisher: u64) -> bool {
        self.read_root_if_placed(|state| route(state, command, publisher))
            .is_some_and(|found| !found.is_ok_and(|(current, _)| current == shard))
    }

    /// Reads the root's state, unless there has never been a placement.
    pub(crate) fn read_root_if_placed<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> Option<T> {
        self.has_placements().then(|| self.look_at_root(look))
    }

    /// Whether a publish goes to a shard, as far as its first part tells.
    pub(crate) fn is_target_placed(&self, target: &Target, routing_key: &str) -> bool {
        let is_placed = self.read_root_if_placed(|state| {
            let mut route = Route::default();
            route.add_target(state, target, [routing_key].into_iter()).is_ok()
                && route.placement.flatten().is_some()
        });
        is_placed == Some(true)
    }

    /// The node to which a stream should go.
    pub(crate) fn better_node(&self, target: &Target, client: u64) -> Option<Option<String>> {
        let shard = self.read_root_if_placed(|state| {
            let mut route = Route::default();
            route.add_target(state, target, std::iter::empty()).ok()?;
            Some(route.placement??.shard_of_number(client))
        })??;
        let leader = self
            .link(shard)
            .leader()
            .filter(|leader| *leader != self.node_id());
        let member = self
            .status()
            .members
            .into_iter()
            .find(|member| Some(member.node_id) == leader);
        Some(member.map(|member| member.client_address))
    }

    /// Splits settlements by the group of their lease, the root's first.
    pub(crate) fn split_settlements(&self, settlements: Vec<Settlement>) -> Parts<Settlement> {
        let shards = self.read_root_if_placed(|state| {
            Vec::from_iter(settlements.iter().map(|it| state.group_of_token(it.token)))
        });
        let Some(shards) = shards else {
            return vec![(ShardId::ROOT, (0..settlements.len()).collect(), settlements)];
        };
        let mut parts = Parts::new();
        for (place, (shard, settlement)) in shards.into_iter().zip(settlements).enumerate() {
            let at = parts.partition_point(|(known, ..)| *known < shard);
            if parts.get(at).is_none_or(|(known, ..)| *known != shard) {
                parts.insert(at, (shard, Vec::new(), Vec::new()));
            }
            parts[at].1.push(place);
            parts[at].2.push(settlement);
        }
        parts
    }

    /// [`split_settlements`](Self::split_settlements), after catching up if a lease is of a queue that is new to this node.
    pub(crate) async fn route_settlements(
        &self,
        settlements: Vec<Settlement>,
    ) -> Result<Parts<Settlement>, BrokerError> {
        let is_new = |known| settlements.iter().any(|it| it.token.queue.declared_at() > known);
        if self.read_root_if_placed(StateMachine::index).is_some_and(is_new) {
            self.root().confirm_refusal().await?;
        }
        Ok(self.split_settlements(settlements))
    }

    /// The group that has a lease. The root, if its queue is gone.
    pub(crate) fn group_of_token(&self, token: Token) -> ShardId {
        self.read_root_if_placed(|state| state.group_of_token(token))
            .unwrap_or(ShardId::ROOT)
    }

    /// A shard does not know the queues of other placements, and would call such a target missing.
    pub(crate) fn check_same_placement(&self, from: &QueueName, to: &QueueName) -> Result<(), Rejection> {
        let of = |queue| self.look_at_root(|state| Some(state.settings(queue)?.placement.clone()));
        match (of(from).flatten(), of(to)) {
            (Some(own), Some(other)) if other.as_ref() != Some(&own) => {
                Err(Rejection::CrossPlacement(format!(
                    "queue {from} is in placement {own}, and queue {to} in {}; a message never leaves its placement",
                    other.as_ref().map_or(ROOT, |name| name.as_str()),
                )))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn queues_by_shard<'a>(
        &self,
        names: impl Iterator<Item = &'a QueueName>,
    ) -> BTreeMap<ShardId, Vec<QueueName>> {
        let mut by_shard: BTreeMap<ShardId, Vec<QueueName>> = BTreeMap::new();
        for name in names {
            for shard in self.shards_of_queue(name) {
                by_shard.entry(shard).or_default().push(name.clone());
            }
        }
        by_shard
    }
}

/// The parts of a request by shard, each with the places of its items in the request.
pub(crate) type Parts<T> = Vec<(ShardId, Vec<usize>, Vec<T>)>;

/// What the parts of an atomic request have required so far.
#[derive(Default)]
struct Route<'a> {
    /// `Some(None)` is the root.
    placement: Option<Option<&'a Placement>>,
    shard: Option<ShardId>,
    /// A part names something that this node does not know.
    has_unknown: bool,
}

/// How a copy of the root relates a request to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ownership {
    Here,
    /// It belongs to another group, or to none.
    Elsewhere,
    /// It publishes to this shard, and this copy lacks a queue for one of its messages. A newer copy may have one elsewhere.
    Uncertain,
}

/// Whether a group owns the messages and leases that a command acts on. None for a command about definitions or sessions.
pub(super) fn ownership(root: &StateMachine, group: ShardId, command: &Command) -> Option<Ownership> {
    let includes_group = |placement: Option<&Placement>| {
        placement.map_or(group == ShardId::ROOT, |placement| {
            placement.shards.contains(&group)
        })
    };
    // Ids are never reused, so every group knows that the lease of a deleted queue is stale.
    let has_lease = |Settlement { token, .. }: &Settlement| {
        root.group_of_token(*token) == group || root.name_of_queue(token.queue).is_none()
    };
    let is_here = match (command, command.subject()) {
        (Command::Settle { settlements }, _) => settlements.iter().all(has_lease),
        (
            Command::Transact {
                settlements,
                publishes,
            },
            _,
        ) if publishes.is_empty() => settlements.iter().all(has_lease),
        (Command::Publish(_) | Command::Offer(_) | Command::Transact { .. }, _) => {
            let Ok(route) = Route::of(root, command) else {
                return Some(Ownership::Elsewhere);
            };
            let is_here =
                includes_group(route.placement.flatten()) && route.shard.is_none_or(|shard| shard == group);
            if is_here && route.has_unknown && group != ShardId::ROOT {
                return Some(Ownership::Uncertain);
            }
            is_here
        }
        // A consumer is in the root and in the shards of its queue, and follows a move by itself.
        (Command::Consume { .. } | Command::Subscribe { .. }, _) => return None,
        (_, Subject::Deliveries(queue) | Subject::Messages(queue)) => {
            includes_group(root.placement_of_queue(queue))
        }
        _ => return None,
    };
    Some(if is_here {
        Ownership::Here
    } else {
        Ownership::Elsewhere
    })
}

/// The queue that a routing key names for the default exchange.
fn queue_of_key(exchange: &ExchangeName, key: &str) -> Option<QueueName> {
    let vhost = VhostName::new(exchange.vhost()).expect("it was checked with the name");
    QueueName::in_vhost(&vhost, key).ok()
}

/// Also returns whether the command names something unknown.
fn route(state: &StateMachine, command: &Command, publisher: u64) -> Result<(ShardId, bool), Rejection> {
    let route = Route::of(state, command)?;
    let by_publisher = || Some(route.placement??.shard_of_number(publisher));
    Ok((
        route.shard.or_else(by_publisher).unwrap_or(ShardId::ROOT),
        route.has_unknown,
    ))
}

fn key_of(message: &NewMessage) -> Option<&str> {
    let fields = message
        .routing_fields
        .as_deref()
        .filter(|_| !mutant!("key-ignored"))?;
    [&*fields.group, &*fields.dedup_id]
        .into_iter()
        .find(|key| !key.is_empty())
}

impl<'a> Route<'a> {
    fn of(state: &'a StateMachine, command: &Command) -> Result<Self, Rejection> {
        let mut route = Self::default();
        if let Command::Transact { settlements, .. } = command {
            for Settlement { token, .. } in settlements {
                if state.name_of_queue(token.queue).is_none() {
                    route.has_unknown = true;
                    continue;
                }
                route.require_placement(state.placement_of_queue_id(token.queue))?;
                route.require_shard(state.group_of_token(*token))?;
            }
        }
        for publish in command.publishes() {
            route.add_target(state, &publish.target, publish.routing_keys())?;
            if let Some(Some(placement)) = route.placement {
                let mut keys = publish.messages.iter().filter_map(key_of);
                keys.try_for_each(|key| route.require_shard(placement.shard_of_key(key.as_bytes())))?;
            }
        }
        Ok(route)
    }

    fn add_target<'k>(
        &mut self,
        state: &'a StateMachine,
        target: &Target,
        mut routing_keys: impl Iterator<Item = &'k str>,
    ) -> Result<(), Rejection> {
        match target {
            Target::Queue(queue)
            | Target::Import(queue)
            | Target::Replay(queue)
            | Target::Replayed { queue, .. } => self.add_queue(state, queue),
            Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
                if name.as_str() == DEFAULT_EXCHANGE {
                    let add =
                        |key| queue_of_key(name, key).map_or(Ok(()), |queue| self.add_queue(state, &queue));
                    return routing_keys.try_for_each(add);
                }
                self.add(
                    state.exchange_settings(name).is_some(),
                    state.placement_of_exchange(name),
                )
            }
        }
    }

    fn add_queue(&mut self, state: &'a StateMachine, queue: &QueueName) -> Result<(), Rejection> {
        let id = state.queue_named(queue);
        self.add(id.is_some(), id.and_then(|id| state.placement_of_queue_id(id)))
    }

    fn add(&mut self, exists: bool, placement: Option<&'a Placement>) -> Result<(), Rejection> {
        self.has_unknown |= !exists;
        if exists {
            self.require_placement(placement)
        } else {
            Ok(())
        }
    }

    fn require_placement(&mut self, placement: Option<&'a Placement>) -> Result<(), Rejection> {
        let name = |placement: Option<&'a Placement>| {
            placement.map_or(quorate_core::placement::ROOT, |it| it.name.as_str())
        };
        match (name(*self.placement.get_or_insert(placement)), name(placement)) {
            (one, other) if one != other => Err(Rejection::CrossPlacement(format!(
                "the request is atomic, and its parts are in the placements {one} and {other}; send them separately, or \
                 bring their queues into one with `quorate placement move`"
            ))),
            _ => Ok(()),
        }
    }

    fn require_shard(&mut self, shard: ShardId) -> Result<(), Rejection> {
        match *self.shard.get_or_insert(shard) {
            other if other != shard => Err(Rejection::CrossPlacement(format!(
                "the request is atomic, and its parts are in different partitions (shards {other} and {shard}); give all \
                 its messages, also those that it acks, the same group, or send them separately"
            ))),
            _ => Ok(()),
        }
    }
}
