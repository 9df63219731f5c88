//! A shard's definitions: derived from the root's, compared with the shard's own, and applied as a difference.
//!
//! A shard's queues and exchanges keep the ids that they have in the root, so a queue that is declared again never
//! shows its predecessor's messages. Their settings have policies applied and lifetimes removed, because the root
//! decides on both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use super::{PARTITION_BITS, Placement, Seal};
use crate::command::{Binding, DEFAULT_EXCHANGE, ExchangeKind, ExchangeSettings, LettersOf, Settings};
use crate::exchange::{ExchangeId, Head as ExchangeHead, Node};
use crate::ids::{ExchangeName, Millis, QueueId, QueueName, ShardId};
use crate::legacy::OldRule;
use crate::limits::{DEFINITIONS_PER_ENTRY_MAX, RATE_PERIOD_MAX};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};
use crate::queue::invalid;
use crate::rate_limit::Rate;

/// What a shard should have, as of one revision of its placement.
#[derive(Clone, Debug, Default)]
pub struct Definitions {
    revision: u64,
    partition: u8,
    is_one_of_several: bool,
    root_grants: u64,
    queues: BTreeMap<QueueId, QueueDefinition>,
    exchanges: BTreeMap<ExchangeId, ExchangeDefinition>,
    bindings: BTreeSet<Arc<Binding>>,
}

/// Brings a shard's definitions to a revision, or closer to it. Idempotent. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Define {
    revision: u64,
    /// The [`ShardRole::defines`] of the state that the difference is from. Any other state refuses it.
    follows: u64,
    /// No further changes are needed for that revision.
    is_complete: bool,
    partition: u8,
    is_one_of_several: bool,
    root_grants: u64,
    changes: Vec<Change>,
}

impl Define {
    /// The queues and exchanges that it removes or defines. None stands for a binding.
    pub(crate) fn subjects(&self) -> impl Iterator<Item = Option<Node>> {
        self.changes.iter().map(|change| match change {
            Change::RemoveQueue(id) | Change::Queue(id, _) => Some(Node::Queue(*id)),
            Change::RemoveExchange(id) | Change::Exchange(id, _) => Some(Node::Exchange(*id)),
            Change::Unbind(_) | Change::Bind(_) => None,
        })
    }

    /// The revision of its placement in the root that it follows from.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }
}

/// The state of a broker that is a shard. Persisted in snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardRole {
    /// The last revision that it has completely.
    revision: u64,
    /// The number of [`Define`] commands that it has applied.
    defines: u64,
    /// Its placement has further partitions.
    pub(crate) is_one_of_several: bool,
    /// The revision of its last [`Define`], unless that was complete. It has a frame of its own.
    #[serde(skip)]
    pub(crate) partial_revision: Option<u64>,
}

/// Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Change {
    RemoveQueue(QueueId),
    RemoveExchange(ExchangeId),
    Unbind(Binding),
    Queue(QueueId, Box<QueueDefinition>),
    Exchange(ExchangeId, ExchangeDefinition),
    Bind(Binding),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct QueueDefinition {
    name: QueueName,
    settings: Settings,
    paused: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ExchangeDefinition {
    name: ExchangeName,
    kind: ExchangeKind,
    settings: ExchangeSettings,
}

impl StateMachine {
    /// In the root: what a shard should have. Walks through the placement's queues, and all exchanges.
    #[must_use]
    pub fn definitions(&self, shard: ShardId) -> Option<Definitions> {
        let placement = self.placements.of_shard(shard)?;
        let partition = placement.shards.iter().position(|id| *id == shard)?;
        let mut definitions = Definitions {
            revision: placement.revision,
            partition: partition as u8,
            is_one_of_several: placement.shards.len() > 1,
            root_grants: self.grants,
            ..Definitions::default()
        };
        let arriving = self
            .moves
            .current
            .as_ref()
            .filter(|it| it.to.as_ref() == Some(&placement.name));
        let is_here = |name: &Option<_>, node| {
            name.as_ref() == Some(&placement.name) || arriving.is_some_and(|it| it.includes(node))
        };
        let members = self.placement_index.members_of(&placement.name);
        for member in members.chain(arriving.into_iter().flat_map(|current| current.members(self))) {
            if let Node::Queue(id) = member {
                let head = &self.existing_queue(id).head;
                let queue = QueueDefinition {
                    name: head.name.clone(),
                    settings: self.settings_in_shard(&head.settings, placement, partition as u64),
                    paused: head.paused,
                };
                definitions.queues.insert(head.id, queue);
            }
        }
        for exchange in self.exchanges.by_id.values() {
            let ExchangeHead {
                id,
                name,
                kind,
                settings,
                ..
            } = &exchange.head;
            if is_here(&settings.placement, Node::Exchange(*id)) {
                definitions.bindings.extend(exchange.bindings.iter().cloned());
            } else if name.as_str() != DEFAULT_EXCHANGE {
                continue;
            }
            let settings = ExchangeSettings {
                auto_delete: false,
                placement: None,
                placed_by: None,
                overrides: None,
                further_policies: None,
                declared_arguments: None,
                ..settings.clone()
            };
            let (name, kind) = (name.clone(), *kind);
            definitions
                .exchanges
                .insert(*id, ExchangeDefinition { name, kind, settings });
        }
        Some(definitions)
    }

    fn settings_in_shard(&self, settings: &Settings, placement: &Placement, partition: u64) -> Settings {
        let count = placement.shards.len() as u64;
        // The shares add up to the limit. None is zero, which would mean no limit.
        let share = |limit: u64| (limit / count + u64::from(partition < limit % count)).max(limit.min(1));
        let length = |limit| {
            if self.rules.has(OldRule::LengthLimitsDivided) {
                share(limit)
            } else {
                limit
            }
        };
        let is_here = |other: Option<&Placement>| other.is_some_and(|other| other.name == placement.name);
        // A shard cannot tell a target in another placement from one that does not exist.
        let may_discard = match (settings.fixed_dead_letter_queue(), &settings.dead_letter_exchange) {
            (Some(queue), _) => is_here(self.placement_of_queue(&queue)),
            (None, Some(exchange)) => {
                exchange.as_str() != DEFAULT_EXCHANGE && is_here(self.placement_of_exchange(exchange))
            }
            (None, None) => true,
        };
        Settings {
            length_max: length(settings.length_max),
            bytes_max: length(settings.bytes_max),
            ready_max: settings.ready_max.map(length),
            ready_bytes_max: settings.ready_bytes_max.map(length),
            keep_bytes: share(settings.keep_bytes),
            leased_max: share(settings.leased_max.into()) as u32,
            rate_limit: settings.rate_limit.map(|rate| rate_share(rate, count)),
            rate_burst: share(settings.queue_limit().map_or(0, |limit| limit.burst)) as u32,
            discard_dead_letters: settings.discard_dead_letters && may_discard,
            transient: settings.transient || settings.owner.is_some(),
            auto_delete: false,
            owner: None,
            idle_ttl: Millis(0),
            placement: None,
            placed_by: None,
            seal: settings.seal.map(|seal| Seal {
                is_target: settings.placement.as_ref() != Some(&placement.name),
                ..seal
            }),
            overrides: None,
            declared_arguments: None,
            keys_kept_from: None,
            has_implied_overflow: settings.is_overflow_implied().then_some(()),
            has_implied_backoff: None,
            has_implied_limit: None,
            further_policies: None,
            ..settings.clone()
        }
    }

    /// In a shard: the revision of its placement that it has. 0 before its first definitions.
    #[must_use]
    pub fn defined_revision(&self) -> u64 {
        self.shard_role.map_or(0, |role| role.revision)
    }

    /// In a shard: the revision of its last definitions, of which it may have only a part.
    #[must_use]
    pub fn begun_revision(&self) -> u64 {
        (self.shard_role).map_or(0, |role| role.partial_revision.unwrap_or(role.revision))
    }

    /// In a shard: the next command that brings it to these definitions. None if it has them, or later ones.
    #[must_use]
    pub fn next_define(&self, wanted: &Definitions) -> Option<Define> {
        if wanted.revision <= self.defined_revision() {
            return None;
        }
        let mut changes = self.removals(wanted).chain(self.additions(wanted));
        let mut part = Vec::from_iter(changes.by_ref().take(DEFINITIONS_PER_ENTRY_MAX));
        // An entry is atomic, so it can remove its queues first, as every release writes it.
        part.sort_by_key(|change| !matches!(change, Change::RemoveQueue(_)));
        Some(Define {
            revision: wanted.revision,
            follows: self.shard_role.unwrap_or_default().defines,
            partition: wanted.partition,
            is_one_of_several: wanted.is_one_of_several,
            root_grants: wanted.root_grants,
            changes: part,
            is_complete: changes.next().is_none(),
        })
    }

    /// Exchanges go first: one that outlived its moved queues by an entry would drop messages as unroutable. After a recovery
    /// of the root, an id may have another name there.
    fn removals<'a>(&'a self, wanted: &'a Definitions) -> impl Iterator<Item = Change> + 'a {
        let queues = self.queues.iter().filter(|(id, queue)| {
            let is_redeclared = || wanted.queues.values().any(|it| it.name == queue.head.name);
            let is_same = |it: &QueueDefinition| {
                it.name == queue.head.name || it.settings.former_name.as_ref() == Some(&queue.head.name)
            };
            !(wanted.queues.get(id).is_some_and(is_same)
                || mutant!("define-keeps-predecessor") && is_redeclared())
        });
        let exchanges = self.exchanges.by_id.iter().filter(|(id, exchange)| {
            let wanted = wanted.exchanges.get(id);
            wanted.is_none_or(|it| (&it.name, it.kind) != (&exchange.head.name, exchange.head.kind))
        });
        let bindings = self
            .exchanges
            .by_id
            .values()
            .flat_map(|exchange| exchange.bindings.iter());
        let bindings = bindings.filter(|binding| !wanted.bindings.contains(*binding));
        (exchanges.map(|(id, _)| Change::RemoveExchange(*id)))
            .chain(queues.map(|(id, _)| Change::RemoveQueue(*id)))
            .chain(bindings.map(|binding| Change::Unbind(Binding::clone(binding))))
    }

    fn additions<'a>(&'a self, wanted: &'a Definitions) -> impl Iterator<Item = Change> + 'a {
        let queues = wanted.queues.iter().filter(|(id, it)| {
            self.queues.get(id).is_none_or(|queue| {
                let settings = Settings {
                    keys_kept_from: None,
                    share: None,
                    // A source may have its own start of the pause.
                    seal: queue.head.settings.seal.map(|own| Seal {
                        began_at: it.settings.seal.map_or(own.began_at, |wanted| wanted.began_at),
                        ..own
                    }),
                    ..Settings::clone(&queue.head.settings)
                };
                (&queue.head.name, queue.head.paused, &settings) != (&it.name, it.paused, &it.settings)
            })
        });
        let exchanges = wanted.exchanges.iter().filter(|(id, it)| {
            let head = self.exchanges.by_id.get(id).map(|exchange| &exchange.head);
            head.is_none_or(|head| {
                (&head.name, head.kind, &head.settings) != (&it.name, it.kind, &it.settings)
            })
        });
        (queues.map(|(id, it)| Change::Queue(*id, Box::new(it.clone()))))
            .chain(exchanges.map(|(id, it)| Change::Exchange(*id, it.clone())))
            .chain(
                (wanted.bindings.iter())
                    .filter(|binding| !self.keeps_binding(binding, wanted))
                    .map(|binding| Change::Bind(Binding::clone(binding))),
            )
    }

    /// Whether the shard has a binding, and neither of its ends is replaced.
    fn keeps_binding(&self, binding: &Arc<Binding>, wanted: &Definitions) -> bool {
        let (Ok(source), Ok(node)) = (
            self.exchanges.id(&binding.source),
            self.node(&binding.destination),
        ) else {
            return false;
        };
        let keeps_exchange = |id| {
            let head = &self.exchanges.existing(id).head;
            wanted
                .exchanges
                .get(&id)
                .is_some_and(|it| (&it.name, it.kind) == (&head.name, head.kind))
        };
        let keeps_destination = match node {
            Node::Queue(id) => wanted
                .queues
                .get(&id)
                .is_some_and(|queue| queue.name == self.existing_queue(id).head.name),
            Node::Exchange(id) => keeps_exchange(id),
        };
        keeps_destination
            && keeps_exchange(source)
            && self.exchanges.existing(source).bindings.contains(binding)
    }

    /// The queues whose unread dead letters these changes would leave without their route.
    #[must_use]
    pub fn letters_affected_by(&self, define: &Define) -> BTreeSet<LettersOf> {
        let of_vhost = |exchange: &ExchangeName| LettersOf::Vhost(exchange.vhost().to_owned());
        let affected = define.changes.iter().filter_map(|change| match change {
            Change::Queue(id, _) => Some(LettersOf::Queue(self.queues.get(id)?.head.name.clone())),
            Change::RemoveExchange(id) | Change::Exchange(id, _) => {
                Some(of_vhost(&self.exchanges.by_id.get(id)?.head.name))
            }
            Change::Unbind(binding) => Some(of_vhost(&binding.source)),
            Change::RemoveQueue(_) | Change::Bind(_) => None,
        });
        affected.collect()
    }

    pub(crate) fn define(&mut self, define: &Define) -> Outcome {
        if self.placements.changed_at != 0 || define.follows != self.shard_role.unwrap_or_default().defines {
            return Err(invalid(
                "revision",
                "the shard's definitions have changed since".to_owned(),
            ));
        }
        let role = self.shard_role.get_or_insert_default();
        role.defines += 1;
        role.is_one_of_several = define.is_one_of_several;
        if define.is_complete {
            role.revision = define.revision;
        }
        role.partial_revision = (!define.is_complete && !self.rules.has(OldRule::PartialRevisionForgotten))
            .then_some(define.revision);
        self.requests.accept_unknown_clients();
        // A queue that was drained in the root and declared again here goes on with higher fences.
        let rounds = (self.grants.max(define.root_grants) >> PARTITION_BITS) + 1;
        let partition = if mutant!("fence-shared") {
            0
        } else {
            define.partition
        };
        self.grants = rounds << PARTITION_BITS | u64::from(partition);
        define
            .changes
            .iter()
            .for_each(|change| self.apply_definition(change));
        Ok(Reply::Done)
    }

    /// An earlier change may have removed a binding or an exchange, so each change checks what it needs.
    fn apply_definition(&mut self, change: &Change) {
        match change {
            Change::RemoveQueue(id) if self.queues.contains_key(id) => drop(self.remove_queue(*id)),
            Change::RemoveExchange(id) if self.exchanges.by_id.contains_key(id) => self.remove_exchange(*id),
            Change::RemoveQueue(_) | Change::RemoveExchange(_) => {}
            Change::Unbind(binding) => drop(self.unbind(binding)),
            Change::Queue(id, queue) => {
                if let Some(ended) = self.queues.get(id).filter(|held| held.head.name != queue.name) {
                    let mut settings = Settings::clone(&ended.head.settings);
                    settings.former_name = Some(ended.head.name.clone());
                    self.keep_only_backlog(*id, queue.name.clone(), settings);
                }
                match self.queues.get(id).map(|held| &held.head.settings) {
                    Some(before) => {
                        let settings = Settings {
                            keys_kept_from: before.keys_kept_from,
                            share: before.share_under(&queue.settings),
                            seal: before.seal,
                            ..queue.settings.clone()
                        };
                        self.configure_queue(*id, settings);
                    }
                    None if self.names.contains_key(&queue.name) => return,
                    None => {
                        let (seal, settings) = (None, queue.settings.clone());
                        self.insert_queue(*id, &queue.name, Settings { seal, ..settings });
                        // A bind can bring back a queue that has left, without a seal.
                        self.moves.departed.remove(*id);
                    }
                }
                self.set_seal(*id, queue.settings.seal);
                self.existing_queue_mut(*id).head.paused = queue.paused;
            }
            Change::Exchange(id, it) if self.exchanges.by_id.contains_key(id) => {
                self.configure_exchange(*id, it.settings.clone());
            }
            Change::Exchange(_, it) if self.exchanges.names.contains_key(&it.name) => {}
            Change::Exchange(id, it) => self.insert_exchange(*id, &it.name, it.kind, it.settings.clone()),
            Change::Bind(binding) => {
                if let (Ok(source), Ok(node)) = (
                    self.exchanges.id(&binding.source),
                    self.node(&binding.destination),
                ) {
                    self.exchanges.bind(source, node, Arc::new(binding.clone()));
                }
            }
        }
    }
}

/// One of `count` equal parts of a rate.
fn rate_share(rate: Rate, count: u64) -> Rate {
    match Millis(rate.per.0 * count) {
        per if per <= RATE_PERIOD_MAX => Rate { per, ..rate },
        _ => Rate {
            count: (rate.count / count as u32).max(1),
            ..rate
        },
    }
}
