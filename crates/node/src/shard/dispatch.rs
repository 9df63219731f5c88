//! Delivers the state machine's effects to the sessions and waiting lease calls on this node.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_core::effect::{Effect, Leased};
use quorate_core::ids::{ClientId, NodeId, RequestId, SessionId, Timestamp, Token};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::common::caller::Route;
use crate::common::position::Position;
use crate::shard::outbox::{Event, Notice, Outbox};

/// A request that waits for leases.
pub(crate) type Waiter = (ClientId, u64);

type Grant = (Position, Vec<Leased>);

/// Routes effects to this node's connections. The apply task calls it in log order, so it must never wait.
#[derive(Debug)]
pub(crate) struct Dispatch {
    node: OnceLock<NodeId>,
    sessions: Mutex<BTreeMap<SessionId, Arc<Outbox>>>,
    waiters: Mutex<Waiters>,
    /// Leases granted to callers that have stopped waiting. Bounded by their requests, at most 1,000 leases
    /// each.
    unclaimed: mpsc::UnboundedSender<(Route, Vec<Token>)>,
    /// Notified on every entry, which may have added a deadline.
    pub(crate) applied: Notify,
    /// The last entry whose effects were performed.
    index: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Waiters {
    calls: BTreeMap<Waiter, (Route, oneshot::Sender<Grant>)>,
    gone: BTreeMap<Waiter, Route>,
}

impl Dispatch {
    pub(crate) fn new() -> (Arc<Self>, mpsc::UnboundedReceiver<(Route, Vec<Token>)>) {
        let (unclaimed, receiver) = mpsc::unbounded_channel();
        let dispatch = Self {
            node: OnceLock::new(),
            sessions: Mutex::default(),
            waiters: Mutex::default(),
            unclaimed,
            applied: Notify::new(),
            index: watch::Sender::new(0),
        };
        (Arc::new(dispatch), receiver)
    }

    /// Starts performing the effects for this node. Effects before this call are replays from an earlier
    /// incarnation.
    pub(crate) fn set_node(&self, node: NodeId) {
        self.node.get_or_init(|| node);
    }

    /// Registers a session's connection. An earlier connection on this node loses the session.
    pub(crate) fn register(self: &Arc<Self>, session: SessionId) -> Registered {
        let outbox = Arc::new(Outbox::default());
        if let Some(earlier) = self.sessions.lock().insert(session, outbox.clone()) {
            earlier.lose();
        }
        Registered {
            dispatch: self.clone(),
            session,
            outbox,
        }
    }

    /// Whether this node has a connection for the session.
    pub(crate) fn holds(&self, session: SessionId) -> bool {
        self.sessions.lock().contains_key(&session)
    }

    /// Sessions attached here.
    pub(crate) fn session_count(&self) -> usize {
        self.sessions.lock().len()
    }

    /// Registers a caller that waits for leases. It replaces an earlier call with the same request id.
    pub(crate) fn wait_for_lease(self: &Arc<Self>, request: RequestId, route: Route) -> LeaseWait {
        let waiter = (request.client, request.sequence);
        let (sender, receiver) = oneshot::channel();
        let mut waiters = self.waiters.lock();
        waiters.gone.remove(&waiter);
        waiters.calls.insert(waiter, (route, sender));
        LeaseWait {
            dispatch: self.clone(),
            waiter,
            route,
            oldest_unanswered: request.oldest_unanswered,
            receiver,
            answered: false,
        }
    }

    /// Ends the attachment of a session that the leader has detached.
    pub(crate) fn lose_epoch(&self, session: SessionId, epoch: u64) {
        if let Some(outbox) = self.sessions.lock().get(&session) {
            outbox.lose_epoch(epoch);
        }
    }

    pub(crate) fn wake_sessions(&self) {
        self.sessions.lock().values().for_each(|outbox| outbox.wake());
    }

    /// Releases leases that their caller does not get.
    pub(crate) fn release(&self, route: Route, leased: &[Leased]) {
        if !leased.is_empty() {
            #[expect(clippy::let_underscore_must_use, reason = "the node has stopped")]
            let _ = self
                .unclaimed
                .send((route, leased.iter().map(|leased| leased.token).collect()));
        }
    }

    fn answer(&self, request: RequestId, leased: Vec<Leased>, position: Position) {
        let waiter = (request.client, request.sequence);
        let mut waiters = self.waiters.lock();
        let unclaimed = match waiters.calls.remove(&waiter) {
            Some((route, call)) => call
                .send((position, leased))
                .err()
                .map(|(_, leased)| (route, leased)),
            None => waiters.gone.remove(&waiter).map(|route| (route, leased)),
        };
        drop(waiters);
        if let Some((route, leased)) = unclaimed {
            self.release(route, &leased);
        }
    }

    fn push(&self, session: SessionId, epoch: u64, event: Notice, now: Timestamp) {
        if let Some(outbox) = self.sessions.lock().get(&session) {
            outbox.push(epoch, event, now);
        }
    }
}

impl Dispatch {
    /// Performs the effects of an entry.
    pub(crate) fn applied(&self, position: Position, effects: Vec<Effect>) {
        let here = self.node.get();
        for effect in effects {
            match effect {
                Effect::Deliver {
                    node,
                    session,
                    epoch,
                    consumer,
                    leased,
                } if here == Some(&node) => {
                    let deliver = Event::Deliver {
                        consumer,
                        leased,
                        position,
                        content: (),
                    };
                    self.push(session, epoch, deliver, position.at);
                }
                Effect::ConsumerCancelled {
                    node,
                    session,
                    epoch,
                    consumer,
                    queue,
                } if here == Some(&node) => {
                    self.push(session, epoch, Event::Cancelled { consumer, queue }, position.at);
                }
                Effect::LeaseAnswered {
                    node,
                    request,
                    leased,
                } if here == Some(&node) => {
                    self.answer(request, leased, position);
                }
                Effect::SessionLost { node, session, epoch } if here == Some(&node) => {
                    self.lose_epoch(session, epoch);
                }
                _ => {}
            }
        }
        self.applied.notify_one();
        self.index.send_replace(position.index);
    }

    /// The state was replaced by a snapshot, whose last entry with commands has this index.
    pub(crate) fn restored(&self, index: u64) {
        // The snapshot may skip deliveries, and it is not known which. So all sessions resume and get their
        // leases again.
        for outbox in self.sessions.lock().values() {
            outbox.lose();
        }
        self.applied.notify_one();
        self.index.send_replace(index);
    }

    /// Waits until this node has applied an entry with commands, and performed its effects.
    pub(crate) async fn wait_applied(&self, index: u64) {
        #[expect(clippy::let_underscore_must_use, reason = "the sender is in `self`")]
        let _ = self.index.subscribe().wait_for(|applied| *applied >= index).await;
    }
}

/// The outbox of a session. It receives the session's events until it is dropped.
pub(crate) struct Registered {
    dispatch: Arc<Dispatch>,
    session: SessionId,
    outbox: Arc<Outbox>,
}

impl Registered {
    /// Whether a later connection on this node has registered the same session.
    pub(crate) fn is_replaced(&self) -> bool {
        !self.is_same(self.dispatch.sessions.lock().get(&self.session))
    }

    fn is_same(&self, current: Option<&Arc<Outbox>>) -> bool {
        current.is_some_and(|current| Arc::ptr_eq(current, &self.outbox))
    }
}

impl std::ops::Deref for Registered {
    type Target = Outbox;

    fn deref(&self) -> &Outbox {
        &self.outbox
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        // Another connection may have taken over the session.
        let mut sessions = self.dispatch.sessions.lock();
        if self.is_same(sessions.get(&self.session)) {
            sessions.remove(&self.session);
        }
    }
}

/// A registered wait for leases. If it is dropped early, leases that still arrive are released.
pub(crate) struct LeaseWait {
    dispatch: Arc<Dispatch>,
    waiter: Waiter,
    route: Route,
    oldest_unanswered: u64,
    receiver: oneshot::Receiver<Grant>,
    answered: bool,
}

impl LeaseWait {
    /// Waits for the leases and the log position of their grant. The list is empty after a timeout. None if
    /// another call with the same request id has replaced this one.
    pub(crate) async fn answer(&mut self) -> Option<Grant> {
        // Discarded: None tells the caller that the outcome is unknown.
        let answer = (&mut self.receiver).await.ok();
        self.answered = true;
        answer
    }

    /// Forgets the waits that the same client has abandoned. Applying this request has dropped them from the state, so
    /// they get no more leases.
    pub(crate) fn forget_given_up(&self) {
        let given_up = (self.waiter.0, 0)..(self.waiter.0, self.oldest_unanswered);
        let gone = &mut self.dispatch.waiters.lock().gone;
        while let Some((&waiter, _)) = gone.range(given_up.clone()).next() {
            gone.remove(&waiter);
        }
    }

    /// Ends the wait because the command returned leases at once or was refused.
    pub(crate) fn settled(mut self) {
        self.answered = true;
        self.dispatch.waiters.lock().calls.remove(&self.waiter);
    }
}

impl Drop for LeaseWait {
    fn drop(&mut self) {
        if !self.answered {
            let mut waiters = self.dispatch.waiters.lock();
            if waiters.calls.remove(&self.waiter).is_some() {
                waiters.gone.insert(self.waiter, self.route);
            } else if let Ok((_, leased)) = self.receiver.try_recv() {
                self.dispatch.release(self.route, &leased);
            }
        }
    }
}
