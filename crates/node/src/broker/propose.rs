//! How a handle's commands reach a Raft group's leader.
//!
//! Every function here acts for the handle's caller, and the leader authorizes the command. A function that proposes a command
//! of the node itself, which nobody authorizes, has `own` in its name.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use quorate_core::command::{Command, LettersOf, Request, Verdict};
use quorate_core::ids::{RequestId, ShardId};
use quorate_core::outcome::Reply;
use quorate_core::{Broker as State, Partial};
use tokio::time::Instant;

use super::{Answered, Broker, Position, Route, unexpected};
use crate::access::{Caller, Rights};
use crate::error::BrokerError;
use crate::pipeline::{Pending, Sender};
use crate::placed::{DeleteIfEmpty, Link, PATIENCE};
use crate::shard::batcher::{Committed, Proposal, Sequence};
use crate::shard::forward::{Decided, Submission, transfer};
use crate::shard::work;

/// How long a call that is served on any node waits for a leader. The time for its contents is added.
const CALL_WITHIN: Duration = Duration::from_secs(15);

/// The log position of a command, whether it repeated an earlier request, and its reply.
pub(crate) type Proposed = Result<(Position, bool, Reply), BrokerError>;

impl Broker {
    /// A handle whose commands, such as publish, lease and settle, are served whether or not this node leads.
    /// The node retries them across leader changes under request ids of its own, and ignores the caller's.
    #[must_use]
    pub fn on_any_node(&self) -> Self {
        Self {
            route: Route::Forward,
            ..self.clone()
        }
    }

    /// Proposes a command in the groups that it concerns, and waits until it is applied.
    pub(crate) fn propose(&self, id: Option<RequestId>, command: Command) -> BoxFuture<'_, Answered<Reply>> {
        self.propose_with_contents(id, command, Vec::new())
    }

    /// [`propose`](Self::propose) for a command whose reply has no data.
    pub(crate) async fn propose_change(&self, id: Option<RequestId>, command: Command) -> Answered<()> {
        let (position, _) = self.propose(id, command).await?;
        Ok((position, ()))
    }

    #[inline(never)]
    pub(super) fn propose_with_contents(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> BoxFuture<'_, Answered<Reply>> {
        Box::pin(async move {
            self.prepare(&command).await?;
            self.propose_in_its_groups(id, command, contents).await
        })
    }

    /// Proposes the delete of a queue or a vhost. Returns the number of messages deleted, marked if that is not current.
    #[inline(never)]
    pub(crate) fn propose_delete(
        &self,
        id: Option<RequestId>,
        command: Command,
    ) -> BoxFuture<'_, Answered<(u64, Option<Partial>)>> {
        Box::pin(async move {
            self.prepare(&command).await?;
            let if_empty = DeleteIfEmpty::of(&command).filter(|_| self.has_placements());
            if if_empty.is_some() {
                self.catch_up_if_possible().await;
            }
            let delete = || async {
                // A move changes which groups count the messages, and could end between the count and the delete.
                if let Err(moving) = self.look_at_root(|state| state.check_command_not_moving(&command)) {
                    self.check_before_forwarding(&command).await?;
                    self.confirm_refusal().await?;
                    return Err(moving.into());
                }
                let (placed, partial) = self.count_placed(&command).await?;
                let propose = async { self.propose_once(id, command.clone(), Vec::new()).await };
                let answer = match &if_empty {
                    Some(asked) => Box::pin(self.when_empty(asked, propose)).await?,
                    None => propose.await?,
                };
                match answer {
                    (position, Reply::Deleted { count }) => Ok((position, (count + placed, partial))),
                    (_, other) => Err(unexpected(&other)),
                }
            };
            self.across_moves(delete).await
        })
    }

    /// Waits for the caller's pace, for built-in objects, and for the dead letters that the command would affect.
    async fn prepare(&self, command: &Command) -> Result<(), BrokerError> {
        if let Some(until) = self.pause_for(command) {
            tokio::time::sleep_until(until?).await;
        }
        self.declare_on_use(self.missing_for(command)).await;
        match LettersOf::affected_by(command).filter(|of| self.routes_letters(of)) {
            Some(of) => self.wait_for_letters(&of).await,
            None => Ok(()),
        }
    }

    /// Proposes a command in one group. In a shard, a connection waits for as long as the pipeline retries. A call is refused
    /// while the shard has no leader, and ends at its deadline.
    #[inline(never)]
    pub(crate) fn propose_in(
        &self,
        shard: ShardId,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> BoxFuture<'_, Answered<Reply>> {
        if shard == ShardId::ROOT {
            let proposed = self.propose_as_member(id, command, contents);
            return Box::pin(proposed.map_ok(|(position, _, reply)| (position, reply)));
        }
        Box::pin(async move {
            if !self.caller().is_call() {
                let pending = self.enqueue(shard, Sender::default(), command, contents).await?;
                return pending.with_position().await;
            }
            self.check_in(shard, &command, !self.uses_callers_ids()).await?;
            let extension = transfer::time_for(&contents);
            let enqueued = self.enqueue(shard, Sender::call(id), command, contents);
            let enqueued = tokio::time::timeout(PATIENCE, enqueued).await;
            let pending = enqueued.map_err(|_| BrokerError::Overloaded)??;
            answer_in_time(self.link(shard), pending, self.deadline(), extension).await
        })
    }

    /// Submits a native client's command that has no contents, in call order. Returns the future of its answer.
    pub(super) async fn submit_in(
        &self,
        shard: ShardId,
        id: Option<RequestId>,
        command: Command,
    ) -> Result<BoxFuture<'static, Answered<Reply>>, BrokerError> {
        if shard != ShardId::ROOT {
            let pending = self.enqueue(shard, Sender::call(id), command, Vec::new()).await?;
            let answer = answer_in_time(self.link(shard), pending, self.deadline(), Duration::ZERO);
            return Ok(Box::pin(answer));
        }
        let (requests, contents) = (vec![self.rights_on_leader()?.request(id, command)?], Vec::new());
        let (batcher, sequence) = (&self.shard().batcher, Sequence::default());
        let submitted = batcher.submit(Proposal { requests, contents }, 0, &sequence, self.deadline());
        let submitted = submitted.await?;
        Ok(Box::pin(async move {
            let (position, outcome) = submitted.answer().await?.into_answer();
            Ok((position, outcome?))
        }))
    }

    /// Refuses a command that a shard is known not to take, so that its caller knows that nothing was applied. The root's
    /// [`Route`] has checks of its own.
    pub(crate) async fn check_in(
        &self,
        shard: ShardId,
        command: &Command,
        waits_for_election: bool,
    ) -> Result<(), BrokerError> {
        if shard == ShardId::ROOT {
            return Ok(());
        }
        match self.uses_callers_ids() {
            true => self.check_serving()?,
            false => self.check_open()?,
        }
        self.check_before_forwarding(command).await?;
        let leader = match waits_for_election {
            true => self.wait_for_leader(shard).await.ok(),
            false => self.link(shard).leader(),
        };
        leader.map(drop).ok_or(BrokerError::ShardUnavailable(shard))
    }

    /// Proposes a command in the Raft group that this handle is bound to, by the handle's [`Route`].
    #[inline(never)]
    pub(crate) fn propose_as_member(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> BoxFuture<'_, Proposed> {
        match self.route {
            Route::Redirect => Box::pin(self.propose_as_leader(id, command, contents)),
            Route::Forward => Box::pin(async move {
                let mut own = self.shard().request_ids.borrow();
                let (position, reply) = self.forward(&mut own.id, command, contents, &mut |_| ()).await?;
                Ok((position, false, reply))
            }),
            Route::Pipeline => Box::pin(async move {
                let pending = self
                    .enqueue(ShardId::ROOT, Sender::default(), command, contents)
                    .await?;
                let (position, reply) = pending.with_position().await?;
                self.dispatch().wait_applied(position.index).await;
                Ok((position, false, reply))
            }),
        }
    }

    async fn propose_as_leader(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Proposed {
        if is_refused_by_alarm(&command) {
            let scoped = id.map(|id| self.scoped_request(id));
            self.check_alarm(self.alarm().await?.as_deref(), scoped)?;
        }
        let request = self.rights_on_leader()?.request(id, command)?;
        if !contents.is_empty() {
            work::weight(self.consensus(), &request.command)?;
        }
        let requests = vec![request];
        let proposed = self
            .shard()
            .batcher
            .propose(Proposal { requests, contents }, self.deadline());
        let committed = proposed.await?;
        self.check_retry(id, &committed).await?;
        let is_repeated = !committed.repeated.is_empty();
        let (position, outcome) = committed.into_answer();
        Ok((position, is_repeated, outcome?))
    }

    /// Sends one command to the leader under a request id of this node. `on_id` is called with each id that is used.
    pub(super) async fn forward(
        &self,
        id: &mut RequestId,
        command: Command,
        contents: Vec<Bytes>,
        on_id: &mut (dyn FnMut(RequestId) + Send),
    ) -> Answered<Reply> {
        self.check_open()?;
        let request = Request {
            id: Some(*id),
            command: self.authorize(command).await?,
        };
        work::weight(self.consensus(), &request.command)?;
        let has_leader = || self.consensus().hears_leader();
        let extension = if has_leader() {
            transfer::time_for(&contents)
        } else {
            Duration::ZERO
        };
        let mut submission = Submission::of(request, contents, Some(self.caller().clone()));
        submission.proposal.checked_bytes()?;
        on_id(*id);
        let mut renew = |requests: &mut [Request]| {
            *id = self.shard().request_ids.first_request();
            on_id(*id);
            requests[0].id = Some(*id);
        };
        let (deadline, on_failure) = (Instant::now() + CALL_WITHIN, &mut |_: &[Request]| ());
        let decided = super::until_applied(
            self,
            None,
            &mut submission,
            &mut renew,
            on_failure,
            deadline + extension,
        );
        // The retries end by themselves, and know whether anything was sent. This ends them sooner if the leader is gone.
        let decided =
            transfer::within(deadline + PATIENCE, extension + CALL_WITHIN, has_leader, decided).await;
        let decided = decided.ok_or_else(|| BrokerError::Unknown("no leader has answered".to_owned()))??;
        let applied = self.dispatch().wait_applied(decided.committed.index);
        let answered = decided.into_answers().next().expect("one answer for one request");
        // The contents are read from this node's log, and a revocation before the grant is then applied too.
        if let Ok((_, Reply::Leased(leased))) = &answered
            && !leased.is_empty()
            && tokio::time::timeout_at(self.deadline(), applied).await.is_err()
        {
            self.dispatch().release(self.route(), leased);
            return Err(BrokerError::NotCurrent);
        }
        answered
    }

    /// Submits a command to the pipeline of a group. One with contents waits for buffer space.
    pub(crate) async fn enqueue(
        &self,
        shard: ShardId,
        mut sender: Sender,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Result<Pending, BrokerError> {
        let command = self.authorize(command).await?;
        sender.id = self.callers_id(sender.id);
        self.pipeline(shard).submit(self, sender, command, contents).await
    }

    /// A request id as the log has it, if this handle uses those of its caller.
    pub(crate) fn callers_id(&self, id: Option<RequestId>) -> Option<RequestId> {
        id.filter(|_| self.uses_callers_ids())
            .map(|id| self.scoped_request(id))
    }

    /// Checks a command before it is forwarded, so that a refusal comes in order and costs the leader nothing.
    /// This node may lag, so a refusal counts only if it stands after catching up.
    pub(crate) async fn check_before_forwarding(&self, command: &Command) -> Result<(), BrokerError> {
        let check = || self.rights()?.command(command);
        if check().is_err() {
            self.confirm_refusal().await?;
            check()?;
        }
        Ok(())
    }

    async fn authorize(&self, command: Command) -> Result<Command, BrokerError> {
        self.check_before_forwarding(&command).await?;
        Ok(self.complete_declare(command))
    }

    /// The caller's rights, for a command that is proposed on this node. Only a leader's state is current.
    pub(crate) fn rights_on_leader(&self) -> Result<Rights<'_>, BrokerError> {
        self.check_serving()?;
        self.check_leading()?;
        self.rights()
    }

    fn check_leading(&self) -> Result<(), BrokerError> {
        match self.shard().is_leading() {
            true => Ok(()),
            false => Err(self.shard().redirect_or(BrokerError::NoLeader)),
        }
    }

    /// On the leader: proposes those requests of a node that their callers may make, and refuses the others.
    pub(crate) async fn decide(
        &self,
        submission: Submission,
        deadline: Instant,
    ) -> Result<Decided, BrokerError> {
        let Submission { proposal, callers } = submission;
        let is_call = callers.iter().flatten().any(|caller| caller.is_call());
        let publishes = || {
            proposal
                .requests
                .iter()
                .any(|request| is_refused_by_alarm(&request.command))
        };
        let alarm = if is_call && publishes() {
            self.alarm().await?
        } else {
            None
        };
        self.check_leading()?;
        let mut refused = self.refusals(&proposal, &callers, alarm.as_deref());
        // On a shard's leader the root may lag, and lack a permission that was just granted.
        let is_denied = |(_, error): &(u32, BrokerError)| {
            matches!(
                error,
                BrokerError::LoginRefused(_) | BrokerError::AccessRefused(_)
            )
        };
        if self.is_bound_to_replica() && refused.iter().any(is_denied) {
            self.catch_up_if_possible().await;
            refused = self.refusals(&proposal, &callers, alarm.as_deref());
        }
        let proposal = proposal.without(refused.iter().map(|(ordinal, _)| *ordinal));
        let committed = if proposal.requests.is_empty() {
            Committed::empty(self.consensus().with_state(State::index))
        } else {
            self.shard().batcher.propose(proposal, deadline).await?
        };
        Ok(Decided { committed, refused })
    }

    /// The requests that must not be proposed, by their places.
    fn refusals(
        &self,
        proposal: &Proposal,
        callers: &[Option<Arc<Caller>>],
        alarm: Option<&str>,
    ) -> Vec<(u32, BrokerError)> {
        let (mut refused, mut rights) = (Vec::new(), None);
        for ((ordinal, request), caller) in (0..).zip(&proposal.requests).zip(callers) {
            let Some(caller) = caller else { continue };
            // The requests of one caller come in runs.
            rights.take_if(|(known, _)| *known != caller);
            let checked = match &rights.get_or_insert_with(|| (caller, self.rights_of(caller))).1 {
                Ok(rights) => rights.command(&request.command),
                Err(error) => Err(error.clone()),
            };
            let checked =
                checked.and_then(
                    |()| match caller.is_call() && is_refused_by_alarm(&request.command) {
                        true => self.check_alarm(alarm, request.id),
                        false => Ok(()),
                    },
                );
            let checked = checked.and_then(|()| self.check_byte_quotas(request.id, &request.command));
            refused.extend(checked.err().map(|error| (ordinal, error)));
        }
        refused
    }

    /// The alarm that blocks publishes, if any. Under an alarm, this waits until all earlier publishes are
    /// applied, so that a retry can be distinguished from a new request.
    pub(crate) async fn alarm(&self) -> Result<Option<String>, BrokerError> {
        if self.consensus().alarm().is_some() {
            Box::pin(crate::watermarks::wait_out_short_alarm(self.shard())).await;
        }
        let Some(alarm) = self.consensus().alarm() else {
            return Ok(None);
        };
        self.shard().batcher.publishes_answered(self.deadline()).await?;
        // A follower redirects instead, and its state may be stale.
        Ok(self.shard().is_leading().then_some(alarm))
    }

    /// Under an alarm only retries pass, and they get their original outcome. `id` is as the log has it.
    pub(crate) fn check_alarm(&self, alarm: Option<&str>, id: Option<RequestId>) -> Result<(), BrokerError> {
        let is_repeat = |id| self.consensus().with_state(|state| state.knows_request(id));
        match alarm {
            Some(alarm) if !id.is_some_and(is_repeat) => Err(BrokerError::ResourcesLow(alarm.to_owned())),
            _ => Ok(()),
        }
    }
}

async fn answer_in_time(
    link: Arc<Link>,
    pending: Pending,
    deadline: Instant,
    extension: Duration,
) -> Answered<Reply> {
    let has_leader = || link.leader().is_some();
    let answer = transfer::within(deadline, extension, has_leader, pending.with_position()).await;
    answer.ok_or_else(|| BrokerError::Unknown(format!("shard {} has not answered in time", link.shard)))?
}

/// A transaction that acks at least as many messages as it publishes passes an alarm. It is a consumer in a
/// pipeline, and refusing it would use up the attempts of its messages.
pub(crate) fn is_refused_by_alarm(command: &Command) -> bool {
    let acks = match command {
        Command::Transact { settlements, .. } => settlements
            .iter()
            .filter(|settlement| settlement.verdict == Verdict::Ack)
            .count(),
        _ => 0,
    };
    command.contents() > acks
}
