//! Holds the name of a stream's reader, and stores its offset.
//!
//! A task waits until no reader has the name, and claims it for a session of its own. So the name is free again whenever a session
//! would end: with its reader, or with its node. The task waits again if it loses the name, and fails if the name is another user's.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::MachineVersion;
use quorate_core::command::Command;
use quorate_core::ids::{QueueId, QueueName, SessionId, ShardId};
use quorate_core::outcome::Rejection;
use quorate_core::stream::{NamedReader, ReaderCaller, ReaderChange};
use quorate_mutants::mutant;
use tokio::sync::watch;

use crate::common::error::BrokerError;
use crate::common::wait;
use crate::requests::Requester;
use crate::services::session::Session;

/// An active reader's offset is stored this often, if it has changed. A waiting reader looks at its name as often.
const STORE_EVERY: Duration = Duration::from_millis(250);
/// A reader that has ended keeps its name for at most this long, while its client can still settle deliveries. Frameworks cancel their
/// consumers first, and then finish their work.
const SETTLE_WITHIN: Duration = Duration::from_secs(5);

/// One period in which a reader has its name, with the messages that it has not acked. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Claim(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    session: SessionId,
    /// As it was at the claim.
    caller: ReaderCaller,
    start: u64,
    has_ended: AtomicBool,
    acks: Mutex<Acks>,
    /// Each [`Unsettled`] has a receiver.
    deliveries: watch::Sender<()>,
}

/// A delivery of a connection's named reader. If it is dropped, the stored offset stays before it.
#[derive(Debug)]
pub struct Unsettled {
    claim: Claim,
    offset: u64,
    _held: watch::Receiver<()>,
}

#[derive(Debug)]
struct Acks {
    /// Those of one page, and of the consumer's prefetch.
    unsettled: BTreeSet<u64>,
    /// The offset after the last page.
    read_to: u64,
    /// The lowest offset that was settled without an ack.
    first_returned: Option<u64>,
}

/// The state of a reader's name.
#[derive(Clone, Debug)]
pub(crate) enum ClaimState {
    Starting,
    Waiting,
    Active(Claim),
    Failed(BrokerError),
}

/// What a reader claims.
pub(crate) struct ReaderName {
    pub(crate) queue: QueueName,
    pub(crate) stream: QueueId,
    pub(crate) name: String,
    /// The offset of a name that is new.
    pub(crate) start: u64,
}

impl Claim {
    /// Lets a client store an offset. It differs between any two claims, and is never 0.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.0.session.0
    }

    /// Whether the reader has lost its name, so that its remaining messages belong to the next reader.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.has_ended.load(Ordering::Relaxed)
    }

    /// Notes that a connection's reader sends a message of its page to the client.
    #[must_use]
    pub fn deliver(&self, offset: u64) -> Unsettled {
        Unsettled {
            claim: self.clone(),
            offset,
            _held: self.0.deliveries.subscribe(),
        }
    }

    /// The stored offset at the claim.
    pub(crate) fn start(&self) -> u64 {
        self.0.start
    }

    /// Adds a page, with the offsets that the client must settle.
    pub(crate) fn add_page(&self, offsets: impl Iterator<Item = u64>, next_offset: u64) {
        let mut acks = self.0.acks.lock();
        acks.unsettled.extend(offsets);
        acks.read_to = next_offset;
    }

    fn new(session: SessionId, caller: ReaderCaller, start: u64) -> Self {
        let acks = Acks {
            unsettled: BTreeSet::new(),
            read_to: start,
            first_returned: None,
        };
        Self(Arc::new(Shared {
            session,
            caller,
            start,
            has_ended: AtomicBool::new(false),
            acks: Mutex::new(acks),
            deliveries: watch::Sender::new(()),
        }))
    }

    /// The offset of the first message that is not done.
    fn offset(&self) -> u64 {
        let acks = self.0.acks.lock();
        let unacked = acks
            .unsettled
            .first()
            .copied()
            .into_iter()
            .chain(acks.first_returned);
        (unacked.min().filter(|_| !mutant!("offset-passes-unacked"))).unwrap_or(acks.read_to)
    }
}

impl Unsettled {
    /// The stored offset stays before a message that is not done.
    pub fn settle(self, is_done: bool) {
        let (mut acks, offset) = (self.claim.0.acks.lock(), self.offset);
        if acks.unsettled.remove(&offset) && !is_done {
            acks.first_returned = Some(acks.first_returned.map_or(offset, |first| first.min(offset)));
        }
    }
}

impl ReaderName {
    /// Starts the task. It stores the last offset and frees the name when the receiver is dropped.
    pub(crate) fn hold(self, requester: &Requester) -> watch::Receiver<ClaimState> {
        let (claim_state, receiver) = watch::channel(ClaimState::Starting);
        let requester = requester.without_expiry();
        tokio::spawn(async move {
            while !claim_state.is_closed() {
                if let Err(error) = self.take_turn(&requester, &claim_state).await {
                    claim_state.send_replace(ClaimState::Failed(error));
                    return;
                }
            }
        });
        receiver
    }

    /// Waits for the name, and holds it until it is lost or the reader ends.
    async fn take_turn(
        &self,
        requester: &Requester,
        claim_state: &watch::Sender<ClaimState>,
    ) -> Result<(), BrokerError> {
        let id = SessionId(rand::random::<u64>().max(1));
        let requester = &requester.for_connection(id);
        let turn = async {
            loop {
                self.check_access(requester, id).await?;
                if !self.is_taken(requester) {
                    break;
                }
                claim_state.send_if_modified(|claim_state| {
                    !matches!(
                        std::mem::replace(claim_state, ClaimState::Waiting),
                        ClaimState::Waiting
                    )
                });
                tokio::time::sleep(STORE_EVERY).await;
            }
            Session::open(requester, id).await
        };
        let (_, mut session) = tokio::select! {
            biased;
            () = claim_state.closed() => return Ok(()),
            opened = turn => opened?,
        };
        let result = tokio::select! {
            biased;
            () = reader_ended(claim_state) => Ok(()),
            // It has no consumers, and this keeps it attached.
            failed = session.wait_for_event(false) => failed,
            ended = self.claim_and_store(requester, id, claim_state) => ended,
        };
        if let ClaimState::Active(claim) = claim_state.send_replace(ClaimState::Waiting) {
            claim.0.has_ended.store(true, Ordering::Relaxed);
            let store = self.store_command(requester, &claim);
            // Discarded: without it, the next reader repeats the last messages. The end of the session follows it.
            drop(store.map(|store| requester.submit_own(ShardId::ROOT, Some(store))));
        }
        result
    }

    /// Returns when another session has the name.
    async fn claim_and_store(
        &self,
        requester: &Requester,
        session: SessionId,
        claim_state: &watch::Sender<ClaimState>,
    ) -> Result<(), BrokerError> {
        let caller = requester.login().rights()?.reader_caller(&self.queue);
        execute(requester, self.command(requester, self.claim(session), &caller)).await?;
        let Some(reader) = self.held_by(requester, session) else {
            return Ok(());
        };
        let claim = Claim::new(session, caller, reader.offset);
        claim_state.send_replace(ClaimState::Active(claim.clone()));
        while let Some(reader) = self.held_by(requester, session) {
            // It has another user's name only for as long as it may configure the stream.
            if reader.owner.is_some() && reader.owner.as_deref() != claim.0.caller.user.as_ref() {
                self.check_access(requester, session).await?;
            }
            tokio::time::sleep(STORE_EVERY).await;
            if let Some(store) = self.store_command(requester, &claim) {
                execute(requester, store).await?;
            }
        }
        Ok(())
    }

    /// Fails if the caller may not claim the name.
    async fn check_access(&self, requester: &Requester, session: SessionId) -> Result<(), BrokerError> {
        // The check is by the requester's rights, whichever caller the command has.
        let claim = self.command(requester, self.claim(session), &ReaderCaller::default());
        requester.check_before_forwarding(&claim).await
    }

    /// None unless the claim is current, and there is something to store: a higher offset, or the owner of a name that was claimed
    /// before machine version 7.
    fn store_command(&self, requester: &Requester, claim: &Claim) -> Option<Command> {
        let (session, offset, caller) = (claim.0.session, claim.offset(), &claim.0.caller);
        let stored = self.held_by(requester, session)?;
        let lacks_owner = stored.owner.is_none()
            && caller.user.is_some()
            && requester.groups().root().machine_version() >= MachineVersion::V7;
        (offset > stored.offset || lacks_owner)
            .then(|| self.command(requester, ReaderChange::Store { session, offset }, caller))
    }

    fn claim(&self, session: SessionId) -> ReaderChange {
        let (stream, start) = (self.stream, self.start);
        ReaderChange::Claim {
            session,
            stream,
            start,
        }
    }

    fn command(&self, requester: &Requester, change: ReaderChange, caller: &ReaderCaller) -> Command {
        (requester.login()).reader_command(self.queue.clone(), self.name.clone(), change, caller.clone())
    }

    fn is_taken(&self, requester: &Requester) -> bool {
        let active = |state: &quorate_core::StateMachine| {
            state.active_reader(state.named_reader(self.stream, &self.name)?)
        };
        requester.groups().look_at_root(active).is_some()
    }

    fn held_by(&self, requester: &Requester, session: SessionId) -> Option<NamedReader> {
        let reader =
            (requester.groups()).look_at_root(|state| state.named_reader(self.stream, &self.name).cloned());
        reader.filter(|reader| reader.session == Some(session))
    }
}

/// Waits until the reader is dropped, and its client has settled or given up its deliveries.
async fn reader_ended(claim_state: &watch::Sender<ClaimState>) {
    claim_state.closed().await;
    let last = claim_state.borrow().clone();
    if let ClaimState::Active(claim) = last {
        wait::at_most(SETTLE_WITHIN, claim.0.deliveries.closed()).await;
    }
}

/// A command that lost a race or has an unknown outcome is no error, because the caller reads the state afterwards.
async fn execute(requester: &Requester, command: Command) -> Result<(), BrokerError> {
    match requester.execute_own(Some(command)).await {
        Err(
            BrokerError::Rejected(
                Rejection::ReaderActive(..)
                | Rejection::StaleReader(..)
                | Rejection::ForeignReader(..)
                | Rejection::SessionNotFound,
            )
            | BrokerError::Unknown(_),
        ) => requester.execute_own(None).await.map(drop),
        result => result.map(drop),
    }
}
