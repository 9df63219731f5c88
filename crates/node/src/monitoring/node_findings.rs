//! The rules by which a node needs attention. `cluster status`, the dashboard and the alerts all show
//! their results.

use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::ids::{Millis, ShardId};
use quorate_core::placement::ShardRecord;
use quorate_raft::{CLOCK_TOLERANCE, ELECTIONS_WINDOW};

use super::dropped_lines::dropped_log_lines;
use crate::broker::Broker;
use crate::common::words::{count, span};
use crate::net::panics;

/// A disk is slow if flushes take this long, which is then also the least time of a confirm.
const SLOW_FLUSH: Duration = Duration::from_millis(200);

/// This many unplanned elections within their window are repeated. A few restarts cause fewer.
const ELECTIONS_REPEATED: usize = 6;

/// Dropped log lines are a finding for this long, so that a scrape or an operator sees a short outage.
const DROPPED_LINES_NOTICE: Duration = Duration::from_secs(5 * 60);

/// A panic is a finding for this long, so that an operator sees one that does not repeat.
const PANIC_NOTICE: Duration = Duration::from_hours(1);

/// An expiry is announced 30 days ahead, which leaves time for a renewal by hand.
const EXPIRY_NOTICE_SECONDS: i64 = 30 * 24 * 60 * 60;

/// Why a node needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFindingKind {
    /// The commands of one of its Raft groups do not commit.
    Stalled,
    /// A flush or a read of its disk does not end.
    StuckDisk,
    /// Large requests do not pass between it and a node that runs.
    BrokenLink,
    /// One of its Raft groups keeps changing its leader.
    RepeatedElections,
    /// Its flushes are slow.
    SlowDisk,
    /// Its wall clock differs from the quorum's.
    ClockOffset,
    /// A certificate in use expires soon, or has expired.
    CertificateExpiry,
    /// Its TLS files have changed, and cannot be used.
    CertificateRefused,
    /// It has recently dropped lines of its log.
    DroppedLogLines,
    /// A bug has recently closed a connection.
    ConnectionPanic,
    /// It has a copy that a recovery has superseded, or has heard from a former member that has one.
    SupersededCopy,
    /// It cannot fetch the keys of an identity provider.
    IssuerUnavailable,
    /// Its disk is close to its watermark, so it removes the histories of queues.
    HistoryTrimmed,
    /// The cluster or the node has nine tenths of the most things of a kind that it may have, or lacks the memory for more.
    LimitNear,
    /// It leads a cluster that has too few voters for the root or for a placement.
    TooFewVoters,
    /// Its peer port accepts more than its cluster secret: plain text in an upgrade, or a former secret.
    SecretPending,
    /// A member of some cluster calls it without its secret, so it may have formed a second cluster at a member's address.
    ForeignCaller,
}

/// Something that an operator should repair on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFinding {
    /// Why.
    pub kind: NodeFindingKind,
    /// What is wrong, as the words that follow the node's name.
    pub problem: String,
}

impl NodeFindingKind {
    /// As the APIs and the metric spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Stalled => "stalled",
            Self::StuckDisk => "stuck-disk",
            Self::BrokenLink => "broken-link",
            Self::RepeatedElections => "repeated-elections",
            Self::SlowDisk => "slow-disk",
            Self::ClockOffset => "clock-offset",
            Self::CertificateExpiry => "certificate-expiry",
            Self::CertificateRefused => "certificate-refused",
            Self::DroppedLogLines => "dropped-log-lines",
            Self::ConnectionPanic => "connection-panic",
            Self::SupersededCopy => "superseded-copy",
            Self::IssuerUnavailable => "issuer-unavailable",
            Self::HistoryTrimmed => "history-trimmed",
            Self::LimitNear => "limit-near",
            Self::TooFewVoters => "too-few-voters",
            Self::SecretPending => "secret-pending",
            Self::ForeignCaller => "foreign-caller",
        }
    }

    /// What to do about it.
    #[must_use]
    pub fn repair(self) -> &'static str {
        match self {
            Self::Stalled => {
                "repair the disks and links that other findings name, or else check the nodes' CPU and bandwidth"
            }
            Self::StuckDisk => {
                "check its volume and the kernel's log; replace the node if the disk does not recover"
            }
            Self::BrokenLink => {
                "check the MTU, the firewall and the bandwidth between the two nodes, and that the name resolves"
            }
            Self::RepeatedElections => "check whether nodes restart, are short of CPU, or lose packets",
            Self::SlowDisk => "check whether its volume is throttled or shared, or give it a faster one",
            Self::ClockOffset => "synchronise the clocks of the nodes, for example with NTP",
            Self::CertificateExpiry => "renew the certificate; the node loads the new files by itself",
            Self::CertificateRefused => {
                "correct the files before the node restarts, because a start uses them"
            }
            Self::SupersededCopy => {
                "run `quorate salvage DIRECTORY` on its machine, which publishes those messages, and then delete the directory"
            }
            Self::IssuerUnavailable => {
                "repair the provider or the issuer's settings soon: until then, no new key logs in, and no stored key is withdrawn"
            }
            Self::ConnectionPanic => "report the bug, with the lines of its log that have `bug:`",
            Self::HistoryTrimmed => "add disk space, or lower keep_bytes or disk-free-min",
            Self::TooFewVoters => "start empty nodes, and run `quorate cluster add` for each",
            Self::SecretPending => {
                "run every member and standby with this release and the same cluster secret, and without machine-version-max"
            }
            Self::ForeignCaller => {
                "if this node has lost its disk, consume its messages, and add it empty to that cluster, with its secret; otherwise stop the caller"
            }
            Self::LimitNear => {
                "remove unused ones, let clients declare temporary ones as auto-delete, or add memory if that is short"
            }
            Self::DroppedLogLines => {
                "check the program or the disk that takes its standard error, or log less"
            }
        }
    }
}

/// The findings for this node.
#[must_use]
pub fn node_findings(broker: &Broker) -> Vec<NodeFinding> {
    let found = [
        (
            NodeFindingKind::Stalled,
            broker
                .groups()
                .stalled_group()
                .map(|group| broker.groups().stall_in(group)),
        ),
        (NodeFindingKind::StuckDisk, stuck_disk(broker)),
        (NodeFindingKind::BrokenLink, broker.groups().broken_links()),
        (NodeFindingKind::RepeatedElections, repeated_elections(broker)),
        (NodeFindingKind::SlowDisk, slow_disk(broker)),
        (NodeFindingKind::ClockOffset, wrong_clock(broker)),
        (NodeFindingKind::CertificateExpiry, expiring_certificates(broker)),
        (NodeFindingKind::CertificateRefused, refused_certificates(broker)),
        (NodeFindingKind::DroppedLogLines, dropped_lines()),
        (NodeFindingKind::ConnectionPanic, recent_panics()),
        (NodeFindingKind::IssuerUnavailable, unavailable_issuers(broker)),
        (NodeFindingKind::HistoryTrimmed, trimmed_histories(broker)),
        (NodeFindingKind::LimitNear, near_limits(broker)),
        (NodeFindingKind::TooFewVoters, too_few_voters(broker)),
        (NodeFindingKind::SecretPending, pending_secret(broker)),
        (NodeFindingKind::ForeignCaller, foreign_caller(broker)),
        (
            NodeFindingKind::SupersededCopy,
            broker.groups().superseded_copies(),
        ),
    ];
    let findings = found.into_iter().filter_map(|(kind, problem)| {
        Some(NodeFinding {
            kind,
            problem: problem?,
        })
    });
    findings.collect()
}

fn unavailable_issuers(broker: &Broker) -> Option<String> {
    let failures = broker.groups().access().fetches.failures.lock();
    let each = Vec::from_iter(
        failures
            .iter()
            .map(|(name, why)| format!("issuer {name} ({why})")),
    );
    (!each.is_empty()).then(|| format!("cannot fetch the keys of {}", each.join(" and ")))
}

fn pending_secret(broker: &Broker) -> Option<String> {
    let secrets = &broker.groups().access().secrets;
    let transition = secrets.transition();
    match secrets.all().len() {
        1.. if transition.is_running() && secrets.guard_peer_port() => {
            let hold = transition.hold().map_or_default(|hold| format!(", and {hold}"));
            Some(format!(
                "accepts plain text on its peer port until the upgrade ends{hold}"
            ))
        }
        2.. => Some("accepts a former cluster secret until every member has the new one".to_owned()),
        _ => None,
    }
}

fn foreign_caller(broker: &Broker) -> Option<String> {
    let caller = broker.groups().access().secrets.refused_member()?;
    Some(format!(
        "is called from {caller} by a member of a cluster with another secret, and may be an accidental second cluster"
    ))
}

fn trimmed_histories(broker: &Broker) -> Option<String> {
    let has_history = |state: &StateMachine| state.probes(None).any(|queue| queue.settings().keeps_history());
    let is_short = *broker.root().is_disk_short.borrow() && !broker.groups().is_standby();
    (is_short && broker.groups().look_at_root(has_history)).then(|| {
        "has less than twice disk-free-min to spare, and removes the acked messages that queues keep if that gives it enough space"
            .to_owned()
    })
}

/// Only the leader reports the limits of the cluster.
fn near_limits(broker: &Broker) -> Option<String> {
    let mut counts = Vec::from(broker.services().readers.limited_counts());
    for (free, max) in &*broker.sockets().connection_limits.lock() {
        counts.push(("connections", max - free.available_permits(), *max));
    }
    if broker.root().is_leading() {
        counts.extend(broker.groups().look_at_root(StateMachine::limited_counts));
    }
    let fixed = counts.into_iter().map(|count| (count, ""));
    let in_shortage = broker.groups().growth().limited_counts();
    let all = fixed.chain(in_shortage.map(|count| (count, ", while memory is short")));
    let near = all.filter(|((_, count, max), _)| count * 10 >= max * 9);
    let each = Vec::from_iter(
        near.map(|((things, count, max), when)| format!("{count} of at most {max} {things}{when}")),
    );
    (!each.is_empty()).then(|| format!("counts {}", each.join("; ")))
}

/// A node that was set up to run alone has one replica of everything by design.
fn too_few_voters(broker: &Broker) -> Option<String> {
    let (voters, of_root) = (
        broker.groups().active_nodes().len(),
        broker.services().voters_wanted,
    );
    let of_shards = broker
        .groups()
        .look_at_placements(|all| all.shards.values().map(ShardRecord::replica_count).max());
    let wanted = of_root.max(of_shards.filter(|_| voters > 1).unwrap_or(0));
    (broker.root().is_leading() && voters < wanted).then(|| {
        format!(
            "leads a cluster with {}, whose queues should have {wanted} replicas",
            count(voters as u64, "voter")
        )
    })
}

fn stuck_disk(broker: &Broker) -> Option<String> {
    let is_measurement_stuck = broker.services().levels.lock().is_disk_stuck;
    let of_measurement = || "has a stuck disk: the measurement of its free space does not end".to_owned();
    broker
        .groups()
        .stuck_disk()
        .or_else(|| is_measurement_stuck.then(of_measurement))
}

fn repeated_elections(broker: &Broker) -> Option<String> {
    let counts = broker
        .groups()
        .group_members()
        .map(|it| (it.health().elections, it.shard()));
    let (count, shard) = counts.max_by_key(|(count, _)| *count)?;
    let group = match shard {
        ShardId::ROOT => String::new(),
        shard => format!(" in shard {shard}"),
    };
    let minutes = ELECTIONS_WINDOW.as_secs() / 60;
    (count >= ELECTIONS_REPEATED)
        .then(|| format!("has seen {count} elections{group} within {minutes} minutes"))
}

fn slow_disk(broker: &Broker) -> Option<String> {
    let flush = broker
        .groups()
        .group_members()
        .filter_map(|it| it.recent_flush())
        .max()?;
    let ms = u64::try_from(flush.as_millis()).unwrap_or(u64::MAX);
    (flush >= SLOW_FLUSH).then(|| format!("has a slow disk: a flush takes {}", span(Millis(ms))))
}

fn wrong_clock(broker: &Broker) -> Option<String> {
    let ahead_ms = clock_offset_ms(broker)?;
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let off = Millis(ahead_ms.unsigned_abs());
    (off > CLOCK_TOLERANCE).then(|| format!("has a clock that is {} {direction} the other nodes'", span(off)))
}

fn expiring_certificates(broker: &Broker) -> Option<String> {
    let expiries = broker.sockets().certificate_expiries().into_iter();
    let soon = expiries.filter(|expiry| expiry.seconds_left() < EXPIRY_NOTICE_SECONDS);
    let soon = Vec::from_iter(soon.map(|expiry| {
        let verb = if expiry.seconds_left() < 0 {
            "expired"
        } else {
            "expires"
        };
        format!(
            "a certificate from {} that {verb} at {}",
            expiry.file.display(),
            expiry.at
        )
    }));
    (!soon.is_empty()).then(|| format!("uses {}", soon.join(", and ")))
}

fn refused_certificates(broker: &Broker) -> Option<String> {
    let refusals = broker.sockets().tls.get()?.refusals();
    (!refusals.is_empty()).then(|| format!("keeps its previous certificates: {}", refusals.join("; ")))
}

fn dropped_lines() -> Option<String> {
    let (lines, since_last) = dropped_log_lines();
    (since_last? < DROPPED_LINES_NOTICE)
        .then(|| format!("has dropped {} since its start", count(lines, "log line")))
}

fn recent_panics() -> Option<String> {
    let (_, place) = panics::last().filter(|(since, _)| *since < PANIC_NOTICE)?;
    let total = count(panics::count(), "panic");
    Some(format!(
        "has closed connections for {total} since its start, the last at {place}"
    ))
}

/// By how much this node's wall clock is ahead of the median of the voters'. None if no majority answers.
pub(crate) fn clock_offset_ms(broker: &Broker) -> Option<i64> {
    let consensus = &broker.root().consensus;
    let median = consensus.quorum_clock()?.time.now(consensus.clock());
    consensus.clock().wall_ms().checked_signed_diff(median.0)
}
