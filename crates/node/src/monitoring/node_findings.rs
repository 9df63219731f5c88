//! The rules by which a node needs attention, although it serves. `cluster status`, the dashboard and the alerts all show
//! their results.

use std::time::Duration;

use quorate_core::ids::Millis;
use quorate_raft::CLOCK_TOLERANCE;

use crate::broker::Broker;
use crate::words::span;

/// A disk is slow if flushes take this long, which is then also the least time of a confirm.
const SLOW_FLUSH: Duration = Duration::from_millis(200);
/// An expiry is announced 30 days ahead, which leaves time for a renewal by hand.
const EXPIRY_NOTICE_SECONDS: i64 = 30 * 24 * 60 * 60;

/// Why a node needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFindingKind {
    /// Its flushes are slow.
    SlowDisk,
    /// Its wall clock differs from the quorum's.
    ClockOffset,
    /// A certificate in use expires soon, or has expired.
    CertificateExpiry,
    /// Its TLS files have changed, and cannot be used.
    CertificateRefused,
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
            Self::SlowDisk => "slow-disk",
            Self::ClockOffset => "clock-offset",
            Self::CertificateExpiry => "certificate-expiry",
            Self::CertificateRefused => "certificate-refused",
        }
    }

    /// What to do about it.
    #[must_use]
    pub fn repair(self) -> &'static str {
        match self {
            Self::SlowDisk => "check whether its volume is throttled or shared, or give it a faster one",
            Self::ClockOffset => "synchronise the clocks of the nodes, for example with NTP",
            Self::CertificateExpiry => "renew the certificate; the node loads the new files by itself",
            Self::CertificateRefused => {
                "correct the files before the node restarts, because a start uses them"
            }
        }
    }
}

/// The findings for this node.
#[must_use]
pub fn node_findings(broker: &Broker) -> Vec<NodeFinding> {
    let found = [
        (NodeFindingKind::SlowDisk, slow_disk(broker)),
        (NodeFindingKind::ClockOffset, wrong_clock(broker)),
        (NodeFindingKind::CertificateExpiry, expiring_certificates(broker)),
        (NodeFindingKind::CertificateRefused, refused_certificates(broker)),
    ];
    let findings = found.into_iter().filter_map(|(kind, problem)| {
        Some(NodeFinding {
            kind,
            problem: problem?,
        })
    });
    findings.collect()
}

fn slow_disk(broker: &Broker) -> Option<String> {
    let groups = broker.in_replicas().into_iter().chain([broker.clone()]);
    let flush = groups
        .filter_map(|group| group.consensus().recent_flush())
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

/// By how much this node's wall clock is ahead of the median of the voters'. None if no majority answers.
pub(crate) fn clock_offset_ms(broker: &Broker) -> Option<i64> {
    let consensus = &broker.root().consensus;
    let median = consensus.quorum_clock()?.time.now(consensus.clock());
    consensus.clock().wall_ms().checked_signed_diff(median.0)
}
