//! The root's record of a move, and its steps: begin, copy, and then switch or cancel. ADR 0054 has the design.
//!
//! Each step only changes definitions. The shards follow by [`Define`](super::Define), as after any other change.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::departures::Departures;
use super::{MovePlan, MovedExchangeCounts, Placement, ROOT, Seal, Selection};
use crate::command::Binding;
use crate::exchange::{ExchangeId, Node};
use crate::ids::{Millis, PlacementName, QueueId, SessionId, ShardId, Timestamp, VhostName};
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::message::dedup::Window;
use crate::outcome::Rejection;
use crate::queue::{Recipient, invalid};

/// What chose the placement of a queue or an exchange, unless its declare did. Persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacedBy {
    /// A link, a policy or its vhost's default. Until it has held a message, it follows what it is bound to.
    Default,
    /// An operator's move. A declare may still name the placement that it was in first, which has this first shard.
    /// What is new, is declared there and is linked to it, follows it.
    Move(ShardId),
    /// It has held a message, and so does not follow what it is bound to.
    Use,
}

/// What a group keeps of moves. Persisted in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// In the root: the move that is running.
    pub current: Option<Move>,
    /// In the root: the last move of an operator that has ended.
    pub last: Option<EndedMove>,
    /// In the root: the index of the last entry after which sessions must check their groups.
    pub regrouped_at: u64,
    /// In the root: the index of the last switch of an operator's move. While it is 0, no message has left its group.
    pub switched_at: u64,
    /// In the root: the last switch of each queue that has moved.
    pub(super) arrivals: BTreeMap<QueueId, Arc<Arrival>>,
    /// In the root: the shards to which a session's leases were moved.
    holders: BTreeSet<(SessionId, ShardId)>,
    /// The queues that have lately left this group, and when.
    pub(super) departed: Departures,
    /// A queue or an exchange of this group has been sealed. Until then no command is checked against a move.
    pub(super) has_sealed: bool,
}

/// A running move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The index of the entry that began it.
    pub id: u64,
    /// The vhost of its queues and exchanges.
    pub vhost: VhostName,
    /// None is the root.
    pub to: Option<PlacementName>,
    /// None if a bind began it.
    pub request: Option<MoveRequest>,
    /// In wall time.
    pub began_at: Timestamp,
    /// The copies that were started.
    pub copies: u32,
    /// The leader undoes it when it has lasted this long. Persisted by itself.
    #[serde(skip)]
    pub pause_max: Option<Millis>,
    /// Identifies the current copy.
    copy: u64,
    queues: Arc<BTreeSet<QueueId>>,
    exchanges: Arc<BTreeSet<ExchangeId>>,
}

/// An operator's request for a move. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRequest {
    /// The vhost.
    pub vhost: VhostName,
    /// What to move, with all that is linked to it.
    pub selection: Selection,
    /// A placement, or [`ROOT`].
    pub to: PlacementName,
    /// The messages that the proposer has counted, for the display of progress.
    pub messages: u64,
}

/// A move that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedMove {
    /// See [`Move::id`].
    pub id: u64,
    /// What was asked for.
    pub request: MoveRequest,
    /// In wall time.
    pub began_at: Timestamp,
    /// In wall time.
    pub ended_at: Timestamp,
    /// Why it was undone. None if it has switched.
    pub undone: Option<String>,
}

/// The switch of one queue.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// The index of its entry.
    pub index: u64,
    /// The leases that moved with the queue, by grant.
    pub leases: BTreeMap<u64, MovedLease>,
}

/// A lease that is no longer in the group that granted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedLease {
    /// The [`Arrival::index`] of its queue when it was granted, or 0, and the group that granted it.
    pub granted: (u64, ShardId),
    /// The group that has it.
    pub shard: ShardId,
}

/// A lease that a copy has passed on. Persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedLease {
    pub(super) queue: QueueId,
    pub(super) grant: u64,
    pub(super) session: Option<SessionId>,
    pub(super) from: ShardId,
    pub(super) to: ShardId,
}

/// A step of a move. Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStep {
    /// Seals the queues. It does nothing if that move is running, or if nothing is left to move.
    Begin(MoveRequest),
    /// Starts a copy for the move with this id. The target discards what it has of an earlier one.
    Copy {
        /// See [`Move::id`].
        id: u64,
        /// A random number.
        copy: u64,
    },
    /// Commits the move, if this is its current copy. Nodes propose [`VerifiedSwitch`](Self::VerifiedSwitch) instead.
    Switch {
        /// As it was started.
        copy: u64,
        /// All leases in that copy.
        leases: Vec<CopiedLease>,
    },
    /// Undoes the move with this id.
    Cancel {
        /// See [`Move::id`].
        id: u64,
        /// For the operator.
        reason: String,
    },
    /// [`Begin`](Self::Begin) with a [`Move::pause_max`].
    BeginWithin(MoveRequest, Millis),
    /// [`Switch`](Self::Switch) to a copy that [has been verified](super::Copier::conclusion).
    VerifiedSwitch {
        /// As it was started.
        copy: u64,
        /// All leases in that copy.
        leases: Vec<CopiedLease>,
        /// What the source shards have counted for the moved exchanges.
        exchange_counts: MovedExchangeCounts,
    },
}

impl Move {
    pub(super) fn includes(&self, node: Node) -> bool {
        match node {
            Node::Queue(id) => self.queues.contains(&id),
            Node::Exchange(id) => self.exchanges.contains(&id),
        }
    }

    /// Those that were not deleted meanwhile.
    pub(super) fn members(&self, root: &StateMachine) -> Vec<Node> {
        let queues = self.queues.iter().filter(|id| root.queues.contains_key(id));
        let exchanges = (self.exchanges.iter()).filter(|id| root.exchanges.by_id.contains_key(id));
        (queues.copied().map(Node::Queue))
            .chain(exchanges.copied().map(Node::Exchange))
            .collect()
    }
}

impl Moves {
    pub(crate) fn has_sealed(&self) -> bool {
        self.has_sealed
    }

    /// The last switch of a queue.
    #[must_use]
    pub fn arrival(&self, queue: QueueId) -> Option<&Arc<Arrival>> {
        self.arrivals.get(&queue)
    }

    /// The shards to which leases of a session were moved.
    pub fn shards_with_leases_of(&self, session: SessionId) -> impl Iterator<Item = ShardId> {
        let all = (session, ShardId::ROOT)..=(session, ShardId(u16::MAX));
        self.holders.range(all).map(|(_, shard)| *shard)
    }
}

impl StateMachine {
    /// The running move, and what earlier ones have left.
    #[must_use]
    pub fn moves(&self) -> &Moves {
        &self.moves
    }

    /// The groups that hold the state of the running move.
    #[must_use]
    pub fn sources_of_move(&self) -> BTreeSet<ShardId> {
        let members = self
            .moves
            .current
            .iter()
            .flat_map(|current| current.members(self));

        let placements = BTreeSet::from_iter(members.map(|member| self.placement_of_node(member)));
        let groups = placements.into_iter().flat_map(|name| {
            let placement = name.and_then(|name| self.placements.by_name.get(name));
            placement.map_or(&[ShardId::ROOT][..], |placement| &placement.shards)
        });
        groups.copied().collect()
    }

    /// The queues and exchanges of the running move, also those that were deleted meanwhile.
    pub(crate) fn members_of_move(&self) -> impl Iterator<Item = Node> {
        self.moves.current.iter().flat_map(|current| {
            let queues = current.queues.iter().copied().map(Node::Queue);
            queues.chain(current.exchanges.iter().copied().map(Node::Exchange))
        })
    }

    /// The placement to which the running move goes. None for the root.
    pub(super) fn target_of_move(&self) -> Option<&Placement> {
        self.placements
            .by_name
            .get(self.moves.current.as_ref()?.to.as_ref()?)
    }

    /// Why the running move must be undone, if one of its shards is being recovered. That shard may lose a part of the
    /// copy.
    pub(super) fn recovery_in_move(&self) -> Option<String> {
        if self.rules.has(OldRule::MoveIgnoresRecovery) {
            return None;
        }
        let is_recovering = |shard: &ShardId| {
            self.placements
                .shards
                .get(shard)
                .is_some_and(|record| record.is_recovering)
        };
        let targets = self
            .target_of_move()
            .into_iter()
            .flat_map(|to| to.shards.iter().copied());
        let shard = targets.chain(self.sources_of_move()).find(is_recovering)?;
        Some(format!("shard {shard} was recovered; repeat the move"))
    }

    /// Runs when the recovery of a shard begins, and before it ends. No switch is accepted in between.
    pub(super) fn cancel_move_for_recovery(&mut self) {
        if let Some(reason) = self.recovery_in_move() {
            self.cancel(&reason);
        }
    }

    pub(super) fn take_step(&mut self, step: &MoveStep) -> Result<(), Rejection> {
        let current = self.moves.current.as_ref();
        match step {
            MoveStep::Begin(request) => self.begin_requested(request, None)?,
            MoveStep::BeginWithin(request, pause_max) => self.begin_requested(request, Some(*pause_max))?,
            MoveStep::Copy { id, copy } if current.is_some_and(|it| it.id == *id) => {
                let mut current = self.moves.current.take().expect("it was seen just now");
                (current.copy, current.copies) = (*copy, current.copies.saturating_add(1));
                self.seal_members(current);
            }
            MoveStep::Switch { copy, leases } if current.is_some_and(|it| it.copy == *copy) => {
                self.switch_to_copy(leases, &MovedExchangeCounts::default())?;
            }
            MoveStep::VerifiedSwitch {
                copy,
                leases,
                exchange_counts,
            } if current.is_some_and(|current| current.copy == *copy) => {
                self.switch_to_copy(leases, exchange_counts)?;
            }
            MoveStep::Cancel { id, reason } if current.is_some_and(|it| it.id == *id) => self.cancel(reason),
            MoveStep::Copy { id, .. } | MoveStep::Cancel { id, .. } => {
                return Err(invalid("move", format!("move {id} is not running")));
            }
            _ => return Err(invalid("move", "the move of this copy is not running".to_owned())),
        }
        Ok(())
    }

    fn begin_requested(&mut self, request: &MoveRequest, pause_max: Option<Millis>) -> Result<(), Rejection> {
        if let Some(current) = &self.moves.current {
            let Some(running) = &current.request else {
                return Err(Rejection::Moving(current.id));
            };
            return match (&running.vhost, &running.selection, &running.to) {
                same if same == (&request.vhost, &request.selection, &request.to) => Ok(()),
                _ => Err(Rejection::PlacementConflict {
                    placement: running.to.clone(),
                    problem:
                        "is the target of a running move, and only one runs at a time; wait for it, or run \
                              `quorate placement move --cancel`"
                            .to_owned(),
                }),
            };
        }
        // A policy that is still being applied can add links.
        if self.policies.sweeps.contains_key(&request.vhost) {
            return Err(Rejection::REROUTE);
        }
        let plan = self.plan_members(&request.vhost, &request.selection, &request.to)?;
        let begun = Move {
            pause_max,
            ..self.new_move(&request.vhost, &plan, Some(request.clone()))
        };
        // A shard has the counts of its exchanges.
        let has_state = |id: &ExchangeId| {
            let settings = &self.exchanges.existing(*id).head.settings;
            settings.dedup_window != Millis(0) || settings.placement.is_some()
        };
        let copies_exchange =
            !self.rules.has(OldRule::MoveSkipsExchanges) && begun.exchanges.iter().any(has_state);
        match begun.queues.is_empty() && !copies_exchange {
            true => self.switch(begun, &[]),
            false => self.seal_members(begun),
        }
        Ok(())
    }

    /// Moves one end of a new binding to the placement of the other, if it [may follow](PlacedBy) and has held no message.
    /// Only a shard knows the latter of its queues, so those take a whole move, which the bind waits for.
    pub(crate) fn follow_binding(
        &mut self,
        binding: &Binding,
        source: Node,
        to: Node,
    ) -> Result<(), Rejection> {
        if self.rules.has(OldRule::PlacementIgnoresLinks)
            || self.placement_of_node(source) == self.placement_of_node(to)
        {
            return Ok(());
        }
        let vhost = VhostName::new(binding.source.vhost()).expect("it was checked with the name");
        let plan_of = |follower, leader| {
            let members = self.component_if([follower], |member| self.may_follow(member, leader))?;
            Some(self.plan_of(&members, self.placement_of_node(leader).cloned()))
        };
        let plan = match plan_of(to, source) {
            Some(Ok(plan)) => plan,
            // The reason why the destination cannot follow says more than the refusal of the link.
            refused => match plan_of(source, to) {
                Some(Ok(plan)) => plan,
                _ => return refused.transpose().map(drop),
            },
        };
        let begun = self.new_move(&vhost, &plan, None);
        let is_placed = |id: &QueueId| self.existing_queue(*id).head.settings.placement.is_some();
        let is_immediate = !begun.queues.iter().any(is_placed);
        match &self.moves.current {
            Some(current) if !is_immediate || plan.nodes.iter().any(|it| current.includes(*it)) => {
                return Err(Rejection::Moving(current.id));
            }
            _ if is_immediate => self.switch(begun, &[]),
            _ => {
                self.seal_members(begun);
                return Err(Rejection::Moving(self.index));
            }
        }
        Ok(())
    }

    /// The links that a new binding between these ends visits to find what follows it, up to `count_max`.
    pub(crate) fn links_visited_by_bind(&self, source: Node, to: Node, count_max: usize) -> usize {
        let mut count = 0;
        if self.placement_of_node(source) != self.placement_of_node(to) {
            let mut follows = |follower, leader| {
                let admits = |member| {
                    count += 1;
                    count < count_max && self.may_follow(member, leader)
                };
                self.component_if([follower], admits).is_some()
            };
            if !follows(to, source) {
                follows(source, to);
            }
        }
        count
    }

    /// The links that the plan of a move visits, up to `count_max`.
    pub(crate) fn links_visited_by_plan(&self, request: &MoveRequest, count_max: usize) -> usize {
        let Selection::Named(names) = &request.selection else {
            return self.nodes_in(&request.vhost).take(count_max).count();
        };
        let mut count = 0;
        self.component_if(names.iter().filter_map(|name| self.node(name).ok()), |_| {
            count += 1;
            count < count_max
        });
        count
    }

    fn may_follow(&self, node: Node, leader: Node) -> bool {
        let is_used = matches!(node, Node::Queue(id) if self.existing_queue(id).head.totals.published > 0);
        !is_used
            && match self.placed_by(node) {
                None => self.has_left(leader, self.placement_of_node(node)),
                Some(by) => by == PlacedBy::Default,
            }
    }

    pub(super) fn placed_by(&self, node: Node) -> Option<PlacedBy> {
        match node {
            Node::Queue(id) => self.existing_queue(id).head.settings.placed_by,
            Node::Exchange(id) => self.exchanges.existing(id).head.settings.placed_by,
        }
    }

    /// Whether its first move took it out of this placement, which its application may still name.
    pub(super) fn has_left(&self, node: Node, placement: Option<&PlacementName>) -> bool {
        (self.moved_from(placement)).is_some_and(|by| self.placed_by(node) == Some(by))
    }

    /// None if there is no such placement.
    fn moved_from(&self, placement: Option<&PlacementName>) -> Option<PlacedBy> {
        match placement.filter(|name| name.as_str() != ROOT) {
            None => Some(PlacedBy::Move(ShardId::ROOT)),
            Some(name) => Some(PlacedBy::Move(
                *self.placements.by_name.get(name)?.shards.first()?,
            )),
        }
    }

    fn new_move(&self, vhost: &VhostName, plan: &MovePlan, request: Option<MoveRequest>) -> Move {
        let (mut queues, mut exchanges) = (BTreeSet::new(), BTreeSet::new());
        for node in &plan.nodes {
            match *node {
                Node::Queue(id) => queues.insert(id),
                Node::Exchange(id) => exchanges.insert(id),
            };
        }
        Move {
            id: self.index,
            vhost: vhost.clone(),
            to: plan.to.clone(),
            request,
            began_at: self.wall_now(),
            copies: 0,
            pause_max: None,
            copy: 0,
            queues: queues.into(),
            exchanges: exchanges.into(),
        }
    }

    fn seal_members(&mut self, current: Move) {
        let (members, seal) = (
            current.members(self),
            Seal {
                id: current.id,
                copy: current.copy,
                began_at: current.began_at,
                is_target: current.to.is_none(),
            },
        );
        self.moves.current = Some(current);
        // The move may have only exchanges.
        self.moves.has_sealed |= !self.rules.has(OldRule::MoveSkipsExchanges);
        for node in members {
            self.revise(self.placement_of_node(node).cloned().as_ref(), node);
            if let Node::Queue(id) = node {
                self.set_seal(id, Some(seal));
            }
        }
    }

    fn switch_to_copy(
        &mut self,
        leases: &[CopiedLease],
        exchange_counts: &MovedExchangeCounts,
    ) -> Result<(), Rejection> {
        if let Some(problem) = self.recovery_in_move() {
            return Err(invalid("move", problem));
        }
        let current = self.moves.current.take().expect("the caller saw it");
        self.add_exchange_counts(exchange_counts);
        self.switch(current, leases);
        Ok(())
    }

    fn switch(&mut self, ended: Move, leases: &[CopiedLease]) {
        let mut arrivals = self.arrivals(leases);
        let is_requested = ended.request.is_some();
        for node in ended.members(self) {
            self.revise(self.placement_of_node(node).cloned().as_ref(), node);
            self.note_former_owner(
                self.placement_of_node(node).cloned().as_ref(),
                self.name_of_node(node),
            );
            let was_here = self.placement_of_node(node).is_none();
            let placed_by = match self.placed_by(node) {
                by @ Some(PlacedBy::Move(_)) => by,
                by @ Some(PlacedBy::Default) if !is_requested => by,
                _ => self.moved_from(self.placement_of_node(node)),
            };
            self.set_placement(node, ended.to.clone(), placed_by);
            self.revisions.remove(&node);
            self.revise(ended.to.as_ref(), node);
            let id = match node {
                Node::Queue(id) => id,
                Node::Exchange(id) => {
                    self.discard_window_if_placed(id);
                    continue;
                }
            };
            let (index, leases) = (self.index, arrivals.remove(&id).unwrap_or_default());
            self.moves
                .arrivals
                .insert(id, Arc::new(Arrival { index, leases }));
            if was_here {
                self.depart(id);
            }
            self.set_seal(id, None);
            self.hand_over_recipients(id, ended.to.is_none());
        }
        if let Some(request) = &ended.request {
            (self.moves.switched_at, self.moves.regrouped_at) = (self.index, self.index);
            if request.selection == Selection::All {
                self.placements.defaults.remove(&ended.vhost);
                let default = ended.to.clone().map(|to| (ended.vhost.clone(), to));
                self.placements.defaults.extend(default);
            }
        }
        self.record_end(ended, None);
    }

    /// Records where the leases are, and returns them by queue.
    fn arrivals(&mut self, leases: &[CopiedLease]) -> BTreeMap<QueueId, BTreeMap<u64, MovedLease>> {
        let mut by_queue = BTreeMap::<_, BTreeMap<_, _>>::new();
        let sessions = &self.sessions.by_id;
        (self.moves.holders).retain(|(session, _)| sessions.contains_key(session));
        for lease in leases {
            let before = self.moves.arrivals.get(&lease.queue);
            let granted = match before.and_then(|it| it.leases.get(&lease.grant)) {
                Some(moved_before) => moved_before.granted,
                None => (before.map_or(0, |it| it.index), lease.from),
            };
            let shard = lease.to;
            (by_queue.entry(lease.queue).or_default()).insert(lease.grant, MovedLease { granted, shard });
            (self.moves.holders).extend(lease.session.map(|session| (session, shard)));
        }
        by_queue
    }

    /// Answers the lease calls that wait here. The root has had no current prefetch of a placed queue's consumers, so those
    /// of a queue that arrives wait until their nodes have set it. Link credit holds for one group, so it ends with any move.
    fn hand_over_recipients(&mut self, id: QueueId, has_arrived: bool) {
        for recipient in Vec::from_iter(self.existing_queue(id).recipients.values().copied()) {
            if let Recipient::Waiter(client, sequence) = recipient {
                self.answer(client, sequence, Vec::new());
            }
        }
        for (session, consumer) in self.existing_queue(id).consumers.clone() {
            self.moves.regrouped_at = self.index;
            self.reset_link_credit(session, consumer);
            if has_arrived {
                drop(self.set_credit(session, consumer, 0));
                self.redeliver_moved(session, consumer, id);
            }
        }
    }

    fn cancel(&mut self, reason: &str) {
        let members = self.moves.current.as_ref().map(|it| it.members(self));
        for node in members.into_iter().flatten() {
            let placement = self.placement_of_node(node).cloned();
            self.revise(placement.as_ref(), node);
            // The bind is repeated, and must not begin the same move again.
            if self.moves.current.as_ref().is_some_and(|it| it.request.is_none()) {
                self.set_placement(node, placement.clone(), Some(PlacedBy::Use));
            }
            match node {
                Node::Queue(id) => {
                    if placement.is_some() {
                        self.discard_messages(id);
                    }
                    self.set_seal(id, None);
                }
                Node::Exchange(id) => self.discard_window_if_placed(id),
            }
        }
        if let Some(ended) = self.moves.current.take() {
            self.revise_placement(ended.to.as_ref());
            self.record_end(ended, Some(reason.to_owned()));
        }
    }

    /// The shards of a placed exchange have its dedup ids. Those in the root would be outdated when it comes back.
    fn discard_window_if_placed(&mut self, id: ExchangeId) {
        if self.rules.has(OldRule::MoveSkipsExchanges) {
            return;
        }
        if self.exchanges.existing(id).head.settings.placement.is_some() {
            let mut window = Window::default();
            self.change_exchange_window(id, |exchange| window = std::mem::take(&mut exchange.dedup));
            self.garbage.push(Box::new(window));
        }
    }

    fn record_end(&mut self, ended: Move, undone: Option<String>) {
        if let Some(request) = ended.request {
            self.moves.last = Some(EndedMove {
                id: ended.id,
                request,
                began_at: ended.began_at,
                ended_at: self.wall_now(),
                undone,
            });
        }
    }

    fn set_placement(&mut self, node: Node, placement: Option<PlacementName>, placed_by: Option<PlacedBy>) {
        self.unindex_node(node);
        match node {
            Node::Queue(id) => {
                let settings = Arc::make_mut(&mut self.existing_queue_mut(id).head.settings);
                (settings.placement, settings.placed_by) = (placement, placed_by);
            }
            Node::Exchange(id) => {
                let settings = &mut self.exchanges.existing_mut(id).head.settings;
                (settings.placement, settings.placed_by) = (placement, placed_by);
            }
        }
        self.index_node(node);
    }
}

/// For logs.
impl fmt::Display for MoveStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin(request) | Self::BeginWithin(request, _) => {
                let MoveRequest {
                    vhost, selection, to, ..
                } = request;
                let to = if to.as_str() == ROOT {
                    "the root"
                } else {
                    to.as_str()
                };
                write!(f, "move {selection} of vhost {vhost} to {to}")
            }
            Self::Copy { id, .. } => write!(f, "start a copy for move {id}"),
            Self::Switch { .. } | Self::VerifiedSwitch { .. } => {
                f.write_str("switch the moved queues to their new placement")
            }
            Self::Cancel { id, reason } => write!(f, "undo move {id}: {reason}"),
        }
    }
}
