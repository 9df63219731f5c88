//! Finds the shard of a publish, a transaction or a settlement, in this node's copy of the root's state.
//!
//! A message goes to the partition of its group, or else of its dedup id. One with neither follows the rest of its
//! request, or else its publisher. None of these changes with a retry.

use std::net::IpAddr;

use quorate_core::Broker as State;
use quorate_core::command::{Command, DEFAULT_EXCHANGE, NewMessage, Settlement, Target};
use quorate_core::ids::{QueueName, RequestId, ShardId, Token, VhostName};
use quorate_core::outcome::Rejection;
use quorate_core::placement::Placement;
use quorate_mutants::mutant;

use crate::broker::Broker;
use crate::error::BrokerError;

/// Each shard with its settlements, and their places in the request.
pub(crate) type SettlementsByShard = Vec<(ShardId, Vec<usize>, Vec<Settlement>)>;

/// What the parts of an atomic request have required so far.
#[derive(Default)]
struct Route<'a> {
    /// `Some(None)` is the root.
    placement: Option<Option<&'a Placement>>,
    shard: Option<ShardId>,
    /// A part names something that this node does not know.
    has_unknown: bool,
}

impl Broker {
    /// The shard of a command that publishes. If this node does not know its target, it catches up with the root first.
    pub(crate) async fn shard_of(&self, command: &Command, publisher: u64) -> Result<ShardId, BrokerError> {
        let (shard, has_unknown) = self.look_at_root(|state| route(state, command, publisher))?;
        match has_unknown && self.catch_up_if_possible().await {
            true => Ok(self.look_at_root(|state| route(state, command, publisher))?.0),
            false => Ok(shard),
        }
    }

    /// The number by which the keyless messages of a call choose their partition. Without a client id it is the caller's
    /// host, because each of its calls may come from another port.
    pub(crate) fn publisher_of(&self, id: Option<RequestId>) -> u64 {
        match id.filter(|_| self.uses_callers_ids()) {
            Some(id) => id.client.0,
            None => self
                .origin()
                .map_or(0, |origin| match origin.address.ip().to_canonical() {
                    IpAddr::V4(host) => host.to_bits().into(),
                    IpAddr::V6(host) => host.to_bits() as u64,
                }),
        }
    }

    /// Whether a publish goes to a placement, as far as its first part tells.
    pub(crate) fn is_placed(&self, target: &Target, routing_key: &str) -> bool {
        self.look_at_root(|state| {
            let mut route = Route::default();
            route.add_target(state, target, [routing_key].into_iter()).is_ok()
                && route.placement.flatten().is_some()
        })
    }

    /// For a stream of a client: None if its target is not placed. Otherwise the client address of another node, if that
    /// leads the partition of the client's keyless messages. This also spreads consumers over the leaders.
    #[must_use]
    pub fn better_node(&self, target: &Target, client: u64) -> Option<Option<String>> {
        let shard = self.routes_to_shards().then(|| {
            self.look_at_root(|state| {
                let mut route = Route::default();
                route.add_target(state, target, std::iter::empty()).ok()?;
                Some(route.placement??.shard_of_number(client))
            })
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

    /// Groups settlements by the shard of their lease.
    pub(crate) fn settlements_by_shard(&self, settlements: Vec<Settlement>) -> SettlementsByShard {
        let mut parts = SettlementsByShard::new();
        self.look_at_root(|state| {
            for (place, settlement) in settlements.into_iter().enumerate() {
                let shard = shard_of_token(state, settlement.token);
                match parts.iter_mut().find(|(known, ..)| *known == shard) {
                    Some((_, places, part)) => {
                        places.push(place);
                        part.push(settlement);
                    }
                    None => parts.push((shard, vec![place], vec![settlement])),
                }
            }
        });
        parts
    }

    /// The shard that granted a lease. The root, if its queue is gone.
    pub(crate) fn shard_of_token(&self, token: Token) -> ShardId {
        match self.routes_to_shards() {
            true => self.look_at_root(|state| shard_of_token(state, token)),
            false => ShardId::ROOT,
        }
    }
}

fn shard_of_token(state: &State, token: Token) -> ShardId {
    let placement = state.placement_of_queue_id(token.queue);
    placement.map_or(ShardId::ROOT, |placement| placement.shard_of_token(token))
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
            route.require_shard(shard_of_token(state, *token))?;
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
            Target::Queue(queue) => self.add_queue(state, queue),
            Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
                if name.as_str() == DEFAULT_EXCHANGE {
                    let vhost = VhostName::new(name.vhost()).expect("it was checked with the name");
                    let add = |key| {
                        QueueName::in_vhost(&vhost, key).map_or(Ok(()), |queue| self.add_queue(state, &queue))
                    };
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
                 declare them in the same placement"
            ))),
            _ => Ok(()),
        }
    }

    fn require_shard(&mut self, shard: ShardId) -> Result<(), Rejection> {
        match *self.shard.get_or_insert(shard) {
            other if other != shard => Err(Rejection::CrossPlacement(format!(
                "the request is atomic, and its parts are in different partitions (shards {other} and {shard}); give all \
                 its messages the same group, or send them separately"
            ))),
            _ => Ok(()),
        }
    }
}
