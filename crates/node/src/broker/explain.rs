//! Explains in plain text why a queue does not deliver messages.

use quorate_core::QueueCounts;
use quorate_core::browse::Obstacle;
use quorate_core::ids::Timestamp;
use quorate_core::limits::SESSION_LEASE;

use super::queues::Explanation;
use crate::common::words::{count, span};
use crate::shard::stats::usage::only_forwards;

/// One reason why a queue does not deliver, in the form that every protocol shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// A machine-readable code, such as `no-consumer`.
    pub kind: &'static str,
    /// A description of the problem and its remedy.
    pub message: String,
    /// The number of messages affected, or 0 if not applicable.
    pub messages: u64,
    /// When the condition ends on its own, if it does.
    pub until: Option<Timestamp>,
}

impl Explanation {
    /// The findings, in the order in which to check them.
    pub fn findings(&self) -> impl Iterator<Item = Finding> {
        let (settings, counts) = (&self.queue.settings, &self.queue.counts);
        // During a move, consumers and timers wait, so the other obstacles would mislead.
        let is_moving = settings.seal.is_some();
        let obstacles =
            (self.obstacles.iter()).filter(move |it| !is_moving || matches!(it, Obstacle::Paused));
        let is_delay_queue = settings.message_ttl.0 > 0 && only_forwards(settings, counts);
        let obstacles = obstacles.map(move |obstacle| match *obstacle {
            Obstacle::NoConsumer { ready } if is_delay_queue => awaiting_ttl(ready),
            Obstacle::DeadLetterTargetElsewhere { .. } if let Some(target) = &self.target_elsewhere => {
                let mut finding = in_words(obstacle, counts, self.now);
                finding.message = format!("{}, starting with queue {target}", finding.message);
                finding
            }
            _ => in_words(obstacle, counts, self.now),
        });
        let unavailable = self.unavailable.iter().map(|shard| Finding {
            kind: "shard-unavailable",
            message: format!(
                "its partition in shard {shard} has no leader, and neither takes nor delivers messages: \
                 `quorate cluster status` shows the repair"
            ),
            messages: 0,
            until: None,
        });
        self.no_leader
            .then(no_leader)
            .into_iter()
            .chain(unavailable)
            .chain(is_moving.then(moving))
            .chain(obstacles)
    }
}

fn no_leader() -> Finding {
    let message = "there is no leader at the moment, so nothing is delivered and this report may be stale: \
                   check that a majority of the nodes is up and that they can reach each other";
    Finding {
        kind: "no-leader",
        message: message.to_owned(),
        messages: 0,
        until: None,
    }
}

fn moving() -> Finding {
    let message = "it is being moved to another placement, and its publishers, consumers and timers wait until that ends: \
                   `quorate placement list` shows the progress";
    Finding {
        kind: "moving",
        message: message.to_owned(),
        messages: 0,
        until: None,
    }
}

/// A consumer of a delay queue would take its messages before their time.
fn awaiting_ttl(ready: u64) -> Finding {
    Finding {
        kind: "delayed",
        message: format!(
            "no consumer is waiting, so the queue's TTL will send {} to its dead-letter target: a delay queue works like \
             this, and only a work queue needs a consumer",
            count(ready, "message")
        ),
        messages: ready,
        until: None,
    }
}

fn in_words(obstacle: &Obstacle, counts: &QueueCounts, now: Timestamp) -> Finding {
    let (messages, until) = extent(obstacle);
    Finding {
        kind: kind(obstacle),
        message: message(obstacle, counts, now),
        messages,
        until,
    }
}

fn kind(obstacle: &Obstacle) -> &'static str {
    match obstacle {
        Obstacle::Paused => "paused",
        Obstacle::Empty => "empty",
        Obstacle::NoConsumer { .. } => "no-consumer",
        Obstacle::NoCredit { .. } => "no-credit",
        Obstacle::Isolation { .. } => "isolation",
        Obstacle::GroupsBusy { .. } => "groups-busy",
        Obstacle::SingleActiveBusy { .. } => "single-active-busy",
        Obstacle::Delayed { .. } => "delayed",
        Obstacle::AllLeased { .. } => "all-leased",
        Obstacle::DeadLetterBacklog { .. } | Obstacle::DeadLetterTargetElsewhere { .. } => {
            "dead-letter-backlog"
        }
        Obstacle::Full => "full",
        Obstacle::RateLimit { .. } => "rate-limit",
        Obstacle::GroupRateLimit { .. } => "group-rate-limit",
        Obstacle::MaxLeased { .. } => "max-leased",
    }
}

/// The number of messages affected, and when the obstacle ends on its own.
fn extent(obstacle: &Obstacle) -> (u64, Option<Timestamp>) {
    match *obstacle {
        Obstacle::Paused | Obstacle::Empty | Obstacle::NoCredit { .. } | Obstacle::Full => (0, None),
        Obstacle::NoConsumer { ready } | Obstacle::MaxLeased { ready, .. } => (ready, None),
        Obstacle::RateLimit { ready, until, .. } => (ready, Some(until)),
        Obstacle::Isolation { ready, until } => (ready, until),
        Obstacle::GroupsBusy { messages, .. }
        | Obstacle::DeadLetterBacklog { messages }
        | Obstacle::DeadLetterTargetElsewhere { messages, .. } => (messages, None),
        Obstacle::SingleActiveBusy { leases, until } => (leases, Some(until)),
        Obstacle::Delayed { messages, until }
        | Obstacle::AllLeased { messages, until }
        | Obstacle::GroupRateLimit { messages, until, .. } => (messages, Some(until)),
    }
}

/// Describes an obstacle and its remedy.
fn message(obstacle: &Obstacle, counts: &QueueCounts, now: Timestamp) -> String {
    let QueueCounts { dead, leased, .. } = *counts;
    let messages_of = |number| count(number, "message");
    // Native leases last hours at most. One without a timeout is granted for ten years.
    let has_no_timeout = |until: Timestamp| until.since(now).0 > SESSION_LEASE.0 / 2;
    match *obstacle {
        Obstacle::Paused => "the queue is paused: resume it".to_owned(),
        Obstacle::Empty if dead > 0 => format!(
            "the queue holds only dead letters, {dead} of them, which are not delivered: redrive them"
        ),
        Obstacle::Empty => "the queue has no messages to deliver, now or later".to_owned(),
        Obstacle::NoConsumer { ready } if leased > 0 => format!(
            "{} ready, and every worker is busy, with {} leased: delivery goes on when one asks for more",
            messages_of(ready),
            messages_of(leased)
        ),
        Obstacle::NoConsumer { ready } => {
            format!(
                "{} ready, but no consumer is waiting: start a consumer",
                messages_of(ready)
            )
        }
        Obstacle::NoCredit { consumers, in_flight } => format!(
            "every consumer is at its prefetch limit or has no link credit, with {} leased to {}: ack some, raise the prefetch \
             or the credit, or add consumers",
            messages_of(in_flight),
            count(consumers, "consumer")
        ),
        Obstacle::Isolation { ready, until } => format!(
            "{} ready, but isolation holds them back: messages whose consumers' connections broke repeatedly are \
             delivered alone, to find the one that crashes them; delivery goes on {}",
            messages_of(ready),
            until.map_or("when a consumer has settled its messages".to_owned(), |until| {
                time_left(now, until)
            })
        ),
        Obstacle::GroupsBusy { groups, messages } => format!(
            "in {}, {} must wait for others of the same group that are leased or wait for a retry: settle \
             those, or raise group_concurrency where order does not matter",
            count(groups, "group"),
            messages_of(messages)
        ),
        Obstacle::SingleActiveBusy { leases, until } if has_no_timeout(until) => format!(
            "the next consumer waits until the previous one settles {} or closes its connection",
            messages_of(leases)
        ),
        Obstacle::SingleActiveBusy { leases, until } => format!(
            "the next consumer waits for {} of the previous consumer, ending {}",
            count(leases, "lease"),
            time_left(now, until)
        ),
        Obstacle::Delayed { messages, until } => format!(
            "not due yet: {}, the first of them {}",
            messages_of(messages),
            time_left(now, until)
        ),
        Obstacle::AllLeased { messages, until } if has_no_timeout(until) => format!(
            "all deliverable messages are leased ({}); each is held until it is settled or its connection closes",
            messages_of(messages)
        ),
        Obstacle::AllLeased { messages, until } => format!(
            "all deliverable messages are leased ({}); the first of these leases ends {}",
            messages_of(messages),
            time_left(now, until)
        ),
        Obstacle::DeadLetterBacklog { messages } => format!(
            "{} cannot go to its target, which is full, missing, or routes it nowhere, or its copies would pass a byte \
             quota or an alarm: drain the target or raise its limit, declare or bind it, set another, or check \
             `quorate quota list` and `quorate cluster status`",
            count(messages, "dead letter")
        ),
        Obstacle::DeadLetterTargetElsewhere { messages, .. } => format!(
            "{} cannot go on, because a target is in another placement: bring the queues together with \
             `quorate placement move`",
            count(messages, "dead letter")
        ),
        Obstacle::RateLimit { limit, ready, until } => format!(
            "{} ready, and the queue is at its rate_limit of {} with a burst of {}: the next delivery is possible {}",
            messages_of(ready),
            limit.rate,
            limit.burst,
            time_left(now, until)
        ),
        Obstacle::GroupRateLimit {
            limit,
            messages,
            until,
        } => format!(
            "{} ready in groups that are at the group_rate_limit of {} with a burst of {}: the next delivery from them is \
             possible {}",
            messages_of(messages),
            limit.rate,
            limit.burst,
            time_left(now, until)
        ),
        Obstacle::MaxLeased { max, ready } => format!(
            "{} ready, and the queue is at its max_leased of {max}, with {leased} leased: the next delivery is possible \
             when fewer than {max} are leased",
            messages_of(ready)
        ),
        Obstacle::Full => {
            "a limit of the queue is reached, so publishes are refused: add consumers, or raise the limit"
                .to_owned()
        }
    }
}

fn time_left(now: Timestamp, until: Timestamp) -> String {
    if until <= now {
        return "now".to_owned();
    }
    format!("in {}", span(until.since(now)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_obstacle_is_told_with_its_numbers_and_when_it_ends() {
        let obstacle = Obstacle::Delayed {
            messages: 3,
            until: Timestamp(95_000),
        };
        let told = in_words(&obstacle, &QueueCounts::default(), Timestamp(5_000));
        assert_eq!(
            (told.kind, told.messages, told.until),
            ("delayed", 3, Some(Timestamp(95_000)))
        );
        assert_eq!(told.message, "not due yet: 3 messages, the first of them in 90 s");
    }

    #[test]
    fn one_is_not_told_as_many() {
        let told = |obstacle: Obstacle| in_words(&obstacle, &QueueCounts::default(), Timestamp(0)).message;
        assert_eq!(
            told(Obstacle::NoConsumer { ready: 1 }),
            "1 message ready, but no consumer is waiting: start a consumer"
        );
        let backlog = told(Obstacle::DeadLetterBacklog { messages: 1 });
        assert!(backlog.starts_with("1 dead letter cannot go"), "{backlog}");
        assert!(backlog.contains("missing"), "{backlog}");
    }

    #[test]
    fn a_queue_of_dead_letters_only_is_not_told_to_be_empty() {
        let told = |dead| {
            in_words(
                &Obstacle::Empty,
                &QueueCounts {
                    dead,
                    ..QueueCounts::default()
                },
                Timestamp(0),
            )
            .message
        };
        assert!(told(2).contains("dead letters, 2 of them"), "{}", told(2));
        assert!(!told(0).contains("dead"), "{}", told(0));
    }

    #[test]
    fn time_left_has_a_unit_that_fits() {
        let left = |ms: u64| time_left(Timestamp(1_000), Timestamp(1_000 + ms));
        assert_eq!(time_left(Timestamp(7), Timestamp(3)), "now");
        let told: Vec<_> = [
            0,
            1,
            1_999,
            2_000,
            119_999,
            120_000,
            122_000,
            7_200_000,
            172_800_000,
        ]
        .into_iter()
        .map(left)
        .collect();
        let expected = [
            "now",
            "in 1 ms",
            "in 1999 ms",
            "in 2 s",
            "in 120 s",
            "in 2 min",
            "in 2 min 2 s",
            "in 2 h",
            "in 2 d",
        ];
        assert_eq!(told, expected);
    }
}
