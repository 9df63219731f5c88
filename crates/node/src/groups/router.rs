//! Finds the Raft groups of a queue, a publish or a settlement, in this node's copy of the root's state. The root is the only
//! partition of an unplaced queue. In a cluster without placements, each answer costs one atomic load.
//!
//! A message goes to the partition of its group, or else of its dedup id. One with neither follows the rest of its
//! request, or else its publisher. None of these changes with a retry.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use quorate_core::Broker as State;
use quorate_core::command::{Command, DEFAULT_EXCHANGE, NewMessage, Settlement, Target};
use quorate_core::ids::{ExchangeName, QueueName, ShardId, Token, VhostName};
use quorate_core::outcome::{Published, Rejection, Reply};
use quorate_core::placement::{Placement, ROOT};
use quorate_mutants::mutant;

use super::Groups;
use crate::error::BrokerError;
use crate::position::Answered;

impl Groups {
    /// Publishers take the partitions in turn. Each node starts at another one.
    pub(crate) fn next_publisher(&self) -> u64 {
        let members = self.root().consensus.status().members;
        let rank = members.iter().position(|member| member.node_id == self.node_id());
        rank.unwrap_or(0) as u64 + self.0.publishers.fetch_add(1, Ordering::Relaxed)
    }

    /// The Raft groups that hold a queue's messages, by partition. If this node does not know the queue, it catches up first.
    pub(crate) async fn groups_of(&self, queue: &QueueName) -> Vec<ShardId> {
        if self.look_for_placement(|state| state.queue_named(queue).is_none()) == Some(true) {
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
        let placed = self.look_for_placement(|state| Some(state.placement_of_queue(queue)?.shards.clone()));
        placed.flatten().unwrap_or_default()
    }

    /// The group of a command that publishes. If this node does not know its target, it catches up first.
    pub(crate) async fn group_of(&self, command: &Command, publisher: u64) -> Result<ShardId, BrokerError> {
        let find = || {
            self.look_for_placement(|state| route(state, command, publisher))
                .unwrap_or(Ok((ShardId::ROOT, false)))
        };
        let (shard, has_unknown) = find()?;
        match has_unknown && self.root().catch_up_if_possible().await {
            true => Ok(find()?.0),
            false => Ok(shard),
        }
    }

    /// [`group_of`](Self::group_of) in this node's state as it is.
    pub(crate) fn known_group_of(&self, command: &Command, publisher: u64) -> Result<ShardId, Rejection> {
        let found = self.look_for_placement(|state| route(state, command, publisher));
        found.map_or(Ok(ShardId::ROOT), |found| Ok(found?.0))
    }

    /// The group in which to repeat a publish that `shard` has not taken. This node's root can lack a delete and a new
    /// declare of the target, so it catches up first, unless it has since the answer. None if the answer stands.
    /// A refusal is replaced if the publish no longer fits into one group, and a success if it has missed a queue of another group.
    pub(crate) async fn rerouted(
        &self,
        shard: ShardId,
        command: &Command,
        publisher: u64,
        answer: &mut Answered<Reply>,
        has_caught_up: &mut bool,
    ) -> Option<ShardId> {
        let (may_repeat, missed) = (
            may_be_misrouted(shard, command, answer),
            missed_queues(shard, command, answer),
        );
        if !may_repeat && missed.is_empty() {
            return None;
        }
        if !std::mem::replace(has_caught_up, true) {
            Box::pin(self.root().catch_up_if_possible()).await;
        }
        if !may_repeat {
            let exists = |queue: &&QueueName| self.look_at_root(|state| state.queue_named(queue).is_some());
            if let Some(queue) = missed
                .iter()
                .filter(exists)
                .find(|it| !self.known_groups_of(it).contains(&shard))
            {
                let why = format!(
                    "queue {queue} has left the placement, and the rest of the request was applied without it"
                );
                *answer = Err(BrokerError::Unknown(why));
            }
            return None;
        }
        match self.look_at_root(|state| route(state, command, publisher)) {
            Ok((current, has_unknown)) => (current != shard && !has_unknown).then_some(current),
            Err(rejection) => {
                if let Err(refusal) = answer {
                    *refusal = rejection.into();
                }
                None
            }
        }
    }

    /// Whether a publish that was routed to `shard` no longer belongs there, because its target was deleted.
    pub(super) fn target_has_left(&self, shard: ShardId, command: &Command, publisher: u64) -> bool {
        self.look_for_placement(|state| route(state, command, publisher))
            .is_some_and(|found| !found.is_ok_and(|(current, _)| current == shard))
    }

    /// Reads the root's state, unless there has never been a placement.
    pub(crate) fn look_for_placement<T>(&self, look: impl FnOnce(&State) -> T) -> Option<T> {
        self.has_placements().then(|| self.look_at_root(look))
    }

    /// Whether a publish goes to a shard, as far as its first part tells.
    pub(crate) fn is_target_placed(&self, target: &Target, routing_key: &str) -> bool {
        let is_placed = self.look_for_placement(|state| {
            let mut route = Route::default();
            route.add_target(state, target, [routing_key].into_iter()).is_ok()
                && route.placement.flatten().is_some()
        });
        is_placed == Some(true)
    }

    /// The node to which a stream should go.
    pub(crate) fn better_node(&self, target: &Target, client: u64) -> Option<Option<String>> {
        let shard = self.look_for_placement(|state| {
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
        let shards = self.look_for_placement(|state| {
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
        if self.look_for_placement(State::index).is_some_and(is_new) {
            self.root().confirm_refusal().await?;
        }
        Ok(self.split_settlements(settlements))
    }

    /// The group that has a lease. The root, if its queue is gone.
    pub(crate) fn group_of_token(&self, token: Token) -> ShardId {
        self.look_for_placement(|state| state.group_of_token(token))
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

/// Whether a group has taken nothing of a publish, because it does not hold the target.
fn may_be_misrouted(shard: ShardId, command: &Command, answer: &Answered<Reply>) -> bool {
    let names_queues = || {
        let mut exchanges = command.publishes().iter().filter_map(|it| it.target.exchange());
        exchanges.all(|name| name.as_str() == DEFAULT_EXCHANGE)
    };
    let has_no_route = |it: &Published| it.unroutable.len() == it.count as usize;
    let rejection = match answer {
        Err(BrokerError::Rejected(Rejection::TransactionRefused { cause, .. })) => Some(&**cause),
        Err(BrokerError::Rejected(rejection)) => Some(rejection),
        _ => None,
    };
    match (rejection, answer) {
        (Some(Rejection::CrossPlacement(_)), _) => true,
        // The root knows every target.
        _ if shard == ShardId::ROOT => false,
        (Some(Rejection::QueueNotFound(_) | Rejection::ExchangeNotFound(_)), _) => true,
        (Some(Rejection::Unroutable { .. }), _) => names_queues(),
        (_, Ok((_, Reply::Published(it)))) => has_no_route(it) && names_queues(),
        (_, Ok((_, Reply::Transacted { settled, published }))) => {
            settled.is_empty() && published.iter().all(has_no_route) && names_queues()
        }
        _ => false,
    }
}

/// The queues that a command names through the default exchange, and that a shard has not found.
fn missed_queues(shard: ShardId, command: &Command, answer: &Answered<Reply>) -> Vec<QueueName> {
    let published = match answer {
        _ if shard == ShardId::ROOT => &[],
        Ok((_, Reply::Published(one))) => std::slice::from_ref(one),
        Ok((_, Reply::Transacted { published, .. })) => &published[..],
        _ => &[],
    };
    let mut missed = Vec::new();
    for (publish, Published { unroutable, .. }) in command.publishes().iter().zip(published) {
        if let Some(exchange) = publish
            .target
            .exchange()
            .filter(|it| it.as_str() == DEFAULT_EXCHANGE)
        {
            let fields = unroutable
                .iter()
                .filter_map(|place| publish.messages.get(*place as usize)?.routing_fields.as_deref());
            missed.extend(fields.filter_map(|it| queue_of_key(exchange, &it.routing_key)));
        }
    }
    missed
}

/// The queue that a routing key names for the default exchange.
fn queue_of_key(exchange: &ExchangeName, key: &str) -> Option<QueueName> {
    let vhost = VhostName::new(exchange.vhost()).expect("it was checked with the name");
    QueueName::in_vhost(&vhost, key).ok()
}

/// Also returns whether the command names something unknown.
fn route(state: &State, command: &Command, publisher: u64) -> Result<(ShardId, bool), Rejection> {
    let mut route = Route::default();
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
    fn add_target<'k>(
        &mut self,
        state: &'a State,
        target: &Target,
        mut routing_keys: impl Iterator<Item = &'k str>,
    ) -> Result<(), Rejection> {
        match target {
            Target::Queue(queue) | Target::Import(queue) | Target::Replay(queue) => {
                self.add_queue(state, queue)
            }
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

    fn add_queue(&mut self, state: &'a State, queue: &QueueName) -> Result<(), Rejection> {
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

#[cfg(test)]
mod tests {
    use quorate_core::command::{Publish, RoutingFields};
    use quorate_core::ids::{MessageId, Timestamp};
    use quorate_core::outcome::Settled;

    use super::*;
    use crate::position::Position;

    #[test]
    fn a_transaction_is_routed_again_only_if_its_shard_has_done_nothing() {
        let publish = Publish {
            target: Target::Exchange {
                name: ExchangeName::new(DEFAULT_EXCHANGE).unwrap(),
                mandatory: false,
            },
            messages: vec![NewMessage {
                routing_fields: Some(
                    RoutingFields {
                        routing_key: "jobs".to_owned(),
                        ..RoutingFields::default()
                    }
                    .into(),
                ),
                ..NewMessage::default()
            }],
        };
        let command = Command::Transact {
            settlements: Vec::new(),
            publishes: vec![publish; 2],
        };
        for (settlements, routed, expected) in [
            (0, [false; 2], true),
            (0, [false, true], false),
            (1, [false; 2], false),
        ] {
            let published = routed.map(|is_routed| Published {
                first: MessageId { index: 1, number: 0 },
                count: 1,
                unroutable: Vec::from_iter((!is_routed).then_some(0)),
                duplicates: Vec::new(),
            });
            let reply = Reply::Transacted {
                settled: vec![Settled { leased_until: None }; settlements],
                published: published.into(),
            };
            let (index, term, at) = (1, 1, Timestamp(1));
            let answer = Ok((Position { index, term, at }, reply));
            assert_eq!(may_be_misrouted(ShardId(1), &command, &answer), expected);
            let missed = missed_queues(ShardId(1), &command, &answer);
            assert_eq!(missed.len(), routed.iter().filter(|it| !**it).count());
        }
    }
}
