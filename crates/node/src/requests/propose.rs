//! How a caller's commands reach a Raft group's leader.
//!
//! Every function here acts for the caller, and the leader authorizes the command. A function that proposes a command
//! of the node itself, which nobody authorizes, has `own` in its name.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use quorate_core::command::{Command, LettersOf, Request};
use quorate_core::ids::{RequestId, ShardId};
use quorate_core::outcome::Reply;
use tokio::time::Instant;

use super::Requester;
use crate::access::Rights;
use crate::common::caller::Route;
use crate::common::error::BrokerError;
use crate::common::position::{Answered, Position};
use crate::groups::{Link, Pending, Sender, Submitter, is_refused_by_alarm, until_applied};
use crate::shard::batcher::{Proposal, Sequence};
use crate::shard::forward::{Submission, transfer};
use crate::shard::work;

/// How long a call that is served on any node waits for a leader. The time for its contents is added.
pub(crate) const CALL_WITHIN: Duration = Duration::from_secs(15);

/// How long a call waits for buffer space in the pipeline to a shard.
const ENQUEUE_WITHIN: Duration = Duration::from_secs(2);

/// The log position of a command, whether it repeated an earlier request, and its reply.
pub(crate) type Proposed = Result<(Position, bool, Reply), BrokerError>;

impl Requester {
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
            let enqueued = tokio::time::timeout(ENQUEUE_WITHIN, enqueued).await;
            let pending = enqueued.map_err(|_| BrokerError::Overloaded)??;
            answer_in_time(
                self.groups().link(shard),
                pending,
                self.shard().deadline(),
                extension,
            )
            .await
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
            let answer = answer_in_time(
                self.groups().link(shard),
                pending,
                self.shard().deadline(),
                Duration::ZERO,
            );
            return Ok(Box::pin(answer));
        }
        let request = self.request(id, command);
        let work = self
            .member
            .admit(&self.rights_on_leader()?, None, &request, &[], None)?;
        let (requests, contents) = (vec![request], Vec::new());
        let (batcher, sequence) = (&self.shard().batcher, Sequence::default());
        let submitted = batcher.submit(
            Proposal { requests, contents },
            work,
            &sequence,
            self.shard().deadline(),
        );
        let submitted = submitted.await?;
        Ok(Box::pin(async move {
            let (position, outcome) = submitted.answer().await?.into_answer();
            Ok((position, outcome?))
        }))
    }

    /// Refuses a command that a shard is known not to take, so that its caller knows that nothing was applied. The root's
    /// [`Route`] has checks of its own.
    pub(super) async fn check_in(
        &self,
        shard: ShardId,
        command: &Command,
        waits_for_election: bool,
    ) -> Result<(), BrokerError> {
        if shard == ShardId::ROOT {
            return Ok(());
        }
        match self.uses_callers_ids() {
            true => self.member.check_serving()?,
            false => self.member.check_open()?,
        }
        self.check_before_forwarding(command).await?;
        let leader = match waits_for_election {
            // Discarded: None becomes the same error.
            true => self.groups().wait_for_leader(shard).await.ok(),
            false => self.groups().link(shard).leader(),
        };
        leader.map(drop).ok_or(BrokerError::ShardUnavailable(shard))
    }

    /// Proposes a command in the Raft group of its member, by its [`Route`].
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
                self.shard().dispatch().wait_applied(position.index).await;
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
        let alarm = match is_refused_by_alarm(&command) {
            true => self.member.alarm().await?,
            false => None,
        };
        let request = self.request(id, command);
        let work = self.member.admit(
            &self.rights_on_leader()?,
            alarm.as_deref(),
            &request,
            &contents,
            None,
        )?;
        let id = request.id;
        let proposal = Proposal {
            requests: vec![request],
            contents,
        };
        let committed = self
            .shard()
            .batcher
            .propose_admitted(proposal, work, self.shard().deadline())
            .await?;
        self.member.check_retry(id, &committed).await?;
        let is_repeated = !committed.repeated.is_empty();
        let (position, outcome) = committed.into_answer();
        Ok((position, is_repeated, outcome?))
    }

    /// Sends one command to the leader under a request id of this node. `on_id` is called with each id that is used.
    pub(crate) async fn forward(
        &self,
        id: &mut RequestId,
        command: Command,
        contents: Vec<Bytes>,
        on_id: &mut (dyn FnMut(RequestId) + Send),
    ) -> Answered<Reply> {
        self.member.check_open()?;
        let request = Request {
            id: Some(*id),
            command: self.authorize(command).await?,
        };
        // The leader would refuse it too, but only after the transfer.
        work::weight(self.consensus(), self.groups().limits(), &request.command)?;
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
        let decided = until_applied(
            &self.member,
            None,
            &mut submission,
            &mut renew,
            on_failure,
            deadline + extension,
        );
        // The retries end by themselves, and know whether anything was sent. This ends them sooner if the leader is gone.
        let given_up_at = deadline + self.groups().election_time(self.consensus().shard());
        let decided = transfer::within(given_up_at, extension + CALL_WITHIN, has_leader, decided).await;
        let decided = decided.ok_or_else(|| BrokerError::Unknown("no leader has answered".to_owned()))??;
        let applied = self.shard().dispatch().wait_applied(decided.committed.index);
        let answered = decided.into_answers().next().expect("one answer for one request");
        // The contents are read from this node's log, and a revocation before the grant is then applied too.
        if let Ok((_, Reply::Leased(leased))) = &answered
            && !leased.is_empty()
            && tokio::time::timeout_at(self.shard().deadline(), applied)
                .await
                .is_err()
        {
            self.shard().dispatch().release(self.route(), leased);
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
        self.submitter().submit(shard, sender, command, contents).await
    }

    /// A request id as the log has it, if those of the caller are used.
    pub(super) fn callers_id(&self, id: Option<RequestId>) -> Option<RequestId> {
        id.filter(|_| self.uses_callers_ids())
            .map(|id| self.login.scoped_request(id))
    }

    /// Checks a command before it is forwarded, so that a refusal comes in order and costs the leader nothing.
    /// This node may lag, so a refusal counts only if it stands after catching up.
    pub(crate) async fn check_before_forwarding(&self, command: &Command) -> Result<(), BrokerError> {
        if !self
            .login
            .rights()
            .is_ok_and(|rights| rights.quietly().command(command).is_ok())
        {
            self.groups().root().confirm_refusal().await?;
            self.login.rights()?.command(command)?;
        }
        Ok(())
    }

    pub(crate) async fn authorize(&self, command: Command) -> Result<Command, BrokerError> {
        self.check_before_forwarding(&command).await?;
        Ok(self.login.complete_declare(command))
    }

    /// Submits a command of the node itself, without contents. It follows the earlier commands of the caller's connection.
    pub(crate) fn submit_own(&self, shard: ShardId, command: Option<Command>) -> Pending {
        self.submitter().submit_own(shard, command)
    }

    pub(crate) fn submitter(&self) -> Submitter<'_> {
        Submitter {
            groups: self.groups(),
            caller: self.caller(),
            order: self.order(),
        }
    }

    /// The request as it goes into the log, once it is [admitted](crate::groups::Member::admit).
    pub(crate) fn request(&self, id: Option<RequestId>, command: Command) -> Request {
        Request {
            id: id.map(|id| self.login.scoped_request(id)),
            command: self.login.complete_declare(command),
        }
    }

    /// The caller's rights, for a command that is proposed on this node. Only a leader's state is current.
    pub(crate) fn rights_on_leader(&self) -> Result<Rights<'_>, BrokerError> {
        self.member.check_serving()?;
        self.member.check_leading()?;
        self.login.rights()
    }

    /// Runs a command of the node itself in the root, after the earlier commands of the caller's connection. Waits until this node
    /// has applied them all.
    pub(crate) async fn execute_own(&self, command: Option<Command>) -> Result<Reply, BrokerError> {
        let (position, reply) = self.submit_own(ShardId::ROOT, command).with_position().await?;
        self.shard().dispatch().wait_applied(position.index).await;
        Ok(reply)
    }

    /// Waits until the dead letters that these queues have now, after the caller's earlier commands, are read and routed.
    pub(crate) async fn wait_for_letters(&self, of: &LettersOf) -> Result<(), BrokerError> {
        match self.route() {
            Route::Redirect => {}
            Route::Forward => self.groups().root().catch_up().await?,
            Route::Pipeline => self.execute_own(None).await.map(drop)?,
        }
        self.member.wait_for_letters(of).await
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
