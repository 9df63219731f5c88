//! I50 to I52 and I55: where features meet, every confirmed publish, ack and commit is accounted for, and link credit holds.
//!
//! AMQP returns no message ids, so these checks find a client's message in the logs by the digest of its body.
//!
//! | file | purpose |
//! | --- | --- |
//! | `routing` | where a message must go and may go, by the clients' definitions |
//! | `ledger` | how each message has entered and left each queue, by the logs |
//! | `settlements` | what the clients have said of their deliveries |
//! | `link_credit` | the leases of AMQP 1.0 consumers, against their credit |

mod ledger;
mod link_credit;
mod routing;
mod settlements;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use self::ledger::{Account, Ledger, Subject};
pub use self::link_credit::leases_keep_link_credit;
use self::routing::{Certainty, Topology, Trip};
use self::settlements::{Connections, Settled};
use super::Finding;
use super::placed::Checked;
use crate::audit::Audit;
use crate::definition::{Definition, Permit};
use crate::history::{Act, History, Item, Mark, NEVER, Outcome, Publish};
use crate::run::Run;
use crate::schedule::Fault;

/// The reason with which the workload's operator closes a connection.
pub const CLOSED_ON_PURPOSE: &str = "closed on purpose";

/// The prefix of the queue in which a delayed-message exchange holds its messages.
pub const DELAY_QUEUE_PREFIX: &str = "amq.delayed.";

/// The shortest dedup window of the workload's queues.
const DEDUP_WINDOW_MS_MIN: u64 = 300_000;

/// Whether the history has the definitions that these checks need.
#[must_use]
pub fn applies(history: &History) -> bool {
    history
        .operations
        .iter()
        .any(|operation| matches!(operation.act, Act::Define(_)))
}

/// What the run lacks for these checks, if anything.
#[must_use]
pub fn why_undecidable(run: &Run) -> Option<&'static str> {
    let mut entries = run.audit.groups().flat_map(Audit::entries);
    // A shard may be deleted before its first entry.
    let mut logs = run.audit.groups().filter(|log| log.entries().next().is_some());
    if !logs.all(Audit::is_whole) {
        Some("the audit logs lack entries, so the messages cannot be accounted for")
    } else if entries.all(|entry| entry.bodies.0.is_empty()) {
        Some("the audit logs have no digests of bodies, so the messages cannot be accounted for")
    } else {
        None
    }
}

/// A run of the workload `mixed`, indexed for its checks.
pub struct Mixed<'a> {
    run: &'a Run,
    topology: Topology<'a>,
    ledger: Ledger<'a>,
    connections: Connections<'a>,
    settled: BTreeMap<(u64, &'a str), Settled<'a>>,
    /// The attempts to publish each key.
    attempts: BTreeMap<u64, Vec<&'a Publish>>,
    permits: BTreeSet<(&'a str, Permit)>,
}

impl<'a> Mixed<'a> {
    /// Indexes a run.
    #[must_use]
    pub fn of(run: &'a Run) -> Self {
        let history = &run.history;
        let (ledger, connections) = (Ledger::of(history, &run.audit), Connections::of(run));
        let permits = BTreeSet::from_iter(history.operations.iter().filter_map(
            |operation| match operation.act {
                Act::Permit(permit) => Some((operation.queue.as_str(), permit)),
                _ => None,
            },
        ));
        let mut attempts = BTreeMap::<u64, Vec<&Publish>>::new();
        for publish in &history.publishes {
            attempts.entry(publish.key).or_default().push(publish);
        }
        let enqueued = history
            .publishes
            .iter()
            .filter(|publish| ledger.of_key(publish.key).next().is_some());
        let applied = enqueued.filter_map(|publish| publish.transaction).collect();
        Self {
            settled: connections.settlements(&applied, |queue| permits.contains(&(queue, Permit::TimeOut))),
            topology: Topology::of(history),
            run,
            ledger,
            connections,
            attempts,
            permits,
        }
    }

    /// A confirmed message enters each queue that its routing names, and a message is published to no other.
    #[must_use]
    pub fn publishes_follow_routes(&self) -> Checked {
        let mut finding = Finding::new("a message enters the queues that its routing names");
        for (key, attempts) in &self.attempts {
            let entered = BTreeSet::from_iter(self.ledger.of_key(*key).map(|(queue, _)| queue));
            for publish in attempts.iter().filter(|publish| publish.outcome.is_done()) {
                let described = format!(
                    "publish {key} to {:?} with {:?}, confirmed at {:?},",
                    publish.queue, publish.routing_keys, publish.answered
                );
                for queue in self.queues_of(publish, Certainty::Surely).difference(&entered) {
                    finding.add(format!("{described} did not enter {queue}"));
                }
                let exchange = self.topology.exchange(&publish.queue);
                if exchange.is_some_and(|exchange| exchange.kind.chooses_one()) && entered.is_empty() {
                    finding.add(format!("{described} entered no queue"));
                }
            }
            let allowed = BTreeSet::from_iter(
                attempts
                    .iter()
                    .flat_map(|publish| self.queues_of(publish, Certainty::Possibly)),
            );
            for (queue, account) in self.ledger.of_key(*key) {
                let is_allowed = allowed.contains(queue)
                    || queue.starts_with(DELAY_QUEUE_PREFIX)
                    || self.permits(queue, Permit::Repeat);
                if !account.published.is_empty() && !is_allowed {
                    finding.add(format!(
                        "publish {key} entered {queue}, and its routing names {allowed:?}"
                    ));
                }
            }
        }
        (self.attempts.len() as u64, finding.0)
    }

    /// The queues that the routing of a publish names.
    fn queues_of(&self, publish: &Publish, certainty: Certainty) -> BTreeSet<&'a str> {
        let is_delayed = self
            .topology
            .exchange(&publish.queue)
            .is_some_and(|exchange| exchange.is_delaying);
        let routed_by = if publish.outcome.is_done() && !is_delayed {
            publish.answered
        } else {
            NEVER
        };
        let trip = Trip {
            keys: &publish.routing_keys,
            during: publish.invoked..=routed_by,
        };
        self.topology.queues(&publish.queue, &trip, certainty)
    }

    /// A message that leaves for other queues arrives in each. On its first way as a dead letter, those are all that its keys name.
    #[must_use]
    pub fn dead_letters_follow_routes(&self) -> Checked {
        let (mut finding, mut checked) = (
            Finding::new("a dead letter enters the queues that its routing names"),
            0,
        );
        for (subject, queue, account) in self.ledger.accounts() {
            for exit in account.exits.iter().filter(|exit| !exit.to.is_empty()) {
                checked += 1;
                let mut targets = BTreeSet::from_iter(exit.to.iter().map(String::as_str));
                if exit.change == "dead-lettered" {
                    targets.extend(
                        self.first_dead_letter_targets(subject, queue, account)
                            .into_iter()
                            .flatten(),
                    );
                }
                for target in targets {
                    let arrived = self.ledger.account(subject, target);
                    // A target that has the message from another attempt drops this one.
                    let may_be_duplicate =
                        self.may_pass_duplicate_on(subject, queue) && !exit.to.iter().any(|to| to == target);
                    if !arrived.is_some_and(|account| {
                        may_be_duplicate || account.has_cancelled || account.arrived_from.contains(&queue)
                    }) {
                        finding.add(format!(
                            "{subject} left {queue} for {:?}, and did not arrive in {target}",
                            exit.to
                        ));
                    }
                }
            }
        }
        (checked, finding.0)
    }

    /// None unless the message is in the queue as it was published, with its own keys.
    fn first_dead_letter_targets(
        &self,
        subject: Subject,
        queue: &str,
        account: &Account<'_>,
    ) -> Option<BTreeSet<&'a str>> {
        let (Subject::Key(key), Definition::Queue { dead_letters }) =
            (subject, self.topology.definition(queue)?)
        else {
            return None;
        };
        let (route, publish) = (dead_letters.as_ref()?, self.attempts[&key][0]);
        let trip = Trip {
            keys: route
                .key
                .as_ref()
                .map_or(&publish.routing_keys[..], std::slice::from_ref),
            during: publish.invoked..=NEVER,
        };
        (account.arrived_from.is_empty())
            .then(|| self.topology.queues(&route.exchange, &trip, Certainty::Surely))
    }

    /// Whether a message with a dedup id was sent several times, and may wait in a queue until it expires into another.
    fn may_pass_duplicate_on(&self, subject: Subject, queue: &str) -> bool {
        let Subject::Key(key) = subject else {
            return false;
        };
        let attempts = &self.attempts[&key];
        attempts.len() > 1
            && attempts[0].dedup_id.is_some()
            && (self.permits(queue, Permit::Expire) || attempts[0].ttl_ms.is_some())
            && (self.has_dead_letter_target(queue) || self.permits(queue, Permit::DeadLetter))
    }

    fn has_dead_letter_target(&self, queue: &str) -> bool {
        matches!(
            self.topology.definition(queue),
            Some(Definition::Queue {
                dead_letters: Some(_)
            })
        )
    }

    /// A queue takes a message once for each attempt that was not refused, and only once with a dedup id. One that may pass
    /// duplicates on takes them, and does not deliver them.
    #[must_use]
    pub fn publishes_are_enqueued_once(&self) -> Checked {
        let mut finding = Finding::new("a publish is enqueued once");
        let have_windows_ended = self.has_step_ended_dedup_windows();
        for (key, attempts) in &self.attempts {
            let count = attempts
                .iter()
                .filter(|publish| !publish.outcome.is_refused())
                .count();
            let unconfirmed = attempts
                .iter()
                .filter(|publish| publish.outcome.is_unknown())
                .count();
            for (queue, account) in self.ledger.of_key(*key) {
                // A full queue may dead-letter a message that it refuses, and then does not remember its id.
                let refused = if self.permits(queue, Permit::Drop) {
                    unconfirmed
                } else {
                    0
                };
                let allowed = if attempts[0].dedup_id.is_some() && !have_windows_ended {
                    count.min(1 + refused)
                } else {
                    count
                };
                let is_exempt = count > 0
                    && (self.permits(queue, Permit::Repeat) || queue.starts_with(DELAY_QUEUE_PREFIX));
                let taken = match self.may_pass_duplicate_on(Subject::Key(*key), queue)
                    && account.published.len() <= count
                {
                    true => account
                        .exit_count("acked")
                        .saturating_sub(account.arrived_from.len()),
                    false => account.published.len(),
                };
                if taken > allowed && !is_exempt {
                    let ids = Vec::from_iter(account.published.iter().map(ToString::to_string));
                    let outcomes = Vec::from_iter(attempts.iter().map(|publish| &publish.outcome));
                    finding.add(format!(
                        "publish {key} entered {queue} as {ids:?}, after the outcomes {outcomes:?}"
                    ));
                }
            }
        }
        (self.attempts.len() as u64, finding.0)
    }

    /// A majority that restarts while the clocks are ahead takes their step for an outage. A step back, and its end, must end no window.
    fn has_step_ended_dedup_windows(&self) -> bool {
        let is_ahead = |fault: &Fault| matches!(fault, Fault::ClockJump { ms } if *ms >= DEDUP_WINDOW_MS_MIN.cast_signed());
        let has_gap = |log: &Audit| {
            let times = Vec::from_iter(log.entries().map(|entry| entry.at_ms).filter(|ms| *ms != 0));
            times
                .windows(2)
                .any(|pair| pair[1] >= pair[0] + DEDUP_WINDOW_MS_MIN)
        };
        self.run.effects.iter().any(|effect| is_ahead(&effect.fault)) && self.run.audit.groups().any(has_gap)
    }

    /// Within one Raft group, a queue takes the messages of a channel in the order in which they were sent. Messages that may go to
    /// different partitions have no order.
    #[must_use]
    pub fn channels_keep_their_order(&self) -> Checked {
        let (mut finding, mut checked) = (Finding::new("a channel's publishes are in order"), 0);
        let mut latest = BTreeMap::new();
        // Keys grow in the order of sending.
        for (key, attempts) in &self.attempts {
            let [
                publish @ Publish {
                    batch: Some(channel), ..
                },
            ] = attempts[..]
            else {
                continue;
            };
            let partition_key = publish.group.as_ref().or(publish.dedup_id.as_ref());
            for (queue, account) in self.ledger.of_key(*key) {
                let ([id], false) = (&account.published[..], self.permits(queue, Permit::Repeat)) else {
                    continue;
                };
                checked += 1;
                if let Some((earlier_key, earlier_id)) =
                    latest.insert((channel, queue, partition_key, id.split().0), (key, id))
                    && earlier_id > id
                {
                    finding.add(format!(
                        "{queue} took publish {key} as {id}, before publish {earlier_key} as {earlier_id}"
                    ));
                }
            }
        }
        (checked, finding.0)
    }

    /// After the drain, a message has left a queue as often as it has entered it. A stream still has it.
    #[must_use]
    pub fn messages_leave_once(&self) -> Checked {
        let history = &self.run.history;
        let is_drained = history.marks.iter().any(|mark| mark.name == Mark::DRAINED);
        let mut kept = BTreeMap::<_, usize>::new();
        let ends = history.reader_steps.iter().filter(|step| step.item == Item::End);
        let full_reads = BTreeSet::from_iter(ends.map(|step| step.reader));
        for step in history
            .reader_steps
            .iter()
            .filter(|step| full_reads.contains(&step.reader))
        {
            if let Item::Message { id, key } = step.item {
                let subject = key
                    .filter(|key| self.attempts.contains_key(key))
                    .map_or(Subject::Message(id), Subject::Key);
                *kept.entry((subject, step.queue.as_str())).or_default() += 1;
            }
        }
        let (mut finding, mut checked) = (
            Finding::new("a message leaves a queue as often as it enters it"),
            0,
        );
        for (subject, queue, account) in self.ledger.accounts() {
            let Some(definition) = self
                .topology
                .definition(queue.strip_prefix(DELAY_QUEUE_PREFIX).unwrap_or(queue))
            else {
                continue;
            };
            checked += 1;
            let (entered, found) = (
                account.entry_count(),
                account.exits.len() + kept.get(&(subject, queue)).unwrap_or(&0),
            );
            let is_trimmed = *definition == Definition::Stream && self.permits(queue, Permit::Drop);
            let may_be_missing = !is_drained || is_trimmed || self.topology.may_be_deleted(queue);
            if found > entered || found < entered && !may_be_missing {
                finding.add(format!(
                    "{subject} entered {queue} {entered} times, and is accounted for {found} times"
                ));
            }
        }
        (checked, finding.0)
    }

    /// A message is acked, expired, dropped or deleted only if a client or a setting has asked for that.
    #[must_use]
    pub fn removals_have_reasons(&self) -> Checked {
        let (mut finding, mut checked) = (Finding::new("a message is removed for a stated reason"), 0);
        let lossy = self.connections.queues_with_lost_deliveries();
        for (subject, queue, account) in self.ledger.accounts() {
            let Subject::Key(key) = subject else { continue };
            let settled = self.settled.get(&(key, queue));
            let has_dead_letter_target = self.has_dead_letter_target(queue);
            let may_expire = self.permits(queue, Permit::Expire) || self.attempts[&key][0].ttl_ms.is_some();
            let may_drop =
                self.permits(queue, Permit::Drop) || settled.is_some_and(|settled| settled.is_rejected);
            for exit in &account.exits {
                checked += 1;
                let has_reason = match exit.change.as_str() {
                    "acked" => {
                        lossy.contains(queue)
                            || account.exit_count("acked") <= settled.map_or(0, |settled| settled.ack_count)
                    }
                    "expired" => may_expire && !has_dead_letter_target,
                    "dropped" => {
                        may_drop && !has_dead_letter_target || self.may_pass_duplicate_on(subject, queue)
                    }
                    "deleted" => self.permits(queue, Permit::Delete) || self.topology.may_be_deleted(queue),
                    _ => !exit.to.is_empty(),
                };
                // What a delay queue drops is judged by the routing of its publish.
                if !has_reason && !queue.starts_with(DELAY_QUEUE_PREFIX) {
                    finding.add(format!(
                        "{subject} was {} in {queue}, and nobody had asked for that",
                        exit.change
                    ));
                }
            }
        }
        (checked, finding.0)
    }

    /// A delivery has an intact body, and comes from a queue that its message has entered.
    #[must_use]
    pub fn deliveries_were_enqueued(&self) -> Checked {
        let (mut finding, history) = (Finding::new("what is delivered was enqueued"), &self.run.history);
        let is_scheduled = |wanted| {
            history
                .operations
                .iter()
                .any(|operation| matches!(operation.act, Act::Schedule { key, .. } if key == wanted))
        };
        for delivery in &history.deliveries {
            let has_entered =
                |key| self.ledger.account(Subject::Key(key), &delivery.queue).is_some() || is_scheduled(key);
            if !delivery.key.is_some_and(has_entered) {
                finding.add(format!(
                    "{} of {} has the key {:?}, which never entered it",
                    delivery.token, delivery.queue, delivery.key
                ));
            }
        }
        (history.deliveries.len() as u64, finding.0)
    }

    /// Each ack that the broker has confirmed, or has received for a running lease, has removed a message.
    #[must_use]
    pub fn acks_take_effect(&self) -> Checked {
        let (mut finding, mut checked) = (Finding::new("an ack takes effect"), 0);
        for ((key, queue), settled) in &self.settled {
            let Some(account) = self.ledger.account(Subject::Key(*key), queue) else {
                continue;
            };
            checked += settled.certain_acks.len() as u64;
            let acked = account.exit_count("acked");
            if acked < settled.certain_acks.len() && !self.topology.may_be_deleted(queue) {
                finding.add(format!(
                    "publish {key} was acked in {queue} by {:?}, and the logs have {acked} acks",
                    settled.certain_acks
                ));
            }
        }
        (checked, finding.0)
    }

    /// If one publish of a transaction has entered a queue, all have. The other checks cover its acks, and the transactions that
    /// were committed or refused.
    #[must_use]
    pub fn transactions_are_whole(&self) -> Checked {
        let mut transactions = BTreeMap::<u64, Vec<&Publish>>::new();
        for publish in &self.run.history.publishes {
            if let Some(transaction) = publish.transaction {
                transactions.entry(transaction).or_default().push(publish);
            }
        }
        let mut finding = Finding::new("a transaction is whole");
        let has_entered = |publish: &&&Publish| self.ledger.of_key(publish.key).next().is_some();
        for publishes in transactions.values() {
            let mut missing = publishes.iter().filter(|publish| !has_entered(publish));
            let missing = missing.find(|publish| !self.queues_of(publish, Certainty::Surely).is_empty());
            if let (Some(entered), Some(missing)) = (publishes.iter().find(has_entered), missing) {
                finding.add(format!(
                    "publish {} was applied, and publish {} of its transaction was not",
                    entered.key, missing.key
                ));
            }
        }
        (transactions.len() as u64, finding.0)
    }

    /// The broker closes no connection while only shards, workers or a minority of other nodes have failed.
    #[must_use]
    pub fn connections_stay_open(&self) -> Checked {
        let (mut finding, mut checked) = (Finding::new("a shard's outage closes no connection"), 0);
        for (connection, node) in self.connections.all() {
            let begun = self
                .run
                .effects
                .iter()
                .filter(|effect| u128::from(effect.from_ms) <= connection.answered.as_millis());
            let harmful = begun.filter(|effect| {
                !effect.fault.is_of_workers() && !matches!(effect.fault, Fault::LagShard { .. })
            });
            let (kills, others): (Vec<_>, Vec<_>) = harmful.partition(|effect| effect.fault == Fault::Kill);
            let killed = BTreeSet::from_iter(kills.iter().flat_map(|effect| &effect.nodes));
            if !others.is_empty() || killed.contains(&node) || 2 * killed.len() >= self.run.schedule.nodes {
                continue;
            }
            checked += 1;
            if let Outcome::Refused(Some(reason)) = &connection.outcome
                && !reason.contains(CLOSED_ON_PURPOSE)
            {
                finding.add(format!(
                    "n{} closed a connection at {:?}: {reason}",
                    node + 1,
                    connection.answered
                ));
            }
        }
        (checked, finding.0)
    }

    fn permits(&self, queue: &str, permit: Permit) -> bool {
        self.permits.contains(&(queue, permit))
    }
}
