//! Checks the numbered invariants of [the crate](crate) by recomputing each from the records.
//!
//! The check scans the whole state. It runs in tests and after a snapshot is restored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::common::positions::Positions;
use crate::delivery::poison::{Period, Trial};
use crate::exchange::{Exchange, Exchanges};
use crate::ids::{ConsumerId, QueueId, SessionId, Timestamp};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Head, Holder, Lease, Lookup, Queue, Recipient, Record, State, Tallies, Tally, Turn};

/// A human-readable description of one broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns all violations; empty if the broker is consistent.
#[must_use]
pub fn check(broker: &StateMachine) -> Vec<Violation> {
    let mut checker = Checker {
        broker,
        violations: Vec::new(),
        deadlines: Vec::new(),
        expected_consumers: BTreeMap::new(),
        held: BTreeMap::new(),
    };
    checker.check_names();
    checker.collect_expected_consumers();
    for (id, queue) in broker.queues.iter() {
        checker.check_queue(*id, queue);
    }
    checker.check_exchanges();
    checker.check_shared();
    checker.check_sessions();
    checker.check_waiters();
    checker.check_deadlines();
    checker.ensure(broker.usage == broker.recount_usage(), || {
        "the usage of vhosts and users is not that of their queues".into()
    });
    checker.ensure(broker.placement_index == broker.recount_placement_index(), || {
        "the index of links, placements and seals is not that of the queues and exchanges".into()
    });
    checker.ensure(
        (broker.ttl_extensions.iter())
            .all(|(queue, all)| broker.queues.contains_key(queue) && !all.is_empty()),
        || "the TTLs of a deleted queue are being extended".into(),
    );
    checker.ensure(broker.schedules.is_consistent(), || {
        "schedules by time are not the schedules".into()
    });
    checker.ensure(broker.requests.is_consistent(), || {
        "requests: order of use is not that of the clients".into()
    });
    checker.ensure(
        broker
            .pending_deletes
            .queue
            .iter()
            .all(|pending_delete| pending_delete.records.first_position().is_some()),
        || "a pending delete is empty".into(),
    );
    checker.ensure(broker.in_transit == broker.recount_in_transit(), || {
        "the keys in transit are not those of the messages".into()
    });
    checker.ensure(broker.has_consistent_readers(), || {
        "named readers are miscounted, or their stream is gone".into()
    });
    checker.ensure(broker.effects.is_empty(), || {
        "effects are left from an entry".into()
    });
    checker.ensure(broker.events.is_empty(), || {
        "events are left from an entry".into()
    });
    checker.ensure(broker.dirty_queues.is_empty(), || {
        "queues are left to be assigned".into()
    });
    checker.violations
}

struct Checker<'a> {
    broker: &'a StateMachine,
    violations: Vec<Violation>,
    /// The expected deadlines.
    deadlines: Vec<(Timestamp, Due)>,
    /// Expected consumers and recipients, by queue.
    expected_consumers: BTreeMap<QueueId, ExpectedConsumers>,
    /// Leases by session.
    held: BTreeMap<SessionId, Positions<(ConsumerId, QueueId)>>,
}

/// A queue's expected consumers and recipients, recomputed from sessions and waiting requests.
#[derive(Default)]
struct ExpectedConsumers {
    expired_grants: BTreeMap<u64, (SessionId, ConsumerId)>,
    consumers: BTreeSet<(SessionId, ConsumerId)>,
    recipients: BTreeMap<Turn, Recipient>,
    attached: BTreeSet<(Turn, (SessionId, ConsumerId))>,
}

impl Checker<'_> {
    fn ensure(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(Violation(violation()));
        }
    }

    /// Invariant 8.
    fn check_names(&mut self) {
        let names = self
            .broker
            .queues
            .iter()
            .map(|(id, queue)| (queue.head.name.clone(), *id));
        let names: BTreeMap<_, _> = names.collect();
        self.ensure(names == self.broker.names, || {
            "names do not lead to the queues".into()
        });
        self.ensure(names.len() == self.broker.queues.len(), || {
            "two queues have one name".into()
        });
    }

    /// Invariants 1, 2, 5 and 8.
    fn check_queue(&mut self, id: QueueId, queue: &Queue) {
        let name = &queue.head.name;
        if let Some(at) = queue.head.expires_at {
            self.deadlines.push((at, Due::Queue { queue: id }));
        }
        self.ensure(
            !queue.head.has_exclusive_consumer || queue.consumers.len() == 1,
            || format!("queue {name}: its exclusive consumer is not its only one"),
        );
        let mut tallies = Tallies::default();
        let mut lookup = Lookup::default();
        let mut entered = 0;
        for (position, record) in queue.records.iter() {
            let tally = tallies.of_mut(&record.state);
            *tally = tally.plus(Tally::of(record));
            lookup.insert(position, record);
            self.ensure((entered..=self.broker.index).contains(&record.entered()), || {
                format!(
                    "queue {name}, {position}: it entered with entry {}, one before it with {entered}",
                    record.entered()
                )
            });
            entered = record.entered();
            self.check_record(queue, position, record);
        }
        self.ensure(lookup == queue.lookup, || {
            format!("queue {name}: messages are not found by their ids")
        });
        self.ensure(tallies == queue.tallies, || {
            format!(
                "queue {name}: tallies are {:?}, recounted {tallies:?}",
                queue.tallies
            )
        });
        let totals = queue.head.totals;
        self.ensure(totals.published == queue.stored().count + totals.left(), || {
            format!("queue {name}: {totals:?} do not explain {tallies:?}")
        });
        self.ensure(totals.published == queue.head.next_position, || {
            format!(
                "queue {name}: {} messages entered, by position {}",
                totals.published, queue.head.next_position
            )
        });
        self.check_group_indexes(queue);
        if let Some(at) = queue.window_end() {
            self.deadlines.push((at, Due::QueueWindow { queue: id }));
        }
        let is_live = |record: &Record| !matches!(record.state, State::Dead { .. });
        let mut isolated = queue.isolated.iter().map(|position| queue.records.get(*position));
        self.ensure(isolated.all(|record| record.is_some_and(is_live)), || {
            format!("queue {name}: an isolated message is dead or gone")
        });
        let mut due_times = queue.due_times.iter();
        self.ensure(
            due_times.all(|(position, _)| queue.records.get(position).is_some()),
            || format!("queue {name}: a message with a due time is gone"),
        );
        let mut kept = queue.fields.by_position.iter();
        self.ensure(
            queue.fields.is_consistent() && kept.all(|(position, _)| queue.records.get(position).is_some()),
            || format!("queue {name}: kept fields are miscounted, or their message is gone"),
        );
        let mut timed = queue
            .delivery_times
            .iter()
            .map(|(position, _)| queue.records.get(position));
        self.ensure(
            timed.all(|record| record.is_some_and(|it| matches!(it.state, State::Delayed { .. }))),
            || format!("queue {name}: a message with a delivery time is not delayed"),
        );
        if let Some(at) = queue.awaits_consumers_until() {
            self.deadlines.push((at, Due::MovedConsumers { queue: id }));
        }
        if let Some(at) = queue.suspects_wait.and_then(Period::end) {
            self.deadlines.push((at, Due::Suspects { queue: id }));
        }
        for (key, bucket) in queue.all_buckets() {
            self.deadlines
                .push((bucket.deadline, Due::Bucket { queue: id, key }));
            self.ensure(queue.head.settings.limit_of_bucket(key).is_some(), || {
                format!("queue {name}: bucket {key} has no limit")
            });
        }
        self.check_stream(id, queue);
        self.check_backlog(id, queue);
        self.check_recipients(id, queue);
        self.check_assigned(id, queue);
    }

    /// Invariant 11.
    fn check_stream(&mut self, id: QueueId, queue: &Queue) {
        let (name, stream) = (&queue.head.name, queue.stream.as_ref());
        self.deadlines.extend(
            (queue.retention_deadline(self.broker.rules)).map(|at| (at, Due::Retention { queue: id })),
        );
        self.ensure(stream.is_none_or(|it| it.is_consistent()), || {
            format!("queue {name}: its chunks are out of order, or miscounted")
        });
        self.ensure(
            !queue.head.settings.is_stream() || stream.is_some() && queue.records.is_empty(),
            || format!("queue {name}: a stream has records, or no offset"),
        );
        self.ensure(
            stream.is_some_and(|it| it.is_packable()) == self.broker.packable.contains(&id),
            || format!("queue {name}: it is not indexed by its need for a block"),
        );
        self.ensure(
            queue
                .chunks()
                .all(|it| self.broker.content_key(it.content.id).is_some()),
            || format!("queue {name}: a chunk was moved here without a content"),
        );
    }

    /// Checks a record, and collects its expected deadline and lease.
    fn check_record(&mut self, queue: &Queue, position: u64, record: &Record) {
        let Head { name, id, .. } = &queue.head;
        self.ensure(queue.groups.knows(record.group), || {
            format!("queue {name}, {position}: there is no group {}", record.group)
        });
        if let Some(at) = record.due() {
            let queue = *id;
            self.deadlines.push((at, Due::Message { queue, position }));
        }
        if let Some(Lease { grant, holder, .. }) = record.lease() {
            self.ensure(grant <= self.broker.grants, || {
                format!("queue {name}, {position}: lease {grant} was never granted")
            });
            if let Holder::Consumer { session, consumer } = holder {
                let held = self.held.entry(session).or_default();
                held.insert((consumer, *id), position);
            }
        }
        self.ensure(self.broker.content_key(record.id).is_some(), || {
            format!("queue {name}, {position}: it was moved here without a content")
        });
        self.ensure(position < queue.head.next_position, || {
            format!("queue {name}, {position}: no message has entered there yet")
        });
        let leased = matches!(record.state, State::Leased(_));
        let used = u32::from(record.failures) + u32::from(leased);
        self.ensure(record.grants >= used, || {
            format!(
                "queue {name}, {position}: {} leases, {} failed",
                record.grants, record.failures
            )
        });
    }

    /// Order, groups and dedup ids are those of the records.
    fn check_group_indexes(&mut self, queue: &Queue) {
        let name = &queue.head.name;
        self.ensure(queue.is_in_order(), || {
            format!(
                "queue {name}: its order is not that of the messages: {:?}",
                queue.order
            )
        });
        self.ensure(
            queue.dedup.is_consistent() && queue.newest.is_consistent(),
            || format!("queue {name}: dedup ids are not found where they are remembered"),
        );
        let groups = queue.recounted_groups();
        self.ensure(groups == queue.groups, || {
            format!(
                "queue {name}: its groups are {:?}, recounted {groups:?}",
                queue.groups
            )
        });
        self.ensure(queue.groups.are_sound(), || {
            format!("queue {name}: its groups are not those of the messages")
        });
    }

    fn check_backlog(&mut self, id: QueueId, queue: &Queue) {
        let name = &queue.head.name;
        let waits = |record: &Record| matches!(record.state, State::Dead { backlog: true, .. });
        let records = queue.records.iter();
        let backlog = records.filter_map(|(position, record)| waits(record).then_some(position));
        self.ensure(
            backlog.eq(queue.backlog.iter().copied()) && queue.backlog.is_consistent(),
            || format!("queue {name}: its backlog is not that of the dead set"),
        );
        self.ensure(queue.head.retry.is_some() != queue.backlog.is_empty(), || {
            format!("queue {name}: a backlog is not tried again, or one that is none is")
        });
        if let Some(retry) = queue.head.retry {
            self.deadlines.push((retry.at, Due::Backlog { queue: id }));
        }
    }

    /// Invariant 5.
    fn check_assigned(&mut self, id: QueueId, queue: &Queue) {
        let assigned = !self.broker.has_unassigned(id) || self.broker.unfinished.contains(&id);
        self.ensure(assigned, || {
            let name = &queue.head.name;
            format!("queue {name}: a ready message and a recipient were not brought together")
        });
    }

    /// Invariant 8: a queue's consumers and recipients agree with the sessions and waiting requests.
    fn check_recipients(&mut self, id: QueueId, queue: &Queue) {
        let name = &queue.head.name;
        let ExpectedConsumers {
            consumers,
            recipients,
            attached,
            expired_grants,
        } = self.expected_consumers.remove(&id).unwrap_or_default();
        self.ensure(
            consumers == queue.consumers && expired_grants == queue.expired_grants,
            || format!("queue {name}: its consumers are not those of the sessions"),
        );
        self.ensure(recipients == queue.recipients, || {
            format!(
                "queue {name}: recipients are {:?}, recounted {recipients:?}",
                queue.recipients
            )
        });
        self.ensure(
            queue
                .recipients
                .keys()
                .all(|turn| turn.number <= queue.head.next_turn),
            || format!("queue {name}: a turn was never given out"),
        );
        self.check_active(queue, attached);
    }

    /// Invariants 8 and 9.
    fn check_active(&mut self, queue: &Queue, mut attached: BTreeSet<(Turn, (SessionId, ConsumerId))>) {
        let name = &queue.head.name;
        if !queue.head.settings.single_active_consumer {
            attached.clear();
        }
        let is_vacant = queue.head.active.is_none() && queue.awaits_active_consumer();
        let expected = usize::from(!attached.is_empty() && !is_vacant);
        let before = attached.len();
        attached.retain(|(_, consumer)| queue.head.active != Some(*consumer));
        let is_one_of_them = before - attached.len() == expected;
        self.ensure(
            is_one_of_them && queue.head.active.is_some() == (expected == 1),
            || format!("queue {name}: {:?} is active", queue.head.active),
        );
        let standby = queue.standby.iter().map(|(turn, consumer)| (*turn, *consumer));
        self.ensure(attached.into_iter().eq(standby), || {
            format!("queue {name}: those that stand by are not its consumers")
        });
    }

    /// Invariants 8 and 10.
    fn check_exchanges(&mut self) {
        let exchanges = &self.broker.exchanges;
        let mut recounted = Exchanges::default();
        for exchange in exchanges.by_id.values() {
            let fresh = recounted.insert(Exchange::new(exchange.head.clone()));
            self.ensure(fresh, || {
                format!("exchange {} is there twice", exchange.head.name)
            });
        }
        for (id, exchange) in &exchanges.by_id {
            self.ensure(exchange.dedup.is_consistent(), || {
                let name = &exchange.head.name;
                format!("exchange {name}: dedup ids are not found where they are remembered")
            });
            if let Some(at) = exchange.window_end() {
                self.deadlines.push((at, Due::ExchangeWindow { exchange: *id }));
            }
            for binding in exchange.bindings.iter() {
                match self.broker.node(&binding.destination) {
                    Ok(node) => {
                        recounted.bind(*id, node, binding.clone());
                    }
                    Err(missing) => self.ensure(false, || format!("{binding:?}: {missing}")),
                }
                self.ensure(binding.source == exchange.head.name, || {
                    format!("{binding:?} leads from another exchange")
                });
            }
        }
        for (id, exchange) in &exchanges.by_id {
            self.ensure(exchange.router == recounted.existing(*id).router, || {
                format!(
                    "exchange {}: its router is not that of its bindings",
                    exchange.head.name
                )
            });
        }
        let same = exchanges.names == recounted.names
            && exchanges.sources == recounted.sources
            && exchanges.header_names == recounted.header_names
            && exchanges.bindings == recounted.bindings;
        self.ensure(same, || {
            "exchanges by name, or bindings by what they lead to, are not those that are there".into()
        });
    }

    /// Invariant 8: references to shared contents.
    fn check_shared(&mut self) {
        let recounted = self.broker.recount_shared();
        self.ensure(recounted == self.broker.shared, || {
            format!(
                "references to contents are {:?}, recounted {recounted:?}",
                self.broker.shared
            )
        });
    }

    fn collect_expected_consumers(&mut self) {
        for (session_id, session) in self.broker.sessions.by_id.iter() {
            for (consumer_id, consumer) in &session.consumers {
                let expected_consumers = self.expected_consumers.entry(consumer.queue).or_default();
                expected_consumers.consumers.insert((*session_id, *consumer_id));
                let grants = consumer.timed_out.iter().flat_map(|it| &it.grants);
                (expected_consumers.expired_grants)
                    .extend(grants.map(|it| (*it, (*session_id, *consumer_id))));
                if !session.is_attached() || !consumer.may_be_active() {
                    continue;
                }
                expected_consumers
                    .attached
                    .insert((consumer.turn(), (*session_id, *consumer_id)));
                if session.has_free_credit(*consumer_id, consumer) {
                    expected_consumers
                        .recipients
                        .insert(consumer.turn(), Recipient::Consumer(*session_id, *consumer_id));
                }
            }
        }
        for ((client, sequence), waiter) in &self.broker.waiters.by_request {
            let expected_consumers = self.expected_consumers.entry(waiter.queue).or_default();
            expected_consumers
                .recipients
                .insert(Turn::unranked(waiter.turn), Recipient::Waiter(*client, *sequence));
        }
    }

    /// Invariants 4, 6 and 8.
    fn check_sessions(&mut self) {
        let sessions = &self.broker.sessions;
        for (id, session) in sessions.by_id.iter() {
            let held = self.held.remove(id).unwrap_or_default();
            self.ensure(held == session.leases, || {
                format!("session {}: its leases are not those of the messages", id.0)
            });
            for (consumer_id, consumer) in &session.consumers {
                if let Some(at) = consumer.trial.and_then(Trial::deadline) {
                    let (session, consumer) = (*id, *consumer_id);
                    self.deadlines.push((at, Due::Trial { session, consumer }));
                }
                if let Some(at) = consumer.timed_out.as_ref().and_then(|it| it.paused_until) {
                    let (session, consumer) = (*id, *consumer_id);
                    self.deadlines.push((at, Due::Pause { session, consumer }));
                }
                let in_flight = held.count_of((*consumer_id, consumer.queue));
                self.ensure(consumer.in_flight as usize == in_flight, || {
                    format!(
                        "session {}, consumer {}: {in_flight} in flight, counted {}",
                        id.0, consumer_id.0, consumer.in_flight
                    )
                });
                let unreported = consumer
                    .link_credit
                    .as_ref()
                    .and_then(|link| link.unreported.last());
                self.ensure(
                    unreported.is_none_or(|grant| *grant <= self.broker.grants),
                    || {
                        format!(
                            "session {}, consumer {}: an unreported grant is to come",
                            id.0, consumer_id.0
                        )
                    },
                );
                self.ensure(self.broker.queues.contains_key(&consumer.queue), || {
                    format!("session {}, consumer {}: its queue is gone", id.0, consumer_id.0)
                });
            }
            for (group, shared) in &session.shared_credits {
                self.ensure(shared.in_flight == session.leases_of_group(*group), || {
                    format!("session {}: the leases of group {group} are miscounted", id.0)
                });
            }
            if let Some(at) = session.head.orphaned_until {
                self.deadlines.push((at, Due::Orphan { session: *id }));
            }
            self.ensure(session.head.epoch <= self.broker.epochs, || {
                format!("session {}: its epoch is to come", id.0)
            });
            let known = self.broker.nodes.get(&session.head.node).copied();
            let current = known == Some(session.head.incarnation);
            self.ensure(current || session.head.orphaned_until.is_some(), || {
                format!("session {}: its node's life is over, and it is no orphan", id.0)
            });
        }
        let owned = sessions
            .by_id
            .iter()
            .flat_map(|(id, session)| session.owned.iter().map(move |queue| (*id, *queue)));
        let queues = self.broker.queues.iter();
        let owners: BTreeSet<_> = queues
            .filter_map(|(id, queue)| Some((queue.head.settings.owner?, *id)))
            .collect();
        self.ensure(owners == owned.collect(), || {
            "the owners of queues are not the sessions that own them".into()
        });
        let unowned: Vec<u64> = self.held.keys().map(|id| id.0).collect();
        self.ensure(unowned.is_empty(), || {
            format!("leases hang on sessions that are gone: {unowned:?}")
        });
        let by_node: BTreeSet<_> = sessions.by_id.iter().map(|(id, s)| (s.head.node, *id)).collect();
        self.ensure(by_node == sessions.by_node, || {
            "sessions by node are not the sessions".into()
        });
    }

    /// Invariants 7 and 8.
    fn check_waiters(&mut self) {
        let mut by_node = BTreeSet::new();
        for ((client, sequence), waiter) in &self.broker.waiters.by_request {
            by_node.insert((waiter.node, *client, *sequence));
            self.deadlines.push((
                waiter.until,
                Due::Waiter {
                    client: *client,
                    sequence: *sequence,
                },
            ));
            self.ensure(self.broker.queues.contains_key(&waiter.queue), || {
                "a lease waits on a queue that is gone".into()
            });
            self.ensure(
                (waiter.request.client, waiter.request.sequence) == (*client, *sequence),
                || "a lease waits under the request of another".into(),
            );
        }
        self.ensure(by_node == self.broker.waiters.by_node, || {
            "waiters by node are not the waiters".into()
        });
        let mut waiting = BTreeSet::new();
        for (id, client) in self.broker.requests.clients() {
            waiting.extend(client.waiting().map(|sequence| (*id, sequence)));
            self.ensure(client.is_bounded(), || {
                format!("client {}: its window is not bounded", id.0)
            });
            self.ensure(
                client.is_no_later_than(self.broker.index, self.broker.now),
                || format!("client {}: a request of the future is remembered", id.0),
            );
        }
        self.ensure(waiting.iter().eq(self.broker.waiters.by_request.keys()), || {
            "the requests that are remembered as waiting are not those that wait".into()
        });
    }

    /// Invariant 3.
    fn check_deadlines(&mut self) {
        let mut expected = std::mem::take(&mut self.deadlines);
        expected.sort();
        let mut kept: Vec<_> = self.broker.deadlines.iter().collect();
        kept.retain(|(_, due)| !self.broker.is_of_pending_delete(*due));
        kept.sort();
        self.ensure(expected == kept, || {
            format!("deadlines: {} are kept, {} must be", kept.len(), expected.len())
        });
    }
}
