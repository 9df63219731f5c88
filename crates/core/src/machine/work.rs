//! Estimates the cost of applying a command, for commands whose size does not predict it.
//!
//! A leader uses this to keep entries short. It changes no outcome. The unit is a *step*, about one lookup in a small
//! map.

use std::collections::BTreeSet;

use crate::command::{Binding, Command, Destination, ExchangeSettings, Publish, Settings, SettingsPatch};
use crate::exchange::{Node, Routed};
use crate::ids::{NodeId, QueueId, QueueName, SessionId, VhostName};
use crate::limits::ROUTES_PER_PUBLISH_MAX;
use crate::machine::state_machine::StateMachine;
use crate::placement::{MoveStep, PlacementChange, ShardChange};
use crate::policy::Policy;

/// Steps for a message that enters a queue or is leased.
pub(crate) const STEPS_PER_COPY: usize = 32;
/// Steps for each exchange that a message passes, and for each binding that it follows.
pub(crate) const STEPS_PER_BINDING: usize = 4;
/// The steps of a [pattern](crate::pattern) that take as long as one step here.
const PATTERN_STEPS_PER_STEP: u64 = 32;
/// Most steps of a command that cannot be split. They fill an entry, and are too few to get the command refused.
const INDIVISIBLE_STEPS_MAX: u64 = 256 * 1024;
/// Steps for a queue, an exchange, a link, a session or a lease that a command changes or checks.
const STEPS_PER_OBJECT: u64 = 32;
/// So many of those reach the limit above, and no more are counted.
const OBJECTS_MAX: usize = (INDIVISIBLE_STEPS_MAX / STEPS_PER_OBJECT) as usize;

/// The cost of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Its steps, as far as they depend on the state and not on its size.
    pub steps: usize,
    /// The copies that its messages make in their queues.
    pub copies: usize,
}

impl StateMachine {
    /// The cost of a command. Counting stops above `steps_max`.
    #[must_use]
    pub fn work(&self, command: &Command, steps_max: usize) -> Work {
        let mut work = Work {
            steps: self.steps_beside_publishes(command),
            copies: 0,
        };
        for publish in command.publishes() {
            self.add_publish_work(publish, steps_max, &mut work);
        }
        work
    }

    fn steps_beside_publishes(&self, command: &Command) -> usize {
        let of_objects = |count: usize| count as u64 * STEPS_PER_OBJECT;
        // No wildcard: a new command must state its work.
        let indivisible = match command {
            Command::Publish(_)
            | Command::Offer(_)
            | Command::Transact { .. }
            | Command::ChangeSchedule { .. } => return 0,
            Command::Lease {
                queue,
                count_max: count,
                ..
            }
            | Command::Consume {
                queue, credit: count, ..
            }
            | Command::Subscribe {
                queue, credit: count, ..
            } => {
                let ready = self
                    .names
                    .get(queue)
                    .map_or(0, |id| self.existing_queue(*id).tallies.ready.count);
                return u64::from(*count).min(ready) as usize * STEPS_PER_COPY;
            }
            Command::DeclareQueue { name, .. } => {
                of_objects(self.links_to_new(Destination::Queue(name.clone())))
            }
            Command::DeclareExchange { name, .. } => {
                of_objects(self.links_to_new(Destination::Exchange(name.clone())))
            }
            Command::UpdateQueue { settings, .. } if **settings == SettingsPatch::default() => 0,
            Command::UpdateQueue { name, .. } | Command::PurgeQueue { name, .. } => self.message_count(name),
            Command::DeleteQueue { name, .. } | Command::DeleteQueueIgnoringLeases { name, .. } => self
                .names
                .get(name)
                .map_or(0, |id| self.steps_of_node(Node::Queue(*id))),
            Command::DeleteExchange { name, .. } | Command::DeleteExchangeIfNoSource { name } => self
                .exchanges
                .names
                .get(name)
                .map_or(0, |id| self.steps_of_node(Node::Exchange(*id))),
            Command::DeleteVhost { name, .. } => self.steps_of_nodes(self.nodes_in(name)),
            Command::Bind(binding) | Command::BindAsDeclared { binding, .. } => {
                of_objects(self.links_of_bind(binding))
            }
            Command::SetPolicy(policy) => of_objects(self.checked_by_policy(&policy.id.vhost, Some(policy))),
            Command::ClearPolicy(id) => of_objects(self.checked_by_policy(&id.vhost, None)),
            Command::ChangePlacement(change) => self.placement_steps(change),
            Command::Define(define) => self.steps_of_nodes(define.subjects().flatten()),
            // A session that resumes gets its deliveries again, and one that ends returns them.
            Command::AttachSession { session, .. }
            | Command::AttachConnection { session, .. }
            | Command::CloseSession { session, .. }
            | Command::InterruptSession { session, .. }
            | Command::AbortSession { session, .. } => of_objects(self.objects_of_session(*session)),
            Command::NodeUp { node, .. }
            | Command::NodeDown { node, .. }
            | Command::NodeSilent { node, .. }
            | Command::NodeGone { node, .. } => of_objects(self.objects_on_node(*node)),
            // These visit every queue or session.
            Command::BeginLeadership
            | Command::SetWallOffset(_)
            | Command::Upgrade { .. }
            | Command::ChangeShard(ShardChange::Recovered) => {
                of_objects(self.queues.len() + self.sessions.by_id.len())
            }
            Command::GetDeferred { queue, token, .. } => {
                (self.names.get(queue)).map_or(0, |id| of_objects(self.deferred_under(*id, token).len()))
            }
            Command::Operate { messages, .. } => of_objects(messages.len()),
            Command::RouteLetters { letters, .. } => of_objects(letters.len()),
            Command::ChangeShard(ShardChange::RouteLetters(located)) => of_objects(located.letters.len()),
            Command::ChangeShard(ShardChange::Trim(_, positions)) => of_objects(positions.len()),
            Command::ChangeShard(ShardChange::SetShares(shares)) => of_objects(shares.len()),
            // Their size predicts their work, apart from what a limit of the entry bounds.
            Command::Settle { .. }
            | Command::Get { .. }
            | Command::CancelConsumer { .. }
            | Command::SetCredit { .. }
            | Command::SetCreditInEpoch { .. }
            | Command::SetLinkCredit { .. }
            | Command::SetSharedCredit { .. }
            | Command::DetachSession { .. }
            | Command::PauseQueue { .. }
            | Command::UpdateExchange { .. }
            | Command::Unbind(_)
            | Command::DeclareVhost { .. }
            | Command::ChangeAccess(_)
            | Command::ChangeSites(_)
            | Command::SetCopyLimits(_)
            | Command::ChangeShard(ShardChange::Import(_))
            | Command::TrimStream { .. }
            | Command::ChangeReader { .. }
            | Command::ChangeReaderAs { .. }
            | Command::Pack(_)
            | Command::Tick => 0,
        };
        let steps = indivisible + self.policy_steps(command) / PATTERN_STEPS_PER_STEP;
        steps.min(INDIVISIBLE_STEPS_MAX) as usize
    }

    /// The [pattern steps](crate::pattern) of a declare or an update, whose work cannot be divided among entries: it matches
    /// policies, and may rebuild the order of a queue. `placed` gives the messages that a queue has in its partitions.
    #[must_use]
    pub fn definition_steps(&self, command: &Command, placed: impl FnOnce(QueueId) -> u64) -> u64 {
        let reordered = match command {
            Command::UpdateQueue { name, settings } => (self.settings(name).map(Settings::declared))
                .filter(|before| before.patched(settings).has_other_order_than(before))
                .and(self.queue_named(name))
                .map_or(0, |id| self.message_count(name) + placed(id)),
            _ => 0,
        };
        self.policy_steps(command) + reordered * PATTERN_STEPS_PER_STEP
    }

    /// Only a declare or an update matches policies against its name.
    fn policy_steps(&self, command: &Command) -> u64 {
        let of_queue = |name: &QueueName, settings: Settings| {
            self.matching_policies(name.vhost(), name.as_str(), &settings).1
        };
        match command {
            Command::DeclareQueue { name, settings } if !self.names.contains_key(name) => {
                of_queue(name, Settings::default().patched(settings))
            }
            Command::UpdateQueue { name, settings } => {
                (self.settings(name)).map_or(0, |before| of_queue(name, before.declared().patched(settings)))
            }
            Command::DeclareExchange { name, .. } if self.exchanges.names.contains_key(name) => 0,
            Command::DeclareExchange { name, .. } | Command::UpdateExchange { name, .. } => {
                self.matching_policies(name.vhost(), name.as_str(), &ExchangeSettings::default())
                    .1
            }
            _ => 0,
        }
    }

    fn placement_steps(&self, change: &PlacementChange) -> u64 {
        let of_objects = |count: usize| count as u64 * STEPS_PER_OBJECT;
        let of_running_move = || self.steps_of_nodes(self.members_of_move());
        match change {
            PlacementChange::Move(MoveStep::Begin(request) | MoveStep::BeginWithin(request, _)) => {
                of_objects(self.links_visited_by_plan(request, OBJECTS_MAX))
            }
            PlacementChange::Move(
                MoveStep::Switch { leases, .. } | MoveStep::VerifiedSwitch { leases, .. },
            ) => of_running_move() + of_objects(leases.len()),
            // The steps of a recovery undo the move.
            PlacementChange::Move(MoveStep::Copy { .. } | MoveStep::Cancel { .. })
            | PlacementChange::Recover { .. }
            | PlacementChange::Register { .. } => of_running_move(),
            PlacementChange::SetUnavailable(_) => {
                let shards = self.placements.unavailable.iter();
                let placements = shards.filter_map(|shard| self.placements.of_shard(*shard));
                let members =
                    placements.flat_map(|placement| self.placement_index.members_of(&placement.name));
                of_objects(members.take(OBJECTS_MAX).count())
            }
            PlacementChange::Delete(_) => self.policies().count() as u64,
            PlacementChange::Create { .. }
            | PlacementChange::CreateReplicated { .. }
            | PlacementChange::SetDefault(..)
            | PlacementChange::Assign(..)
            | PlacementChange::Settle(..)
            | PlacementChange::Drain(..)
            | PlacementChange::Rebalance(_)
            | PlacementChange::Restart(..)
            | PlacementChange::DeleteCheck(..) => self.placements.shards.len() as u64,
        }
    }

    fn message_count(&self, queue: &QueueName) -> u64 {
        self.names
            .get(queue)
            .map_or(0, |id| self.existing_queue(*id).tallies.all().count)
    }

    fn steps_of_nodes(&self, nodes: impl Iterator<Item = Node>) -> u64 {
        nodes
            .take(OBJECTS_MAX)
            .map(|node| STEPS_PER_OBJECT + self.steps_of_node(node))
            .sum()
    }

    /// The steps of what is visited when a queue or an exchange is removed or moved. Later entries drop the messages.
    fn steps_of_node(&self, node: Node) -> u64 {
        let (objects, dedup_ids) = match node {
            Node::Queue(id) => self.queues.get(&id).map_or((0, 0), |queue| {
                let objects = queue.consumers.len() + queue.order.leased.len() + queue.buckets.count();
                (
                    objects,
                    queue.lookup.dedup_ids() + queue.dedup.ids() + queue.newest.len(),
                )
            }),
            Node::Exchange(id) => (self.exchanges.by_id.get(&id))
                .map_or((0, 0), |exchange| (exchange.bindings.len(), exchange.dedup.ids())),
        };
        let bound_from = self.exchanges.sources.get(&node).map_or(0, BTreeSet::len);
        (objects + bound_from) as u64 * STEPS_PER_OBJECT + dedup_ids as u64
    }

    /// The links that a declare checks to choose the placement of a new queue or exchange.
    fn links_to_new(&self, name: Destination) -> usize {
        match self.placements.by_name.is_empty() || self.node(&name).is_ok() {
            true => 0,
            false => self.placement_index.sources_of(name).take(OBJECTS_MAX).count(),
        }
    }

    fn links_of_bind(&self, binding: &Binding) -> usize {
        match (
            self.exchanges.id(&binding.source),
            self.node(&binding.destination),
        ) {
            (Ok(source), Ok(to)) => self.links_visited_by_bind(Node::Exchange(source), to, OBJECTS_MAX),
            _ => 0,
        }
    }

    /// The queues and exchanges whose links and partitions a change of policies checks.
    fn checked_by_policy(&self, vhost: &VhostName, new: Option<&Policy>) -> usize {
        match self.checks_links_in(vhost, new) {
            true => self.nodes_in(vhost).take(OBJECTS_MAX).count(),
            false => self
                .placement_index
                .placed_queues_in(vhost)
                .take(OBJECTS_MAX)
                .count(),
        }
    }

    fn objects_of_session(&self, id: SessionId) -> usize {
        let session = self.sessions.by_id.get(&id);
        session.map_or(0, |session| {
            session.leases.count() + session.consumers.len() + session.owned.len()
        })
    }

    fn objects_on_node(&self, node: NodeId) -> usize {
        let sessions = self.sessions.on_node(node).take(OBJECTS_MAX);
        sessions.map(|session| 1 + self.objects_of_session(session)).sum()
    }

    /// Adds the work of a publish. Counting stops above `steps_max`.
    fn add_publish_work(&self, publish: &Publish, steps_max: usize, work: &mut Work) {
        let Some(exchange) = (publish.target.exchange()).and_then(|name| self.exchanges.names.get(name))
        else {
            work.copies += publish.messages.len();
            return;
        };
        let extra_keys = publish.target.extra_keys().unwrap_or_default();
        let (mut routed, mut copies) = (Routed::default(), 0);
        for message in &publish.messages {
            if work.steps + routed.steps + copies * STEPS_PER_COPY > steps_max {
                break;
            }
            self.route_new(*exchange, message, extra_keys, &mut routed);
            if !self.is_unroutable(*exchange, message, publish.target.is_mandatory(), &mut routed) {
                copies += routed.queues.len();
            }
            if copies > ROUTES_PER_PUBLISH_MAX {
                // It is refused before any copy is made.
                copies = 0;
                break;
            }
        }
        work.steps += routed.steps + copies * STEPS_PER_COPY;
        work.copies += copies;
    }
}
