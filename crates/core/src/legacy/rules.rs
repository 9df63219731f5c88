//! The rules of apply that a later machine version has replaced.

use crate::version::MachineVersion;

/// The rules of one machine version. The default is the newest.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) version: MachineVersion,
}

impl Rules {
    /// Whether an old rule is in force. It compiles to one comparison with a constant.
    #[inline]
    pub(crate) fn has(self, rule: OldRule) -> bool {
        let is_in_force = self.version < rule.ended_by();
        cfg_select! {
            test => super::coverage::note(rule, is_in_force),
            _ => is_in_force,
        }
    }
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            version: MachineVersion::NEWEST,
        }
    }
}

macro_rules! old_rules {
    ($(ended by version $version:literal { $($(#[$doc:meta])+ $rule:ident,)+ })+) => {
        /// A behaviour of earlier machine versions, which their logs still need.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum OldRule {
            $($($(#[$doc])+ #[doc = concat!("Ended by version ", $version, ".")] $rule,)+)+
        }

        impl OldRule {
            /// The first version without it.
            #[inline]
            pub(super) const fn ended_by(self) -> MachineVersion {
                match self {
                    $($(Self::$rule)|+ => MachineVersion($version),)+
                }
            }

            #[cfg(test)]
            pub(super) const ALL: &[Self] = &[$($(Self::$rule,)+)+];
        }
    };
}

old_rules! {
    ended by version 2 {
        /// The state hash covers the texts of rejections, not their codes.
        RejectionTextsHashed,
        /// The response to a lease request has no limit in bytes.
        LeaseResponseUnlimited,
        /// A message keeps all its headers for its dead-letter exchange, and no value is shortened.
        AllHeadersKept,
        /// Routing does not count against the dead letters that one entry sends.
        LetterRoutingUncounted,
        /// A publish with a priority above 9 is refused.
        PriorityUpToNine,
    }

    ended by version 3 {
        /// Isolation needs no attempt limit, and has no bound in time.
        IsolationUnbounded,
        /// An interrupted consumer triggers `auto_delete`, and idle times run on through an outage.
        OutageDeletesQueues,
        /// A queue is idle while a lease call waits.
        IdleWhileLeaseWaits,
        /// A dead-letter exchange cannot route by the `x-first-death-*` and `x-last-death-*` headers.
        DeathHeadersIgnored,
        /// A history does not keep the exchange of a repeated death.
        RepeatedDeathLosesExchange,
        /// A message has at most `HEADER_BYTES_MAX` of headers, and they count toward the limit of its content.
        SmallHeaders,
        /// An unroutable message has no event.
        UnroutableIsSilent,
        /// A queue with a single active consumer serves no gets.
        SingleActiveRefusesGets,
        /// An unroutable dead letter may be dropped although it came before its dead-letter exchange was set.
        EarlyLettersDropped,
        /// A queue does not keep the times at which its messages became due.
        DueTimesForgotten,
    }

    ended by version 4 {
        /// A queue does not keep the delivery times of its delayed messages, so they do not follow the wall offset.
        DeliveryTimesForgotten,
        /// Each message keeps the fields that its dead-letter exchange needs, and the leader reads none that are missing.
        RoutingInfoInRecords,
        /// Waiting dead letters are deleted with their queue, placed or not.
        BacklogEndsWithQueue,
        /// The route of one message has no limit in steps.
        RouteStepsUnlimited,
        /// The copies of a dead letter pass a quota or an alarm.
        LettersIgnoreCopyLimits,
        /// An exchange of type `x-delayed-message` routes at the publish.
        DelayedExchangeRoutesAtOnce,
        /// A vhost's policies share no limit of states, or of steps for each name.
        PolicyLimitsUnshared,
        /// The sweep of policies that began first goes first.
        SweepsInOrder,
        /// An entry delivers or drops any number of ready messages.
        AssignmentUnlimited,
        /// An entry returns all leases of an ended session.
        SessionEndsAtOnce,
        /// An entry drops `PENDING_DELETES_PER_ENTRY_MAX_V3` pending deletes.
        LargePendingDeletes,
        /// Extending a lease may change the order in which queues are served.
        ExtensionReordersQueues,
        /// Each partition has a fixed part of a limit on length or bytes.
        LengthLimitsDivided,
        /// A new queue or exchange does not follow what it is linked to, and a declare or a policy may link two placements.
        PlacementIgnoresLinks,
        /// The delete of a placement does not make sessions check their groups.
        PlacementDeleteUnannounced,
        /// An assignment of replicas does not choose the founder of a shard.
        FounderLeftOpen,
        /// A shard does not record the revision of incomplete definitions.
        PartialRevisionForgotten,
        /// Schedules do not count toward byte quotas.
        SchedulesOutsideQuotas,
        /// No consumer of higher priority displaces the single active one.
        ActiveConsumerStays,
    }

    ended by version 5 {
        /// A consumer whose lease has expired keeps its credit.
        TimedOutKeepsCredit,
        /// The global parameter `default_queue_type` has no effect.
        GlobalQueueTypeIgnored,
        /// A full target holds up all of a queue's dead letters.
        FullTargetBlocksAll,
        /// The limit on the bytes of ready messages counts their properties too.
        PropertiesCountAsBody,
        /// A subscriber's credit, and a changed one, is at most `CREDIT_MAX`.
        SmallCredit,
        /// The pause of a move does not extend TTLs.
        MoveKeepsTtls,
        /// A shard accepts a publish whose route a move may have removed.
        MovedRouteUnchecked,
        /// A shard that is being recovered may get other replicas.
        RecoveringShardReassigned,
        /// A new queue does not store its type.
        QueueTypeDerived,
    }

    ended by version 6 {
        /// A transaction has at most the messages of one publish, and the settlements of one settle.
        SmallTransactions,
        /// A subscriber whose lease has expired is not paused.
        ExpiredSubscriberContinues,
        /// An import adds a dedup id again that its window has.
        ImportRepeatsDedupIds,
        /// A shard accepts an import for a queue that it has never had.
        ImportOfUnknownQueue,
        /// A move without queues copies nothing, and the root keeps the dedup ids of a placed exchange.
        MoveSkipsExchanges,
        /// The recovery of a shard does not undo a move from or to it.
        MoveIgnoresRecovery,
        /// The wall offset may change during a move, and a source takes the start of the pause from the root.
        MoveIgnoresClockSteps,
        /// One entry extends all TTLs by the pause of a move.
        TtlsExtendedAtOnce,
        /// Discarding the source of a move marks its dedup ids as deleted.
        MovedDedupIdsDeleted,
        /// The declare of a policy's target does not wait until the policy has been applied.
        DeclareIgnoresSweep,
        /// In a shard, a dead letter does not wait for the root to confirm that its missing targets do not exist.
        MissingTargetsAssumedAbsent,
        /// A message that an operator moves may evict another.
        OperatorMoveEvicts,
        /// Undoing a redrive may put a dead letter into a queue that is moving, or in another placement.
        UndoIgnoresMoves,
        /// A delay queue does not remember which of its messages are cancels.
        DelayQueueForgetsCancels,
        /// A moved stream gets other offsets if its target is recovered during the copy.
        RecoveryRenumbersMovedStream,
        /// A regular policy only lowers a stream's own retention.
        PolicyOnlyLowersRetention,
        /// One more key in a policy may take away the retention that the policy gives.
        PolicyKeyMayEndRetention,
        /// A stream drops a message beyond its `max_bytes` at once.
        StreamDropsAtOnce,
        /// A publish to a stream counts toward byte quotas also beyond the limit of that stream.
        StreamCountsBeyondLimit,
    }

    ended by version 7 {
        /// The name of a reader belongs to no user, and a reset or a delete does not return the former offset.
        ReadersWithoutOwners,
        /// The record of the set-up has no room beyond the limit on global parameters.
        SetupRecordWithinLimit,
        /// A dedup id is compared as a whole, so a retry, a repeated request and a key of the plugin are ids like any other.
        DedupIdsWithoutMarks,
        /// An id that is a key for one target of a message is a duplicate for the others, and for the exchange.
        KeysAreDuplicatesElsewhere,
        /// A queue with a TTL drops duplicates on their way, and its dead letters neither replace nor are deduplicated.
        DedupOnTheWay,
        /// The message that arrives last replaces the others, even if it is older.
        ArrivalOrderReplaces,
        /// One entry replaces all waiting messages with a dedup id.
        BacklogReplacedAtOnce,
        /// A queue with `discard_dead_letters` drops a dead letter whose target is missing or has no route for it.
        UnroutableLettersDropped,
        /// A backlog queue drops such a dead letter at once.
        BacklogQueueAwaitsNoRoute,
        /// A round of retries passes over few dead letters, however long the backlog is.
        FewLettersPassedOver,
        /// A queue with `discard_dead_letters` that is its own dead-letter target keeps its expired and evicted messages.
        OwnTargetKeepsLetters,
        /// A delay queue takes a mandatory message that its exchange cannot route.
        DelayHidesUnroutable,
        /// A queue with `discard_dead_letters` drops a message that its holder has dead-lettered, as it does a rejected one.
        DeadLetterVerdictDiscards,
        /// A new queue has no backoff by default, and RabbitMQ's default overflow also holds for `max_length` and `max_bytes`.
        LosingDefaults,
        /// A purge of the ready messages also empties the history.
        PurgeErasesHistory,
        /// A delete with `if_empty` overlooks the history.
        IfEmptyOverlooksHistory,
        /// Only the highest policy of each kind applies.
        OnePolicyOfEachKind,
        /// One vhost may take all names of readers.
        ReaderNamesUnshared,
        /// A queue is idle while a worker holds the lease of a lease call.
        IdleWhileLeased,
        /// A history that gets its first message after a recovery uses the offsets of the lost one.
        HistoryBeginsAtZero,
        /// A new quorum queue of an AMQP client has the defaults of RabbitMQ 4.2, without its delivery limit.
        OldQuorumDefaults,
        /// Annotations count toward no limit on bytes.
        AnnotationsUncounted,
        /// Annotations that exceed the limit of a message together with its earlier ones erase all of those, without a note.
        EarlierAnnotationsErased,
        /// A dead-letter exchange does not route by annotations.
        AnnotationsRouteNothing,
        /// A declare cannot choose the first offset of a stream.
        InitialOffsetIgnored,
        /// No message can be claimed by a deferral token.
        NoDeferrals,
        /// The response to a lease has no room for headers that are derived from the properties.
        LeaseCountsHeadersOnce,
        /// A dead letter without a routing key is routed by the name of the queue that it leaves, also if it has come from another.
        KeylessLetterTakesEachName,
    }
}
