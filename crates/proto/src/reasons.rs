//! The table of reasons, from which the node and the client generate their types.

/// Passes the table to a macro. A row has the variant, the protocol's name, the node's class and, optionally, the command
/// line's advice. A new reason goes last, so that the others keep their discriminants.
#[doc(hidden)]
#[macro_export]
macro_rules! with_reasons { ($declare:ident) => { $declare! {
    /// A field is malformed or out of bounds; `context` names it.
    InvalidArgument "INVALID_ARGUMENT" Invalid;
    /// There is no queue of that name.
    QueueNotFound "QUEUE_NOT_FOUND" NotFound
        "Create it with `quorate queue declare {queue}`, or list the queues with `quorate queue list`.";
    /// The queue exists with other settings; `context` lists the differing ones.
    QueueConflict "QUEUE_CONFLICT" Exists
        "Compare with `quorate queue show {queue}`; change it with `quorate queue update {queue}`.";
    /// The queue has messages, and the call required it to be empty.
    QueueNotEmpty "QUEUE_NOT_EMPTY" Conflict
        "Empty it with `quorate queue purge {queue}` and its kept messages with `quorate queue trim {queue} --all`, or delete it without --if-empty.";
    /// The queue has consumers, and the call required it to be unused.
    QueueInUse "QUEUE_IN_USE" Conflict
        "Stop its consumers, or delete it without --if-unused.";
    /// The queue is at a limit, and its overflow policy is to reject.
    QueueFull "QUEUE_FULL" Exhausted
        "Consume from it, or raise its limits with `quorate queue update {queue} --max-length N`.";
    /// A body is larger than 16 MiB.
    MessageTooLarge "MESSAGE_TOO_LARGE" Invalid;
    /// Header names and values are together larger than 64 KiB.
    HeadersTooLarge "HEADERS_TOO_LARGE" Invalid;
    /// The token does not identify the message's current lease: the lease expired or was settled, or the
    /// message is gone.
    StaleLease "STALE_LEASE" Conflict
        "The lease has ended; another consumer may hold the message. Lease it again to settle it.";
    /// The request id is too old: the broker has discarded its outcome.
    RequestForgotten "REQUEST_FORGOTTEN" Conflict;
    /// The session has ended, or was taken over by another stream.
    SessionLost "SESSION_LOST" Conflict;
    /// A limit of the cluster is reached.
    LimitExceeded "LIMIT_EXCEEDED" Exhausted;
    /// The consumer's queue was deleted.
    ConsumerCancelled "CONSUMER_CANCELLED" NotFound;
    /// There is no exchange of that name.
    ExchangeNotFound "EXCHANGE_NOT_FOUND" NotFound
        "Create it with `quorate exchange declare {exchange} --kind direct`, or list the exchanges with \
         `quorate exchange list`.";
    /// The exchange exists with another kind or other settings; `context` lists
    /// the differing ones.
    ExchangeConflict "EXCHANGE_CONFLICT" Exists
        "Compare with `quorate exchange show {exchange}`; change settings with `quorate exchange update \
         {exchange}`. The kind cannot be changed.";
    /// The exchange is the source or destination of a binding, and the call required it to be unused.
    ExchangeInUse "EXCHANGE_IN_USE" Conflict
        "See its bindings with `quorate exchange show {exchange}` and remove them with `quorate unbind`, or \
         delete it without --if-unused.";
    /// A message has no route, and the publish does not allow that.
    Unroutable "UNROUTABLE" Conflict
        "See its bindings with `quorate exchange show {exchange}`, bind a queue with `quorate bind \
         {exchange} QUEUE`, or drop the message with --allow-unroutable.";
    /// The queue holds no such message.
    MessageNotFound "MESSAGE_NOT_FOUND" NotFound
        "`quorate browse {queue}` lists the messages of the queue, and `quorate trace` shows the history of \
         one.";
    /// The operation is not allowed in the message's current state; `context` names the state.
    WrongState "WRONG_STATE" Conflict
        "`quorate browse {queue}` shows its state. Only the lease holder can settle a leased message.";
    /// The queue has a single active consumer, and cannot be leased from.
    SingleActiveConsumer "SINGLE_ACTIVE_CONSUMER" Conflict
        "Use `quorate consume {queue}`, or turn the setting off with `quorate queue update {queue} \
         --single-active-consumer=false`.";
    /// One part of the transaction was refused, so none of it was applied; see
    /// [`Refusal::refused_part`](crate::Refusal::refused_part).
    TransactionRefused "TRANSACTION_REFUSED" Conflict
        "No part of the transaction was applied. Correct or remove the refused part.";
    /// The node is not the leader.
    NotLeader "NOT_LEADER" Unavailable;
    /// The cluster has no leader at the moment.
    NoLeader "NO_LEADER" Unavailable;
    /// The node is overloaded and rejects new work.
    Overloaded "OVERLOADED" Exhausted;
    /// The node is shutting down.
    ShuttingDown "SHUTTING_DOWN" Unavailable;
    /// The node belongs to another cluster.
    WrongCluster "WRONG_CLUSTER" Invalid;
    /// The broker does not know whether the call was applied.
    UnknownOutcome "UNKNOWN_OUTCOME" Unknown;
    /// The node had an internal error; see its log.
    Internal "INTERNAL" Internal;
    /// An unrecognized reason, from an older or newer broker or from an intermediary such as a proxy.
    Other "OTHER" Internal;
    /// The call needs a newer machine version than the cluster has, or a setting that the leader does not
    /// know: some node runs an older release.
    UpgradePending "UPGRADE_PENDING" Unavailable;
    /// A node is low on disk space or memory. Publishes are refused until consumers have freed enough.
    ResourcesLow "RESOURCES_LOW" Exhausted
        "`quorate queue list` shows where the messages are.";
    /// There is no vhost of that name.
    VhostNotFound "VHOST_NOT_FOUND" NotFound
        "`quorate vhost list` lists the vhosts, and `quorate vhost add` creates one.";
    /// There is no user of that name.
    UserNotFound "USER_NOT_FOUND" NotFound
        "`quorate user list` lists the users.";
    /// A user of that name exists.
    UserExists "USER_EXISTS" Exists
        "Change the password with `quorate user set-password {user}`.";
    /// The queue is exclusive to an AMQP connection.
    QueueLocked "QUEUE_LOCKED" Conflict;
    /// The queue has an exclusive consumer.
    ExclusiveConsumer "EXCLUSIVE_CONSUMER" Conflict;
    /// The credentials are missing, wrong, expired or revoked.
    LoginRefused "LOGIN_REFUSED" Unauthenticated
        "Log in with --user and QUORATE_PASSWORD, with --api-token or --token-file, or with --tls-cert.";
    /// The user lacks a permission or a role.
    AccessRefused "ACCESS_REFUSED" Denied
        "An administrator grants a missing right with `quorate permission set` or `quorate user set-role`. \
         For the token of an identity provider, `quorate issuer explain` shows its rights.";
    /// The change would leave authentication enabled with no administrator.
    AdminRequired "ADMIN_REQUIRED" Conflict
        "`quorate user add NAME --role admin` adds one.";
    /// There is no schedule of that name.
    ScheduleNotFound "SCHEDULE_NOT_FOUND" NotFound
        "`quorate cron list` lists the schedules.";
    /// A different schedule has that name.
    ScheduleConflict "SCHEDULE_CONFLICT" Exists
        "Compare with `quorate cron show {schedule}`; to replace it, repeat the command with --replace.";
    /// The request needs two placements, or two partitions of one, to act as one.
    CrossPlacement "CROSS_PLACEMENT" Conflict
        "`quorate queue show` and `quorate exchange show` name the placement, and `quorate placement list` its \
         partitions.";
    /// There is no placement of that name.
    PlacementNotFound "PLACEMENT_NOT_FOUND" NotFound
        "Create it with `quorate placement create {placement}`, or list the placements with `quorate \
         placement list`.";
    /// The placement has another number of partitions, is still in use, or is not ready.
    PlacementConflict "PLACEMENT_CONFLICT" Conflict
        "`quorate placement show {placement}` shows its shards and what uses it.";
    /// The call does not apply to a queue of this type: a stream has no leases, and another queue has no offsets.
    WrongQueueType "WRONG_QUEUE_TYPE" Conflict
        "`quorate queue show {queue}` shows its type and its history. `quorate read` reads a stream.";
    /// The stream stores no offset under that name.
    ReaderNotFound "READER_NOT_FOUND" NotFound
        "`quorate reader list {queue}` lists the stored offsets.";
    /// A reader of that name is active.
    ReaderActive "READER_ACTIVE" Conflict
        "`quorate queue show {queue}` shows its node. `quorate reader reset` changes the offset of an active reader.";
    /// Another reader has taken the name, or its offset was reset or deleted.
    StaleReader "STALE_READER" Conflict;
} } }
