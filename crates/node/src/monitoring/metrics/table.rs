//! The table of metrics.

use super::Metric;
use crate::monitoring::metrics::Kind::{Counter, Gauge, Histogram};

/// Names each metric, and lists all of them.
macro_rules! metrics {
    ($($id:ident = $kind:ident $name:literal: $help:literal;)*) => {
        $(pub(super) const $id: &Metric = &Metric { name: $name, kind: $kind, help: $help };)*

        /// Every metric there is, by name.
        pub const METRICS: &[&Metric] = &[$($id),*];
    };
}

metrics! {
    APPLIED_INDEX = Gauge "quorate_applied_index":
        "Index of the last entry applied here.";
    BINDINGS = Gauge "quorate_bindings":
        "Bindings of all exchanges.";
    CERTIFICATE_EXPIRY = Gauge "quorate_certificate_expiry_seconds":
        "When the first certificate that was loaded from a file expires, since the Unix epoch.";
    CLOCK_OFFSET = Gauge "quorate_clock_offset_seconds":
        "By how much this node's wall clock is ahead of the median of the voters'. Absent while no majority answers.";
    CLUSTER_TIME = Gauge "quorate_cluster_time_seconds":
        "Wall time of the last entry applied here, since the Unix epoch.";
    COMMITTED_INDEX = Gauge "quorate_committed_index":
        "Index of the last entry known to be committed.";
    CONNECTION_PANICS = Counter "quorate_connection_panics_total":
        "Panics that closed a client's connection, and that this process survived. Each is a bug.";
    CONNECTIONS = Gauge "quorate_connections":
        "Open connections on this node.";
    CONTENT_BYTES = Counter "quorate_content_bytes_total":
        "Bytes of message content in the log entries proposed by this node.";
    DISK_BYTES = Gauge "quorate_disk_bytes":
        "Bytes of this node's files.";
    DISK_FREE = Gauge "quorate_disk_free_bytes":
        "Free space on this node's disk, less the space that the next snapshot needs.";
    DISK_FREE_MIN = Gauge "quorate_disk_free_min_bytes":
        "The disk watermark: this node raises an alarm when less space is free.";
    DIVERGED = Gauge "quorate_diverged":
        "1 while this node's state differs from the cluster's; it serves no clients then.";
    DROPPED_LOG_LINES = Counter "quorate_dropped_log_lines_total":
        "Log lines that this process dropped, because its output did not take them.";
    ENTRIES = Counter "quorate_entries_total":
        "Log entries proposed by this node.";
    EXCHANGE_DUPLICATES = Counter "quorate_exchange_duplicates_total":
        "Messages that an exchange discarded as duplicates, by dedup id.";
    EXCHANGE_FINDING = Gauge "quorate_exchange_finding":
        "1 while an exchange needs attention, by kind of finding.";
    EXCHANGE_RECEIVED = Counter "quorate_exchange_received_total":
        "Messages that an exchange received.";
    EXCHANGE_UNROUTABLE = Counter "quorate_exchange_unroutable_total":
        "Messages that matched none of an exchange's bindings.";
    EXCHANGES = Gauge "quorate_exchanges":
        "Exchanges.";
    FOLLOWER_ACK_AGE = Gauge "quorate_follower_ack_age_seconds":
        "Time since a member last answered its leader.";
    FOLLOWER_BEHIND = Gauge "quorate_follower_behind_entries":
        "Entries missing from a member's log, according to the leader.";
    FOLLOWER_LAG = Gauge "quorate_follower_lag_entries":
        "Entries of the leader's log that a follower has not confirmed.";
    INFO = Gauge "quorate_info":
        "Always 1; its labels identify the node and its version.";
    JOURNAL_BYTES = Gauge "quorate_journal_bytes":
        "Bytes of the journal's chunks.";
    JOURNAL_CHUNKS = Gauge "quorate_journal_chunks":
        "Chunks of the journal.";
    JOURNAL_DAMAGED = Counter "quorate_journal_damaged_chunks_total":
        "Chunks of the journal that could not be read back.";
    JOURNAL_GAPS = Gauge "quorate_journal_gaps":
        "Gaps in the journal: ranges of the log for which this node has no events.";
    JOURNAL_LOST = Counter "quorate_journal_lost_chunks_total":
        "Chunks of the journal that could not be written.";
    JOURNAL_REACH = Gauge "quorate_journal_reach_seconds":
        "How far back the journal reaches, in cluster time.";
    LAST_LOG_INDEX = Gauge "quorate_last_log_index":
        "Index of the last entry in this node's log.";
    LEADER_CHANGES = Counter "quorate_leader_changes_total":
        "Leader changes seen by this node, including changes to no leader.";
    LEADING = Gauge "quorate_leading":
        "1 while this node leads.";
    LOG_BYTES = Gauge "quorate_log_bytes":
        "Live bytes of this node's log.";
    LOG_ENTRIES = Counter "quorate_log_entries_total":
        "Entries made durable in this node's log; divided by the flush count, the mean size of a group commit.";
    LOG_ENTRY_BYTES = Counter "quorate_log_entry_bytes_total":
        "Bytes of the entries made durable in this node's log.";
    LOG_FLUSH_MAX = Gauge "quorate_log_flush_max_seconds":
        "The slowest group commit of this process.";
    LOG_FLUSH = Histogram "quorate_log_flush_seconds":
        "Time of the group commits of this node's log, each with one fdatasync.";
    LOG_GROUP_MAX = Gauge "quorate_log_group_max_entries":
        "Entries in the largest group commit of this process.";
    LOG_UNFLUSHED = Gauge "quorate_log_unflushed_bytes":
        "Bytes of entries that wait for their flush.";
    MACHINE_VERSION = Gauge "quorate_machine_version":
        "Version of the state machine that is in force on this node.";
    MEMORY_MAX = Gauge "quorate_memory_max_bytes":
        "The memory watermark: this node raises an alarm when more memory is resident.";
    MESSAGES = Gauge "quorate_messages":
        "Messages of all queues by state.";
    MESSAGE_BYTES = Gauge "quorate_messages_bytes":
        "Bytes of the messages of all queues.";
    MOVE_PAUSED_SECONDS = Gauge "quorate_move_paused_seconds":
        "For how long the running move to another placement has paused its queues. 0 if none is running.";
    NODE_FINDING = Gauge "quorate_node_finding":
        "1 while this node needs attention, by kind of finding.";
    PROCESS_CPU = Counter "quorate_process_cpu_seconds_total":
        "Processor time of this process, in user and system mode.";
    PROCESS_RESIDENT = Gauge "quorate_process_resident_bytes":
        "Resident memory of this process.";
    PROCESS_RESIDENT_PEAK = Gauge "quorate_process_resident_peak_bytes":
        "The most resident memory that this process ever had.";
    PROCESS_WRITTEN = Counter "quorate_process_written_bytes_total":
        "Bytes that this process wrote to disks, in whole pages.";
    PUBSUB_DELIVERED = Counter "quorate_pubsub_delivered_total":
        "Pub/sub messages that this node sent to subscribers.";
    PUBSUB_DROPPED = Counter "quorate_pubsub_dropped_total":
        "Pub/sub messages that this node could not pass on, by reason.";
    PUBSUB_PUBLISHED = Counter "quorate_pubsub_published_total":
        "Pub/sub messages that clients published on this node.";
    PUBSUB_SLOW = Counter "quorate_pubsub_slow_subscribers_dropped_total":
        "Subscribers that this node disconnected because they read too slowly.";
    PUBSUB_SUBSCRIBERS = Gauge "quorate_pubsub_subscribers":
        "Connections on this node that have a subscription.";
    PUBSUB_SUBSCRIPTIONS = Gauge "quorate_pubsub_subscriptions":
        "Subscriptions to channels, patterns and prefixes on this node.";
    PURGED_INDEX = Gauge "quorate_purged_index":
        "Index of the last entry purged from this node's log.";
    QUEUE_BYTES = Gauge "quorate_queue_bytes":
        "Bytes of the messages in a queue.";
    QUEUE_CONSUMERS = Gauge "quorate_queue_consumers":
        "Consumers of a queue.";
    QUEUE_CONSUMERS_FREE = Gauge "quorate_queue_consumers_with_credit":
        "Consumers of a queue that could take a message now.";
    QUEUE_BACKLOG = Gauge "quorate_queue_dead_letter_backlog_messages":
        "Dead messages of a queue that wait for capacity in their dead-letter target.";
    QUEUE_DUPLICATES = Counter "quorate_queue_duplicates_total":
        "Messages that a queue discarded as duplicates, by dedup id.";
    QUEUE_ENTERED = Counter "quorate_queue_entered_total":
        "Messages that entered a queue while this process ran, by reason.";
    QUEUE_FINDING = Gauge "quorate_queue_finding":
        "1 while a queue needs attention, by kind of finding.";
    QUEUE_GROUPS = Gauge "quorate_queue_groups":
        "Groups of a queue that have messages.";
    QUEUE_LEFT = Counter "quorate_queue_left_total":
        "Messages that left a queue, by reason.";
    QUEUE_MAX_LEASED = Gauge "quorate_queue_max_leased_messages":
        "The most messages of a queue that may be leased.";
    QUEUE_MESSAGES = Gauge "quorate_queue_messages":
        "Messages in a queue by state.";
    NAMED_READER_ACTIVE = Gauge "quorate_queue_named_reader_active":
        "1 while a reader has the name of a stored offset.";
    NAMED_READER_LAG = Gauge "quorate_queue_named_reader_lag_messages":
        "Messages from the stored offset of a named reader on, also while it is away.";
    QUEUE_NEEDS_NO_CONSUMER = Gauge "quorate_queue_needs_no_consumer":
        "1 for a delay queue, and for a temporary queue without a consumer.";
    QUEUE_OLDEST_LEASED = Gauge "quorate_queue_oldest_leased_age_seconds":
        "Time since the message that has been leased longest became due.";
    QUEUE_OLDEST_READY = Gauge "quorate_queue_oldest_ready_age_seconds":
        "Time since the ready message that has waited longest became due.";
    QUEUE_PARTIAL_AGE = Gauge "quorate_queue_partial_age_seconds":
        "Only while a partition of a queue does not answer: the age of its counts.";
    QUEUE_PAUSED = Gauge "quorate_queue_paused":
        "1 while a queue is paused.";
    QUEUE_PUBLISHED = Counter "quorate_queue_published_total":
        "Messages that entered a queue since it was declared.";
    QUEUE_RATE_BURST = Gauge "quorate_queue_rate_burst_messages":
        "The deliveries that a rate limit allows at once.";
    QUEUE_RATE_LIMIT = Gauge "quorate_queue_rate_limit_per_second":
        "The rate limit of a queue, or of each of its groups, in deliveries per second.";
    QUEUE_READER_LAG = Gauge "quorate_queue_reader_lag_messages":
        "Messages that the slowest reader of a stream on this node has still to read.";
    QUEUE_READERS = Gauge "quorate_queue_readers":
        "Readers of a stream on this node.";
    QUEUE_REDELIVERED = Counter "quorate_queue_redelivered_total":
        "Redeliveries: leases of messages that were leased before.";
    QUEUE_RETURNED = Counter "quorate_queue_returned_total":
        "Leases that ended without an ack while this process ran, by reason.";
    QUEUE_STREAM_MESSAGES = Gauge "quorate_queue_stream_messages":
        "Messages that a stream keeps.";
    QUEUE_THROTTLED = Gauge "quorate_queue_throttled":
        "1 while a limit holds back ready messages of a queue.";
    QUEUE_TO_ACK = Histogram "quorate_queue_time_to_ack_seconds":
        "Time from the lease of a message to its ack, while this process ran.";
    QUEUE_TO_LEASE = Histogram "quorate_queue_time_to_lease_seconds":
        "Time from when a message became due to its first lease, while this process ran.";
    QUEUE_WAITING = Gauge "quorate_queue_waiting_leases":
        "Lease calls that wait for a message of a queue.";
    QUEUES = Gauge "quorate_queues":
        "Queues.";
    QUEUES_WITHOUT = Gauge "quorate_queues_without_series":
        "Queues that have no series of their own here, because there are too many.";
    QUORUM_ACK_AGE = Gauge "quorate_quorum_ack_age_seconds":
        "Time since a quorum last answered this leader.";
    REQUESTS = Counter "quorate_requests_total":
        "Requests in the log entries proposed by this node.";
    SCHEDULE_FINDING = Gauge "quorate_schedule_finding":
        "1 while a schedule needs attention, by kind of finding.";
    SCHEDULE_OCCURRENCES = Counter "quorate_schedule_occurrences_total":
        "Occurrences of a schedule since it was added, by result.";
    SCHEDULE_REFUSED = Gauge "quorate_schedule_refused":
        "1 while the last occurrence of an active schedule was refused.";
    SCHEDULES = Gauge "quorate_schedules":
        "Schedules by state.";
    SCHEDULES_OVERDUE = Gauge "quorate_schedules_overdue_seconds":
        "Time since the earliest occurrence that is still to be published became due.";
    SCHEDULES_WITHOUT = Gauge "quorate_schedules_without_series":
        "Schedules that have no counters of their own here, because there are too many.";
    SESSIONS = Gauge "quorate_sessions":
        "Sessions of the cluster.";
    SESSIONS_ATTACHED = Gauge "quorate_sessions_attached":
        "Sessions whose connection this node holds.";
    SHARD_APPLIED_INDEX = Gauge "quorate_shard_applied_index":
        "Last log entry that this node's replica of a shard has applied.";
    SHARD_DISK_BYTES = Gauge "quorate_shard_disk_bytes":
        "Bytes on disk of this node's replica of a shard.";
    SHARD_LEADING = Gauge "quorate_shard_leading":
        "1 while this node's replica leads its shard.";
    SHARD_MESSAGES = Gauge "quorate_shard_messages":
        "Messages of a shard in any state. Absent while it has no leader.";
    SHARD_MOVES_LEFT = Gauge "quorate_shard_moves_left":
        "Changes of replicas or leaders that are running or still to come.";
    SHARD_STATE = Gauge "quorate_shard_state":
        "1 for the state that a shard is in: ok, starting, moving, degraded or unavailable.";
    SNAPSHOT_AGE = Gauge "quorate_snapshot_age_seconds":
        "Age of the state in this node's snapshot, in cluster time.";
    SNAPSHOT_BYTES = Gauge "quorate_snapshot_bytes":
        "Bytes of the image of this node's snapshot.";
    SNAPSHOT_INDEX = Gauge "quorate_snapshot_index":
        "Index that this node's snapshot covers.";
    STANDBY_BEHIND_BYTES = Gauge "quorate_standby_behind_bytes":
        "Bytes that a standby lacks in all Raft groups. Absent while that is unknown.";
    STANDBY_BEHIND = Gauge "quorate_standby_behind_seconds":
        "Age of the oldest entry that a standby lacks in any Raft group. Absent while that is unknown.";
    STANDBY_UP = Gauge "quorate_standby_up":
        "1 while a standby answers the leader, which reports it.";
    STATE_HASH = Gauge "quorate_state_hash":
        "Low 52 bits of the state's hash: equal on all nodes with the same quorate_state_index.";
    STATE_INDEX = Gauge "quorate_state_index":
        "Log index at which quorate_state_hash was computed.";
    SYNCS = Counter "quorate_syncs_total":
        "Syncs of files by the storage engine.";
    TERM = Gauge "quorate_term":
        "Raft term.";
    UPTIME = Gauge "quorate_uptime_seconds":
        "Time since this process opened its data directory.";
    WAITING_LEASES = Gauge "quorate_waiting_leases":
        "Lease calls that wait for a message, of all queues.";
    WATERMARK_ALARM = Gauge "quorate_watermark_alarm":
        "1 while this node is short of disk space or memory, or no majority has enough; a leader then refuses publishes.";
}
