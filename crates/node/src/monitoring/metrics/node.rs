//! Metrics of consensus, storage and the node itself.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_raft::{Role, Status};

use super::{Families, table as metric};
use crate::broker::Broker;
use crate::monitoring::{clock_offset_ms, dropped_log_lines, node_findings};
use crate::net::Usage;
use crate::shard::stats::histogram::of_powers_of_two;

/// The smallest bound of the histogram of flushes: 2^6 microseconds.
const FLUSH_BUCKET_FIRST: usize = 6;

/// The bits of the state hash that a float holds exactly.
const HASH_MASK: u128 = (1 << 52) - 1;

pub(super) fn collect(broker: &Broker, families: &mut Families) {
    let status = broker.status();
    node(broker, &status, families);
    consensus(&status, families);
    standbys(broker, families);
    storage(&status, families);
    journal(broker, &status, families);
    watermarks(broker, families);
    pubsub(broker, families);
    let now = broker.cluster_time();
    if let Some(at) = status.snapshot_at {
        families.number(metric::SNAPSHOT_AGE, &[], seconds(now.since(at).0));
    }
}

fn node(broker: &Broker, status: &Status, families: &mut Families) {
    let id = status.node_id.0.to_string();
    let labels = [("node_id", id.as_str()), ("version", env!("CARGO_PKG_VERSION"))];
    families.number(metric::INFO, &labels, 1.0);
    families.number(metric::UPTIME, &[], status.uptime.as_secs_f64());
    let leading = broker.root().clock.now().is_some();
    families.count(metric::LEADING, &[], u64::from(leading));
    for finding in node_findings(broker) {
        families.count(metric::NODE_FINDING, &[("kind", finding.kind.name())], 1);
    }
    families.count(metric::DROPPED_LOG_LINES, &[], dropped_log_lines().0);
    families.count(metric::CONNECTION_PANICS, &[], crate::net::panics::count());
    for expiry in broker.sockets().certificate_expiries() {
        let labels = [("certificate", expiry.certificate.name())];
        families.number(metric::CERTIFICATE_EXPIRY, &labels, expiry.at.as_second() as f64);
    }
    if let Some(ms) = clock_offset_ms(broker) {
        families.number(metric::CLOCK_OFFSET, &[], ms as f64 / 1e3);
    }
    let applied = broker.wall_offset().to_wall(status.cluster_time);
    families.number(metric::CLUSTER_TIME, &[], seconds(applied.0));
    let counters = &broker.root().counters;
    families.count(metric::ENTRIES, &[], load(&counters.entries));
    families.count(metric::REQUESTS, &[], load(&counters.requests));
    families.count(metric::CONTENT_BYTES, &[], load(&counters.content_bytes));
    families.count(
        metric::CONNECTIONS,
        &[],
        broker.services().registry.count() as u64,
    );
    families.count(
        metric::SESSIONS_ATTACHED,
        &[],
        broker.root().dispatch().session_count() as u64,
    );
}

fn consensus(status: &Status, families: &mut Families) {
    families.count(metric::TERM, &[], status.term);
    families.count(metric::LEADER_CHANGES, &[], status.leader_changes);
    families.count(metric::LAST_LOG_INDEX, &[], status.last_log_index);
    families.count(metric::COMMITTED_INDEX, &[], status.committed_index);
    families.count(metric::APPLIED_INDEX, &[], status.applied_index);
    families.count(metric::PURGED_INDEX, &[], status.purged_index);
    families.count(metric::SNAPSHOT_INDEX, &[], status.snapshot_index);
    families.count(metric::STATE_INDEX, &[], status.state_index);
    families.number(metric::STATE_HASH, &[], (status.state_hash & HASH_MASK) as f64);
    families.count(metric::WATERMARK_ALARM, &[], u64::from(status.alarm.is_some()));
    families.count(metric::DIVERGED, &[], u64::from(status.diverged.is_some()));
    families.count(metric::MACHINE_VERSION, &[], status.machine_version.0.into());
    if let Some(age) = status.quorum_ack_age {
        families.number(metric::QUORUM_ACK_AGE, &[], age.as_secs_f64());
    }
    for member in status.members.iter().filter(|it| !it.standby) {
        let id = member.node_id.0.to_string();
        let labels = [("node_id", id.as_str())];
        if let Some(matched) = member.matched_index {
            let behind = status.last_log_index.saturating_sub(matched);
            families.count(metric::FOLLOWER_BEHIND, &labels, behind);
        }
        if status.role == Role::Leader && member.node_id != status.node_id {
            let lag = status
                .last_log_index
                .saturating_sub(member.matched_index.unwrap_or(0));
            families.count(
                metric::FOLLOWER_LAG,
                &[("node", &member.name), ("node_id", &id)],
                lag,
            );
        }
        if let Some(age) = member.ack_age {
            families.number(metric::FOLLOWER_ACK_AGE, &labels, age.as_secs_f64());
        }
    }
}

fn standbys(broker: &Broker, families: &mut Families) {
    for standby in broker.services().sites.standbys() {
        let id = standby.node.0.to_string();
        let labels = [("node", standby.name.as_str()), ("node_id", &id)];
        families.count(metric::STANDBY_UP, &labels, standby.is_up.into());
        if let Some(behind) = standby.behind {
            families.number(metric::STANDBY_BEHIND, &labels, behind.as_secs_f64());
        }
        if let Some(bytes) = standby.behind_bytes {
            families.count(metric::STANDBY_BEHIND_BYTES, &labels, bytes);
        }
    }
}

fn storage(status: &Status, families: &mut Families) {
    families.count(metric::LOG_BYTES, &[], status.log_bytes);
    // The root's parts are missing until they have been measured.
    if status.disk.iter().any(|part| part.name == "log") {
        families.count(metric::DISK_BYTES, &[], status.disk_bytes);
    }
    families.count(metric::SNAPSHOT_BYTES, &[], status.snapshot_bytes);
    let log = &status.log;
    let flushes = of_powers_of_two(
        &log.flush_histogram,
        FLUSH_BUCKET_FIRST,
        log.flush_total.as_secs_f64(),
    );
    families.histogram(metric::LOG_FLUSH, &[], flushes);
    families.number(metric::LOG_FLUSH_MAX, &[], log.flush_max.as_secs_f64());
    families.count(metric::LOG_ENTRIES, &[], log.entries);
    families.count(metric::LOG_ENTRY_BYTES, &[], log.bytes);
    families.count(metric::LOG_GROUP_MAX, &[], log.group_entries_max);
    families.count(metric::LOG_UNFLUSHED, &[], log.unflushed_bytes);
    families.count(metric::SYNCS, &[], log.syncs);
}

fn journal(broker: &Broker, status: &Status, families: &mut Families) {
    let stats = status.journal;
    families.count(metric::JOURNAL_BYTES, &[], stats.bytes);
    families.count(metric::JOURNAL_CHUNKS, &[], stats.chunks);
    families.count(metric::JOURNAL_GAPS, &[], stats.gaps);
    families.count(metric::JOURNAL_LOST, &[], stats.lost);
    families.count(metric::JOURNAL_DAMAGED, &[], stats.damaged);
    if let Some(begins) = broker.root().observers.journal.begins() {
        let reach = status.cluster_time.since(begins);
        families.number(metric::JOURNAL_REACH, &[], seconds(reach.0));
    }
}

fn watermarks(broker: &Broker, families: &mut Families) {
    let levels = *broker.services().levels.lock();
    if levels.is_disk_known {
        families.count(metric::DISK_FREE, &[], levels.disk_free_bytes);
        families.count(metric::DISK_FREE_MIN, &[], levels.disk_free_min_bytes);
    }
    families.count(metric::MEMORY_MAX, &[], levels.memory_max_bytes.unwrap_or(0));
}

fn pubsub(broker: &Broker, families: &mut Families) {
    let (stats, peers) = (&broker.services().subscriptions.stats, &broker.services().peers);
    families.count(metric::PUBSUB_PUBLISHED, &[], peers.published());
    families.count(metric::PUBSUB_DELIVERED, &[], load(&stats.delivered));
    families.count(metric::PUBSUB_SUBSCRIBERS, &[], load(&stats.subscribers));
    families.count(metric::PUBSUB_SUBSCRIPTIONS, &[], load(&stats.subscriptions));
    families.count(metric::PUBSUB_SLOW, &[], load(&stats.slow_subscribers));
    families.count(
        metric::PUBSUB_DROPPED,
        &[("reason", "backlog")],
        load(&stats.dropped),
    );
    families.count(metric::PUBSUB_DROPPED, &[("reason", "peer")], peers.dropped());
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

/// Converts milliseconds to seconds.
pub(super) fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}

pub(super) fn collect_process(families: &mut Families) {
    if let Ok(usage) = Usage::read() {
        families.number(metric::PROCESS_CPU, &[], usage.cpu.as_secs_f64());
        families.count(metric::PROCESS_WRITTEN, &[], usage.written_bytes);
        families.count(metric::PROCESS_RESIDENT, &[], usage.resident_bytes);
        families.count(metric::PROCESS_RESIDENT_PEAK, &[], usage.resident_peak_bytes);
    }
}
