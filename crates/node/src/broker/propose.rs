//! The three ways in which a handle's commands reach the log. On each, the leader authorizes them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_core::Broker as State;
use quorate_core::command::{Command, LettersOf, Request, Verdict};
use quorate_core::ids::{RequestId, ShardId};
use quorate_core::outcome::Reply;
use tokio::time::Instant;

use super::{Answered, Broker, Position};
use crate::access::{Caller, Rights};
use crate::batcher::{Committed, Proposal, Sequence, Submitted};
use crate::error::BrokerError;
use crate::forward::{self, Decided, Submission};
use crate::pipeline::{Numbering, Pending};
use crate::work;

/// How long a call that is served on any node waits for a leader.
const CALL_WITHIN: Duration = Duration::from_secs(15);

/// How a handle's commands reach the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Only the leader serves them. The client follows a redirect, and retries with its own request ids.
    Redirect,
    /// This node forwards and retries each command by itself, until a deadline.
    Forward,
    /// The node's [pipeline](crate::pipeline) forwards them in order.
    Pipeline,
}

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

    pub(crate) async fn one(&self, id: Option<RequestId>, command: Command) -> Answered<Reply> {
        let (position, _, reply) = self.propose(id, command, Vec::new()).await?;
        Ok((position, reply))
    }

    /// Proposes a command whose reply has no data.
    pub(crate) async fn done(&self, id: Option<RequestId>, command: Command) -> Answered<()> {
        let (position, _) = self.one(id, command).await?;
        Ok((position, ()))
    }

    /// Proposes one command with its contents, and waits until it is applied.
    #[inline(never)]
    pub(super) fn propose(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> BoxFuture<'_, Proposed> {
        let missing = self.missing_for(&command);
        let letters = LettersOf::affected_by(&command).filter(|of| self.routes_letters(of));
        let pause = self.pause_for(&command);
        let propose = move || -> BoxFuture<'_, Proposed> {
            match self.routes_to_shards() {
                true => Box::pin(self.propose_placed(id, command, contents)),
                false => self.propose_in_group(id, command, contents),
            }
        };
        if missing.is_empty() && letters.is_none() && pause.is_none() {
            return propose();
        }
        Box::pin(async move {
            if let Some(until) = pause {
                tokio::time::sleep_until(until?).await;
            }
            self.declare_on_use(missing).await;
            if let Some(of) = letters {
                self.wait_for_letters(&of).await?;
            }
            propose().await
        })
    }

    /// [`propose`](Self::propose) in this handle's own Raft group.
    #[inline(never)]
    pub(crate) fn propose_in_group(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> BoxFuture<'_, Proposed> {
        match self.route {
            Route::Redirect => Box::pin(self.propose_here(id, command, contents)),
            Route::Forward => Box::pin(async move {
                let mut own = self.shard().request_ids.borrow();
                let (position, reply) = self.forward(&mut own.id, command, contents, &mut |_| ()).await?;
                Ok((position, false, reply))
            }),
            Route::Pipeline => Box::pin(async move {
                let pending = self.enqueue(ShardId::ROOT, command, contents).await?;
                let (position, reply) = pending.with_position().await?;
                self.dispatch().wait_applied(position.index).await;
                Ok((position, false, reply))
            }),
        }
    }

    async fn propose_here(&self, id: Option<RequestId>, command: Command, contents: Vec<Bytes>) -> Proposed {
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
        let mut submission = Submission::of(request, contents, Some(self.caller().clone()));
        submission.proposal.checked_bytes()?;
        on_id(*id);
        let mut renew = |requests: &mut [Request]| {
            *id = self.shard().request_ids.first_request();
            on_id(*id);
            requests[0].id = Some(*id);
        };
        let decided = forward::until_applied(
            self,
            None,
            &mut submission,
            &mut renew,
            Instant::now() + CALL_WITHIN,
        );
        let decided = decided.await?;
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

    /// Authorizes a command, and submits it to the pipeline of a shard or of the root.
    pub(crate) async fn enqueue(
        &self,
        shard: ShardId,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Result<Pending, BrokerError> {
        let command = self.authorize(command).await?;
        self.enqueue_authorized(shard, Numbering::default(), command, contents)
            .await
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

    /// On the leader: submits a command without contents, in call order.
    pub(crate) async fn submit_here(
        &self,
        id: Option<RequestId>,
        command: Command,
    ) -> Result<Submitted, BrokerError> {
        let requests = vec![self.rights_on_leader()?.request(id, command)?];
        let (proposal, sequence) = (
            Proposal {
                requests,
                contents: Vec::new(),
            },
            Sequence::default(),
        );
        self.shard()
            .batcher
            .submit(proposal, 0, &sequence, self.deadline())
            .await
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
