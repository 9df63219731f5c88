//! All limits of the state machine.
//!
//! Every node must use the same values. Changing one changes the state machine and needs a new machine version.

use crate::ids::Millis;

/// Shortest lease.
pub const LEASE_MIN: Millis = Millis(100);
/// Longest lease: 12 hours.
pub const LEASE_MAX: Millis = Millis(12 * 60 * 60 * 1_000);
/// Longest delay, TTL or backoff: ten years.
pub const SPAN_MAX: Millis = Millis(3_653 * 24 * 60 * 60 * 1_000);
/// The duration of a lease that lasts until its session ends. It has a deadline like any other, which is never reached.
pub const SESSION_LEASE: Millis = SPAN_MAX;
/// Longest time that a lease request may wait for a message.
pub const WAIT_MAX: Millis = Millis(60_000);

/// Most failed leases that a queue's settings can ask for.
pub const DELIVERIES_MAX: u32 = 1_000;
/// Highest priority that a queue distinguishes by default, and the highest of a message under `OldRule::PriorityUpToNine`.
pub const PRIORITY_MAX: u8 = 9;
/// Most messages of one group that are leased at one time.
pub const GROUP_CONCURRENCY_MAX: u32 = 1_000;
/// Highest weight of a group.
pub const GROUP_WEIGHT_MAX: u32 = 1_000;
/// Most groups of a queue that have a weight of their own.
pub const GROUP_WEIGHTS_MAX: usize = 1_000;
/// Highest count of a rate, and highest burst.
pub const RATE_COUNT_MAX: u32 = 1_000_000;
/// Longest period of a rate: 366 days.
pub const RATE_PERIOD_MAX: Millis = Millis(366 * 24 * 60 * 60 * 1_000);
/// The default burst is the tokens of this span, so that an entry that is a few milliseconds late loses few or none.
pub const DEFAULT_BURST_SPAN: Millis = Millis(100);
/// A full bucket is dropped at the next multiple of this in cluster time.
pub const BUCKET_SWEEP: Millis = Millis(1_000);
/// A queue refuses publishes while this many of its groups have no messages and a bucket that is not full.
pub const IDLE_GROUPS_MAX: u64 = 1_000_000;
/// Most bytes of the name of a group, or of a dedup id.
pub const LABEL_BYTES_MAX: usize = 255;
/// Most bytes that a node appends to a dedup id as [marks](crate::command::DedupMarks).
pub const DEDUP_MARKS_BYTES_MAX: usize = 160;
/// Most messages that one message replaces at once. Later entries replace the rest of a backlog with its key.
pub const REPLACED_AT_ONCE_MAX: usize = 16;
/// Most routing steps to find out whether a message reaches a replacing queue after its delays. A short chain of TTL queues fits.
pub const LOOK_AHEAD_STEPS_MAX: usize = 1_024;
/// The first backoff of a new queue. With its jitter, the four waits between five attempts take 67 to 90 s.
pub const BACKOFF_INITIAL_DEFAULT: Millis = Millis(6_000);
/// Most messages in one publish.
pub const PUBLISH_MESSAGES_MAX: usize = 4_096;
/// Most bytes of one content: a body of 16 MiB, headers of 64 KiB, and 4 KiB
/// for how the two are framed.
pub const CONTENT_BYTES_MAX: u32 = 16 * 1024 * 1024 + 64 * 1024 + 4 * 1024;
/// Most bytes of the headers of one message as text, and the bytes that a content may have
/// beyond [`CONTENT_BYTES_MAX`]. It holds a 128 KiB frame of AMQP properties together with their text.
pub const LARGE_HEADER_BYTES_MAX: u32 = 640 * 1024;
/// Highest configurable number of ids in a deduplication window.
pub const DEDUP_COUNT_MAX: u32 = 1_000_000;
/// A fully expired deduplication window is cleared at the next multiple of this in cluster time.
pub const DEDUP_SWEEP: Millis = Millis(10_000);
/// Expired dedup ids removed per deadline, so an entry removes at most [`DUE_PER_ENTRY_MAX`] times as many.
pub const DEDUP_FORGOTTEN_AT_ONCE: usize = 4;
/// Most messages in one lease command.
pub const LEASE_COUNT_MAX: u32 = 1_000;
/// Most bytes of the response to one lease command, unless it has a single message: 4 MiB, the default limit of gRPC
/// libraries.
pub const LEASE_ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Most messages that one command operates on.
pub const OPERATE_MESSAGES_MAX: usize = 4_096;
/// Most settlements in one command.
pub const SETTLEMENTS_MAX: usize = 4_096;
/// Most messages in one transaction.
pub const TRANSACTION_MESSAGES_MAX: usize = 65_536;
/// Most settlements in one transaction.
pub const TRANSACTION_SETTLEMENTS_MAX: usize = 262_144;
/// Most copies that one transaction makes. Below this, it may make [`ROUTES_PER_PUBLISH_MAX`] for each
/// [`PUBLISH_MESSAGES_MAX`] of its messages.
pub const TRANSACTION_ROUTES_MAX: usize = 262_144;
/// Most bytes of the reason of a nack or a dead-lettering.
pub const REASON_BYTES_MAX: usize = 1_024;
/// The attempts of a message in a new quorum queue of an AMQP client: the first, and RabbitMQ's default limit of 20 redeliveries.
pub const QUORUM_DELIVERIES_DEFAULT: u32 = 21;
/// With `strict_priorities`, higher priorities count as this one.
pub const STRICT_PRIORITY_MAX: u8 = 31;
/// With `strict_priorities`, the priority of a message without one.
pub const STRICT_PRIORITY_DEFAULT: u8 = 4;
/// A message that was returned as often as its queue allows attempts waits this long after each further return, while others are ready.
pub const RETURN_YIELD: Millis = Millis(1_000);
/// That wait doubles with each further timeout, up to about an hour.
pub const YIELD_DOUBLINGS_MAX: u32 = 12;
/// Most deferred messages that one claim makes ready.
pub const CLAIMED_MAX: usize = 256;
/// The annotations of a message may grow to this many bytes also during an alarm, or at a byte quota.
pub const ANNOTATIONS_BYTES_MIN: usize = 512;
/// The same for their number, because each takes far more memory than its few bytes.
pub const ANNOTATIONS_MIN: usize = 4;
/// Most annotations of one message.
pub const ANNOTATIONS_MAX: usize = 64;
/// Most bytes of the annotations of one message, keys and values together: 16 KiB. Every node keeps them in memory.
pub const ANNOTATIONS_BYTES_MAX: usize = 16 * 1024;
/// Highest credit of a consumer.
pub const CREDIT_MAX: u32 = 65_535;
/// The highest credit of a subscriber and of a change of credit. It stands for AMQP's "no prefetch".
pub const UNLIMITED_CREDIT: u32 = 1_000_000;
/// Most bytes of a consumer's name.
pub const CONSUMER_NAME_BYTES_MAX: usize = 255;

/// Most queues.
pub const QUEUES_MAX: usize = 100_000;
/// Most exchanges.
pub const EXCHANGES_MAX: usize = 10_000;
/// Most bindings of all exchanges together.
pub const BINDINGS_MAX: usize = 100_000;
/// Most messages that one publish may bring into queues: each counts once for
/// each queue that gets it.
pub const ROUTES_PER_PUBLISH_MAX: usize = 65_536;
/// Most [steps](crate::work) of routing one message.
pub const ROUTE_STEPS_MAX: usize = 8_000_000;
/// Most bytes of a routing key or a topic pattern.
pub const ROUTING_KEY_BYTES_MAX: usize = 255;
/// Most headers that a binding may ask for.
pub const BINDING_HEADERS_MAX: usize = 64;
/// Most bytes of the headers of one message or one binding, names and values
/// together: 64 KiB.
pub const HEADER_BYTES_MAX: usize = 64 * 1024;
/// Most keys of a message beside its routing key.
pub const EXTRA_KEYS_MAX: usize = 64;
/// Most bytes of the arguments that a queue or a binding was declared with, names and values together.
pub const ARGUMENT_BYTES_MAX: usize = 4 * 1024;
/// Most vhosts.
pub const VHOSTS_MAX: usize = 1_000;
/// Most users.
pub const USERS_MAX: usize = 10_000;
/// Most identity providers.
pub const ISSUERS_MAX: usize = 16;
/// Most encoded bytes of an issuer's settings, and of its fetched keys.
pub const ISSUER_BYTES_MAX: usize = 64 << 10;
/// Most mappings of one issuer.
pub const MAPPINGS_MAX: usize = 1_000;
/// Most bytes of the name of a mapped claim, and of its value.
pub const CLAIM_BYTES_MAX: usize = 512;
/// Most API tokens of all users.
pub const API_TOKENS_MAX: usize = 5_000;
/// Most pairs of a user and a vhost that have permissions.
pub const PERMISSIONS_MAX: usize = 10_000;
/// Most bytes of one permission pattern.
pub const PATTERN_BYTES_MAX: usize = 1_024;
/// A pattern with look-around does not match a name on which it backtracks more often than this.
pub const PATTERN_BACKTRACKS_MAX: usize = 5_000;
/// Nor does it match a name that takes more steps than this, each of a few nanoseconds.
/// A vhost's policies of one kind share them for each name.
pub const PATTERN_STEPS_MAX: u64 = 100_000_000;
/// Most policies and operator policies of all vhosts. Some frameworks set one for each of their queues.
pub const POLICIES_MAX: usize = 10_000;
/// Most automaton states in the patterns of one vhost's policies: tens of MiB. A state is about
/// one character of a pattern with its repeats written out.
pub const POLICY_STATES_MAX: u64 = 500_000;
/// The work that one entry spends on applying changed policies, in matches of a short pattern.
pub const POLICY_WORK_PER_ENTRY: usize = 20_000;
/// Most schedules of all vhosts.
pub const SCHEDULES_MAX: usize = 100_000;
/// Most bytes of the content of a schedule: a body of 1 MiB, and 4 KiB for its properties.
pub const SCHEDULE_CONTENT_BYTES_MAX: usize = 1024 * 1024 + 4 * 1024;
/// Most bytes of the definitions of all schedules, which every node keeps in memory.
pub const ALL_SCHEDULES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The bytes that a schedule counts toward a quota in addition to its definition: about the rest of its memory.
pub const SCHEDULE_OVERHEAD_BYTES: usize = 1024;
/// Shortest interval of a schedule.
pub const SCHEDULE_INTERVAL_MIN: Millis = Millis(100);
/// Most global parameters.
pub const PARAMETERS_MAX: usize = 1_000;

/// The record of the cluster's [set-up](crate::access::SETUP_PARAMETER_PREFIX) may exceed that by this many, so that clients cannot crowd it out.
pub const SETUP_PARAMETERS_MAX: usize = 8;
/// Most bytes of a policy's definition, of a global parameter, of a user's tags, and of a vhost's description and tags.
pub const METADATA_BYTES_MAX: usize = 4 * 1024;
/// Most bytes of a password hash.
pub const PASSWORD_HASH_BYTES_MAX: usize = 255;
/// Most sessions.
pub const SESSIONS_MAX: usize = 100_000;
/// Most consumers in one session.
pub const CONSUMERS_PER_SESSION_MAX: usize = 4_096;
/// Most consumers on one queue.
pub const CONSUMERS_PER_QUEUE_MAX: usize = 10_000;
/// A queue with at most this many consumers always delivers one message per turn.
pub const FEW_CONSUMERS: usize = 16;
/// Most messages that a consumer takes in one turn.
pub const QUANTUM_MAX: u32 = 32;
/// A turn ends when it has taken `1 / BURST_PER_TURN` of the messages that its queue has delivered in this entry.
pub const BURST_PER_TURN: u32 = 4;
/// A consumer that acks all its messages in less than this may double its quantum. Holding a message for this long
/// resets the quantum to one.
pub const QUICK_ACK: Millis = Millis(100);
/// Most lease requests that wait at one time.
pub const WAITERS_MAX: usize = 100_000;
/// Most nodes that were ever seen.
pub const NODES_MAX: usize = 10_000;

/// Most clients whose outcomes are remembered. One more evicts the client that
/// was silent for the longest time.
pub const CLIENTS_MAX: usize = 100_000;
/// Most outcomes remembered for one client.
pub const OUTCOMES_PER_CLIENT_MAX: usize = 4_096;
/// A client that is silent for this long is forgotten, at the next
/// [`CLIENT_SWEEP`]: 10 minutes.
pub const CLIENT_TTL: Millis = Millis(10 * 60 * 1_000);

/// Silent clients are forgotten when cluster time is a multiple of this.
pub const CLIENT_SWEEP: Millis = Millis(10_000);

/// An orphaned session, whose connection or node is gone, ends after this unless it is attached again.
pub const SESSION_GRACE: Millis = Millis(10_000);
/// Most deadlines processed in one entry. The rest stay due, so [`next_deadline`](crate::StateMachine::next_deadline)
/// requests another entry. The same limit applies separately to the expired messages that assignment removes.
pub const DUE_PER_ENTRY_MAX: usize = 4_096;
/// Most messages that assignment delivers or drops in one entry. The rest follow in the next entries.
pub const ASSIGNED_PER_ENTRY_MAX: usize = 65_536;
/// Beyond that limit, each queue may still deliver this many, so that one deep queue does not hold up the others.
pub const ASSIGNED_PER_QUEUE_MIN: usize = 64;
/// Most leases of ended sessions that one entry returns. The rest follow in the next entries.
pub const RETURNED_PER_ENTRY_MAX: usize = 65_536;
/// Beyond that limit, each session still returns this many, so that a usual one always ends in one entry.
pub const RETURNED_PER_SESSION_MIN: usize = 1_024;
/// Most messages that a queue over its lowered limits evicts at a time, beyond the number that enter it.
pub const EXCESS_DROPPED_MAX: u64 = 16_384;
/// Most contents of purged messages and deleted queues that are dropped in one entry. While more remain,
/// [`next_deadline`](crate::StateMachine::next_deadline) requests another entry.
pub const PENDING_DELETES_PER_ENTRY_MAX: usize = 1_024;
/// The same under `OldRule::LargePendingDeletes`.
pub(crate) const PENDING_DELETES_PER_ENTRY_MAX_V3: usize = 16_384;
/// Most queues in one chain of evictions, where each evicted message is dead-lettered into the next full queue. The
/// message evicted from the last of them stays in that queue's dead set.
pub const DISPLACEMENTS_MAX: usize = 16;
/// Most queues that a message can leave as a dead letter. After that it stays in
/// the dead set of the one it is in.
pub const DEATHS_MAX: usize = 64;
/// Dead letters that wait for their target are tried again after this: 1 second.
pub const BACKLOG_RETRY: Millis = Millis(1_000);
/// Most dead letters that one round of a queue's backlog retry skips: unroutable or oversized ones, and the first for each full
/// target. The next round continues after them. Within this range, the limit is what passes the backlog in [`BACKLOG_ROUNDS`].
pub const PASSED_OVER_MAX: std::ops::RangeInclusive<usize> = 64..=2_048;
/// See [`PASSED_OVER_MAX`].
pub const BACKLOG_ROUNDS: usize = 16;
/// In the backlog queue of a deleted queue, a dead letter waits for a missing target or binding until this long after its death: 1 day.
pub const ROUTE_WAIT: Millis = Millis(24 * 3_600_000);
/// A new backlog queue does not wait in that way if its vhost has this many backlog queues.
pub const ROUTE_WAITERS_MAX: u64 = 64;
/// Under a quota of queues, that number is at most the quota divided by this.
pub const ROUTE_WAITERS_QUOTA_DIVISOR: u64 = 10;
/// The longest pause of a consumer whose expired leases keep causing dead letters: 1 hour.
pub const TIMEOUT_PAUSE_MAX: Millis = Millis(3_600_000);
/// The shortest and the longest pause of a subscriber whose lease has expired. Between them, the pause lasts for one lease.
pub const SUBSCRIBER_PAUSE: (Millis, Millis) = (Millis(1_000), Millis(10_000));
/// Most expired leases of a consumer whose late settlement is recognized as the consumer's.
pub const EXPIRED_GRANTS_MAX: usize = 64;
/// Once dead-letter exchanges have fanned out this many copies in one entry, further dead letters wait as backlog.
/// The work of routing counts as copies too.
pub const COPIES_PER_ENTRY: usize = 65_536;
/// Of the bytes that consumers free above a quota or during an alarm, copies of dead letters may take this many at a time.
pub const CEILING_SLACK_BYTES: u64 = 4 * 1024 * 1024;
/// Most bytes of headers that a message keeps in memory for its dead-letter exchange, each header counted with
/// [`KEPT_HEADER_OVERHEAD`] more. Only under `OldRule::RoutingInfoInRecords`.
pub const KEPT_HEADER_BYTES_MAX: usize = 2 * 1024;
/// Most bytes of keys and headers that a message keeps in memory for its dead-letter exchange, each counted with
/// [`KEPT_HEADER_OVERHEAD`] more.
pub const KEPT_FIELDS_BYTES_MAX: usize = 1024;
/// Most different sets of those that a queue keeps. It keeps as many again without headers, and as many again for
/// waiting dead letters that the leader has read.
pub const DISTINCT_FIELDS_MAX: usize = 1024;
/// Most dead letters of one queue whose contents the leader reads for one command.
pub const LETTERS_PER_READ: usize = 1024;
/// It adds none to those once their contents have this many bytes.
pub const LETTER_BYTES_PER_READ: u64 = 1024 * 1024;
/// Approximate bytes of memory that a header takes in addition to its name and value.
pub const KEPT_HEADER_OVERHEAD: usize = 48;
/// A kept header value longer than this many bytes is replaced by its digest.
pub const KEPT_VALUE_BYTES_MAX: usize = 64;
/// A message whose consumer's connection breaks is isolated once it has failed this often, or has one attempt left.
pub const FAILURES_BEFORE_ISOLATION: u32 = 2;
/// How long a suspect waits for an idle consumer, and how long a consumer gets nothing beside a suspect. Most crashes
/// come sooner, and a worker that holds messages for hours is not held up for longer.
pub const ISOLATION: Millis = Millis(3_000);
/// The longest time for which one subset of bisected suspects keeps the others from its consumer. A message that takes
/// longer to crash its consumer is found only if it is the oldest that the consumer holds.
pub const SUBSET_HOLD_MAX: Millis = Millis(60_000);
/// In a queue with two priorities, this priority and higher ones are high.
pub const HIGH_PRIORITY_MIN: u8 = 5;
/// In such a queue, one delivery in this many goes to the oldest message, whatever its priority.
pub const OLDEST_EVERY: u64 = 3;
/// How many starts of leaderships the state remembers.
pub const LEADERSHIPS_KEPT: usize = 64;
/// Most requests in one entry.
pub const REQUESTS_PER_ENTRY_MAX: usize = 1 << 16;

/// Most partitions of a placement.
pub const PARTITIONS_MAX: usize = 64;

/// Most replicas of shards that new placements may put on one node. Each has a log, threads and connections of its own.
pub const REPLICAS_PER_NODE_MAX: usize = 16;

/// Most leases that one move takes along. The root records each, in one entry.
pub const MOVED_LEASES_MAX: usize = 250_000;

/// How long the target of a move keeps the state of consumers that have not subscribed there, and waits for the single
/// active one.
pub const MOVED_CONSUMERS_WAIT: Millis = Millis(3_000);

/// Most TTLs that one entry extends by the pause of a move.
pub const TTLS_EXTENDED_PER_ENTRY_MAX: usize = 4_096;

/// Most messages that one entry reads to find those.
pub const TTLS_VISITED_PER_ENTRY_MAX: usize = 65_536;

/// Most changes of a shard's definitions in one entry.
pub const DEFINITIONS_PER_ENTRY_MAX: usize = 256;

/// Most evicted clients whose last request is remembered where unknown clients are accepted.
pub const EVICTED_CLIENTS_MAX: usize = 16 * 1024;

/// Most bytes of the messages in a [block](crate::stream). A read fetches whole blocks, and retention removes them.
pub const BLOCK_BYTES_MAX: usize = 256 * 1024;
/// Most messages in a block, which bounds the loose messages of a stream and the work of the entry that packs them.
pub const BLOCK_MESSAGES_MAX: usize = 2_048;
/// Fewest messages in a block. Larger messages take about one hundredth of their size in memory, and are written only once.
pub const BLOCK_MESSAGES_MIN: usize = 32;
/// Most chunks that retention removes in one entry.
pub const CHUNKS_REMOVED_PER_ENTRY_MAX: usize = 16_384;
/// Chunks expire at multiples of this, so that an idle stream needs few entries.
pub const RETENTION_SWEEP: Millis = Millis(1_000);
/// A stream keeps a message beyond its `max_bytes` for this long, so that a waiting reader gets it.
pub const RETENTION_GRACE: Millis = Millis(1_000);
/// The most bytes that a stream keeps for that reason. It is about the largest publish.
pub const RETENTION_GRACE_BYTES: u64 = 16 * 1024 * 1024;

/// Most stored offsets of one stream. A listing has them all.
pub const NAMED_READERS_PER_STREAM_MAX: usize = 1_000;
/// Most stored offsets of all streams. Each has two series in the metrics, and a session while its reader is active.
/// A vhost may have as many as are still free, so one gets at most half of them.
pub const NAMED_READERS_MAX: usize = 20_000;
/// The same under `OldRule::ReaderNamesUnshared`.
pub const NAMED_READERS_MAX_V6: usize = 10_000;
