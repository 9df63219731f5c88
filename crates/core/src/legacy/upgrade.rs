//! Converts the state when an upgrade ends old rules. One upgrade may pass several versions.

use std::sync::Arc;

use super::OldRule;
use crate::delivery::poison::Suspect;
use crate::ids::QueueId;
use crate::machine::state_machine::StateMachine;
use crate::policy::FurtherPolicies;
use crate::version::MachineVersion;

impl StateMachine {
    /// Raises the version at the end of an entry. Logs depend on the order of the conversions.
    pub(crate) fn upgrade_to(&mut self, to: MachineVersion) {
        let from = self.rules.version;
        self.rules.version = from.max(to);
        let ends = |rule: OldRule| from < rule.ended_by() && rule.ended_by() <= to;
        if ends(OldRule::StreamDropsAtOnce) || ends(OldRule::PolicyOnlyLowersRetention) {
            self.upgrade_streams();
        }
        if ends(OldRule::RoutingInfoInRecords) {
            self.exchanges.header_generation = 0;
        }
        if ends(OldRule::DelayedExchangeRoutesAtOnce) {
            self.add_delay_queues();
        }
        if ends(OldRule::LengthLimitsDivided) {
            self.revise_partitioned();
        }
        if ends(OldRule::IsolationUnbounded) {
            self.convert_isolated();
        }
        if ends(OldRule::LosingDefaults) && self.shard_role.is_none() {
            self.imply_overflows();
        }
        if ends(OldRule::OnePolicyOfEachKind) && self.shard_role.is_none() {
            self.shadow_lower_policies();
        }
        if ends(OldRule::AnnotationsUncounted) {
            self.count_stored_annotations();
        }
        self.assign_dirty_queues();
    }

    fn count_stored_annotations(&mut self) {
        let annotated = self.queues.values().flat_map(|queue| {
            let records = queue
                .records
                .iter()
                .filter(|(_, record)| record.annotations().is_some());
            records.map(|(position, _)| (queue.head.id, position))
        });
        for (queue, position) in Vec::from_iter(annotated) {
            self.change_annotations(queue, position, |_| {});
        }
    }

    /// A limit that is set from now on rejects. A queue that already has one keeps its overflow.
    fn imply_overflows(&mut self) {
        for id in Vec::from_iter(self.queues.keys().copied()) {
            let settings = &mut self.existing_queue_mut(id).head.settings;
            if settings.declared().has_default_overflow_of_amqp() && !settings.has_length_limit() {
                Arc::make_mut(settings).has_implied_overflow = Some(());
            }
        }
    }

    /// Each queue keeps its settings, although more of the policies that match it could now apply.
    fn shadow_lower_policies(&mut self) {
        let with_policy = self
            .queues
            .values()
            .filter(|queue| queue.head.settings.overrides.is_some());
        let shadowed = Vec::from_iter(with_policy.filter_map(|queue| {
            let (name, settings) = (&queue.head.name, &*queue.head.settings);
            let (matching, _) = self.matching_policies(name.vhost(), name.as_str(), settings);
            Some((queue.head.id, FurtherPolicies::shadowed_among(&matching)?))
        }));
        for (id, policies) in shadowed {
            Arc::make_mut(&mut self.existing_queue_mut(id).head.settings).further_policies = Some(policies);
        }
    }

    /// Computes the deadlines of streams again, and what their policies do to their retention.
    fn upgrade_streams(&mut self) {
        let streams = self
            .queues
            .values()
            .filter(|queue| queue.head.settings.is_stream());
        for id in Vec::from_iter(streams.map(|queue| queue.head.id)) {
            self.follow_stream(id);
            self.apply_policy_again(id);
        }
    }

    /// An exchange that cannot have one goes on routing at the publish.
    fn add_delay_queues(&mut self) {
        let delaying = self.exchanges.by_id.values().map(|exchange| &exchange.head);
        for mut head in Vec::from_iter(delaying.filter(|head| head.settings.is_delaying()).cloned()) {
            if self
                .add_delay_queue(head.id, &head.name, &mut head.settings)
                .is_ok()
            {
                self.configure_exchange(head.id, head.settings.declared().into_owned());
            }
        }
    }

    /// Makes the root define the limits of partitions again.
    fn revise_partitioned(&mut self) {
        for placement in self
            .placements
            .by_name
            .values_mut()
            .filter(|placement| placement.shards.len() > 1)
        {
            placement.revision += 1;
            self.placements.changed_at = self.index;
        }
    }

    /// Isolated messages become suspects, or ordinary messages if their queue has no attempt limit.
    fn convert_isolated(&mut self) {
        for id in self.queues.keys().copied().collect::<Vec<QueueId>>() {
            for position in std::mem::take(&mut self.existing_queue_mut(id).isolated) {
                self.dirty_queues.insert(id);
                if self.existing_queue(id).head.settings.deliveries_max != 0 {
                    self.suspect(id, position, Suspect::default());
                }
            }
        }
    }
}
