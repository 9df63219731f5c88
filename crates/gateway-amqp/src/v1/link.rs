//! The life of a link: its attach, its tasks, and its detach.
//!
//! A link that ends first waits for its operations and for the answers to its publishes. Then it gives up its consumer, its deliveries and its
//! temporary queue, and only then is its detach sent. It is removed when the client has detached it too.

use std::collections::BTreeSet;
use std::sync::Arc;

use fe2o3_amqp_types::definitions::{self, Handle as LinkHandle, ReceiverSettleMode, SenderSettleMode};
use fe2o3_amqp_types::messaging::{Outcome, TargetArchetype};
use fe2o3_amqp_types::performatives::{Attach, Detach, Flow};
use quorate_node::connection::Connection as Handle;
use quorate_node::memory::Charge;
use quorate_node::panics;
use quorate_node::types::{ConsumerId, QueueName, Settlement};
use quorate_rabbitmq::amqp1::make_encodable;
use quorate_rabbitmq::requeue::Requeue;
use quorate_rabbitmq::table::digest;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinError};

use super::active::Activity;
use super::connection::Connection;
use super::consume::Consumer;
use super::credit::LinkCredit;
use super::deferral::Claims;
use super::error::{self, HANDLE_IN_USE, RESOURCE_LIMIT_EXCEEDED, violation};
use super::frame;
use super::handshake::CHANNEL_MAX;
use super::management::{self, Replies};
use super::publish::{MESSAGE_BYTES_MAX, Publisher};
use super::terminus::{self, Terminus};
use crate::error::{Code, Fault, Refusal, Result};
use crate::topology::Scope;

/// The most links of a connection.
pub(super) const LINKS_MAX: usize = 4096;

/// A link's number in its connection. It is also the number of its consumer, or of the channel on which it publishes, so it differs from
/// the numbers of sessions. Numbers go round, so that one is not used again soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkId(pub(super) u16);

/// The step that follows a task.
pub(super) type Finish = Box<dyn FnOnce(&mut Connection) -> Result<()> + Send>;

/// Aborts its task when it is dropped.
pub(super) struct Running(AbortHandle);

pub(super) struct Link {
    /// The node's channel for its session.
    pub(super) session: u16,
    /// The handle that names it in the node's frames.
    pub(super) handle: u32,
    /// Whether the node sends its messages.
    is_sender: bool,
    pub(super) role: Role,
    pub(super) credit: LinkCredit,
    /// The numbers of its unsettled deliveries.
    pub(super) unsettled: BTreeSet<u64>,
    /// Those that came before the answer to its attach.
    pub(super) early_claims: Claims,
    /// Its operations, and its messages that are not answered.
    pub(super) waits: usize,
    /// The queue that ends with it.
    temporary: Option<QueueName>,
    /// The first reason for its end.
    pub(super) ending: Option<Ending>,
    is_detach_sent: bool,
    /// A digest of its name, which may be long.
    name: String,
    /// Tells a later link of the same name, by being dropped, that this link has ended.
    end: watch::Sender<()>,
    _counted: Box<dyn Send + Sync>,
}

pub(super) enum Role {
    /// It is being attached, was refused, or has ended.
    None,
    Publisher(Publisher),
    Consumer(Box<Consumer>),
    Replies(Replies),
}

pub(super) enum Ending {
    ByClient { closed: bool },
    WithSession,
    Refused(Box<Refusal>),
}

impl LinkId {
    pub(super) const FIRST: Self = Self(CHANNEL_MAX + 2);

    pub(super) fn consumer(self) -> ConsumerId {
        ConsumerId::in_group(0, self.0)
    }

    pub(super) fn of_consumer(consumer: ConsumerId) -> Self {
        Self(consumer.0 as u16)
    }
}

/// What an ending link has to give up.
pub(super) struct Release {
    id: LinkId,
    is_consumer: bool,
    temporary: Option<QueueName>,
}

/// The link is gone for its client, so this ends the connection, which releases the same.
fn not_released(_: Fault) -> Fault {
    Code::InternalError.because("could not release the queue of a detached link")
}

impl Link {
    /// Whether it ends by a detach, and not with its session or its connection.
    pub(super) fn is_detached(&self) -> bool {
        matches!(self.ending, Some(Ending::ByClient { .. } | Ending::Refused(_)))
    }

    /// Whether the node's deliveries on it are sent settled. Replies always are.
    pub(super) fn sends_settled(&self) -> bool {
        !matches!(&self.role, Role::Consumer(consumer) if !consumer.is_settled)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Connection {
    /// `decoded` is the memory of the attach.
    pub(super) fn on_attach(&mut self, channel: u16, attach: Attach, decoded: Option<Charge>) -> Result<()> {
        let id = self.add_link(channel, &attach)?;
        let mut answer = answer_to(&attach, self.links[&id].handle);
        let (consumer_timeout, predecessors) = (self.consumer_timeout, self.predecessors(id));
        // A client may send its first request without waiting for the answer.
        if predecessors.is_empty() && management::is_meant(&attach) {
            let opened = management::attach(&attach, &mut answer);
            return self.finish_attach(id, answer, opened);
        }
        let open = async move |handle| {
            for mut predecessor in predecessors {
                // Discarded: it only ends.
                drop(predecessor.changed().await);
            }
            let opened = match management::is_meant(&attach) {
                true => management::attach(&attach, &mut answer),
                false => terminus::open(Scope::new(handle), id, attach, &mut answer, consumer_timeout).await,
            };
            drop(decoded);
            (answer, opened)
        };
        self.wait_for(id, open, move |connection, (answer, opened)| {
            connection.finish_attach(id, answer, opened)
        });
        Ok(())
    }

    /// The ends of the links with this link's name or handle that the client has detached. A client would take the answer to its new attach for a
    /// frame of an old link whose detach it has not got.
    fn predecessors(&self, id: LinkId) -> Vec<watch::Receiver<()>> {
        let new = &self.links[&id];
        let same = (self.detached.iter().map(|id| &self.links[id])).filter(|old| {
            old.is_sender == new.is_sender && old.name == new.name
                || (old.session, old.handle) == (new.session, new.handle)
        });
        same.map(|old| old.end.subscribe()).collect()
    }

    fn add_link(&mut self, channel: u16, attach: &Attach) -> Result<LinkId> {
        let too_many = || {
            violation(
                RESOURCE_LIMIT_EXCEEDED,
                format_args!(
                    "a connection has at most {LINKS_MAX} links, and a session those up to its handle-max"
                ),
            )
        };
        if self.links.len() >= LINKS_MAX {
            return Err(too_many());
        }
        let _counted = self
            .handle
            .count_link()
            .map_err(|error| Code::NotAllowed.because(error))?;
        let mut numbers = (self.last_link.0..=u16::MAX)
            .skip(1)
            .chain(LinkId::FIRST.0..)
            .map(LinkId);
        let id = numbers
            .find(|id| !self.links.contains_key(id))
            .expect("there are more numbers than links");
        let session = self
            .sessions
            .get_mut(&channel)
            .expect("a client's channel leads to a session");
        let remote_handle = attach.handle.0;
        if session.attached.contains_key(&remote_handle) {
            return Err(violation(
                HANDLE_IN_USE,
                format_args!("a link has the handle {remote_handle}"),
            ));
        }
        let mut handles = [remote_handle].into_iter().chain(0..=session.handle_max);
        let handle =
            handles.find(|handle| *handle <= session.handle_max && !session.links.contains_key(handle));
        // The client has a handle again as soon as it has sent a detach. The link then waits for the node's.
        let mut ending = session
            .links
            .iter()
            .filter(|(_, old)| self.detached.contains(old));
        let handle = handle.or_else(|| Some(*ending.next()?.0)).ok_or_else(too_many)?;
        session.attached.insert(remote_handle, id);
        session.links.insert(handle, id);
        let is_sender = attach.role == definitions::Role::Receiver;
        let link = Link {
            session: channel,
            handle,
            is_sender,
            role: Role::None,
            credit: LinkCredit::new(attach.initial_delivery_count.filter(|_| !is_sender).unwrap_or(0)),
            unsettled: BTreeSet::new(),
            early_claims: Claims::default(),
            waits: 0,
            temporary: None,
            ending: None,
            is_detach_sent: false,
            name: digest(attach.name.as_bytes()),
            end: watch::Sender::new(()),
            _counted,
        };
        self.links.insert(id, link);
        self.last_link = id;
        Ok(id)
    }

    /// A refused attach is answered without the node's terminus, and then detached.
    fn finish_attach(&mut self, id: LinkId, mut answer: Attach, opened: Result<Terminus>) -> Result<()> {
        let opened = opened.and_then(|terminus| self.check_pairs(terminus));
        let link = self.link(id);
        let channel = link.session;
        let result = opened.map(|terminus| (link.role, link.temporary) = (terminus.role, terminus.temporary));
        if let Role::Consumer(consumer) = &mut link.role
            && !consumer.is_of_stream()
        {
            consumer.claims = std::mem::take(&mut link.early_claims);
        }
        match (&result, link.is_sender) {
            (Ok(()), _) => {}
            (Err(_), true) => answer.source = None,
            (Err(_), false) => answer.target = None,
        }
        frame::send(&mut self.wire, channel, &answer);
        self.list_consumer(id, &answer.name);
        self.follow_activity(id);
        self.changed.insert(id);
        result.or_else(|fault| self.fail_link(id, fault))
    }

    pub(super) fn on_detach(&mut self, channel: u16, detach: &Detach) -> Result<()> {
        let session = self.session(channel);
        let id = session.link(&detach.handle)?;
        session.attached.remove(&detach.handle.0);
        self.end_link(
            id,
            Ending::ByClient {
                closed: detach.closed,
            },
        );
        Ok(())
    }

    pub(super) fn on_link_flow(&mut self, id: LinkId, flow: &Flow) -> Result<()> {
        let link = self.link(id);
        link.credit.wants_flow |= flow.echo;
        if link.is_sender {
            if let Some(credit) = flow.link_credit {
                link.credit.grant(credit, flow.delivery_count.unwrap_or(0));
            }
            link.credit.is_draining = flow.drain;
            self.end_drain(id);
        }
        self.changed.insert(id);
        self.add_claims(id, flow)
    }

    /// Sends the state of a link.
    pub(super) fn send_flow(&mut self, id: LinkId) {
        let link = self.link(id);
        let Link {
            session,
            handle,
            credit,
            ..
        } = *link;
        link.credit.note_announced();
        let properties = self
            .consumer(id)
            .and_then(|consumer| consumer.activity.as_ref())
            .map(Activity::properties);
        let flow = Flow {
            handle: Some(LinkHandle(handle)),
            delivery_count: Some(credit.delivery_count()),
            link_credit: Some(credit.left()),
            drain: credit.is_draining,
            properties,
            ..self.session(session).flow()
        };
        frame::send(&mut self.wire, session, &flow);
    }

    /// Makes a link wait for `work`, and go on with `finish`. A refusal by that ends the link.
    pub(super) fn wait_for<T, F>(
        &mut self,
        id: LinkId,
        work: impl FnOnce(Arc<Handle>) -> F,
        finish: impl FnOnce(&mut Self, T) -> Result<()> + Send + 'static,
    ) where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        self.settlements.flush(&self.handle);
        self.link(id).waits += 1;
        self.operations += 1;
        self.spawn(work(Arc::clone(&self.handle)), move |connection, result| {
            connection.operations -= 1;
            finish(connection, result).or_else(|fault| connection.fail_link(id, fault))?;
            connection.end_wait(id);
            Ok(())
        });
    }

    /// Runs `work` for as long as the result is kept. `finish` may still run after that, so it must check that it is wanted.
    pub(super) fn start<T: Send + 'static>(
        &mut self,
        work: impl Future<Output = T> + Send + 'static,
        finish: impl FnOnce(&mut Self, T) -> Result<()> + Send + 'static,
    ) -> Running {
        Running(self.spawn(work, finish))
    }

    fn spawn<T: Send + 'static>(
        &mut self,
        work: impl Future<Output = T> + Send + 'static,
        finish: impl FnOnce(&mut Self, T) -> Result<()> + Send + 'static,
    ) -> AbortHandle {
        let work = Box::pin(work);
        self.tasks.spawn(panics::inherit(async move {
            let result = work.await;
            let finish: Finish = Box::new(move |connection| finish(connection, result));
            finish
        }))
    }

    pub(super) fn finish_task(&mut self, joined: Result<Finish, JoinError>) -> Result<()> {
        match joined {
            Ok(finish) => finish(self),
            Err(error) if error.is_cancelled() => Ok(()),
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }

    /// One of the things that a link [waits](Link::waits) for is done.
    pub(super) fn end_wait(&mut self, id: LinkId) {
        self.link(id).waits -= 1;
        self.changed.insert(id);
        self.continue_ending(id);
    }

    /// Detaches a link with an error. Returns a fault that ends the connection.
    pub(super) fn fail_link(&mut self, id: LinkId, fault: Fault) -> Result<()> {
        let refusal = error::of_link(fault)?;
        tracing::debug!(client = %self.wire.address, reason = ?refusal.text, "detaching an AMQP 1.0 link");
        self.end_link(id, Ending::Refused(Box::new(refusal)));
        Ok(())
    }

    pub(super) fn end_link(&mut self, id: LinkId, ending: Ending) {
        self.detached
            .extend((!matches!(ending, Ending::Refused(_))).then_some(id));
        self.link(id).ending.get_or_insert(ending);
        self.withdraw_deliveries(id);
        self.continue_ending(id);
    }

    fn continue_ending(&mut self, id: LinkId) {
        let link = self.links.get_mut(&id).expect("the caller saw it");
        let Some(ending) = link.ending.as_ref().filter(|_| link.waits == 0) else {
            return;
        };
        let (channel, handle) = (link.session, link.handle);
        let (role, temporary) = (
            std::mem::replace(&mut link.role, Role::None),
            link.temporary.take(),
        );
        match &role {
            Role::Publisher(publisher) => self.partial_bytes -= publisher.partial_bytes(),
            Role::Replies(replies) => {
                self.waiting_bytes -= replies.bytes();
                // Its link of requests gets credit again.
                self.changed.extend(self.sessions[&channel].links.values());
            }
            Role::Consumer(_) | Role::None => {}
        }
        let is_consumer = matches!(role, Role::Consumer(_));
        if is_consumer || temporary.is_some() {
            link.waits += 1;
            return self.releases.push(Release {
                id,
                is_consumer,
                temporary,
            });
        }
        let session = self
            .sessions
            .get_mut(&channel)
            .expect("a session outlives its links");
        if !std::mem::replace(&mut link.is_detach_sent, true) && !session.is_ending {
            let (closed, error) = match ending {
                Ending::ByClient { closed } => (*closed, None),
                Ending::WithSession => (true, None),
                Ending::Refused(refusal) => (true, Some(error::encoded(refusal))),
            };
            frame::send(
                &mut self.wire,
                channel,
                &Detach {
                    handle: LinkHandle(handle),
                    closed,
                    error,
                },
            );
        }
        if self.detached.remove(&id) {
            if session.links.get(&handle) == Some(&id) {
                session.links.remove(&handle);
            }
            self.links.remove(&id);
            self.changed.remove(&id);
            self.handle.close_channel(id.0);
            self.finish_session(channel);
        }
    }

    /// Cancels the consumers of the links that have begun to end. One cancel serves all, because each looks at every lease of the
    /// connection.
    pub(super) fn release_links(&mut self) {
        let releases = std::mem::take(&mut self.releases);
        let Some(first) = releases.first().map(|release| release.id) else {
            return;
        };
        let consumers = releases.iter().filter(|release| release.is_consumer);
        let consumers = Vec::from_iter(consumers.map(|release| release.id.consumer()));
        let cancel = async move |handle: Arc<Handle>| handle.cancel(&consumers).await.map_err(Fault::from);
        self.wait_for(first, cancel, move |connection, unpassed| {
            let unpassed = unpassed.map_err(not_released)?.into_iter();
            (connection.settlements.ready)
                .extend(unpassed.map(|(_, leased)| Settlement::release(leased.token)));
            let has_released = !connection.settlements.ready.is_empty();
            (releases.into_iter()).for_each(|release| connection.finish_release(release, has_released));
            Ok(())
        });
    }

    /// Requeues what a link holds, and deletes its temporary queue.
    fn finish_release(&mut self, Release { id, temporary, .. }: Release, has_released: bool) {
        let channel = self.link(id).session;
        (self.session(channel).status).update(|setup| setup.consumers.remove(&id.consumer()));
        let how = if self.link(id).is_detached() {
            Requeue::Detach
        } else {
            Requeue::Close
        };
        self.requeue_unsettled(id, how);
        let has_released = has_released || !self.settlements.ready.is_empty();
        let finish = async move |handle: Arc<Handle>| match temporary {
            Some(queue) => Scope::new(handle)
                .delete_queue(queue, false, false)
                .await
                .map(drop),
            None if has_released => Ok(handle.catch_up().await?),
            None => Ok(()),
        };
        self.wait_for(id, finish, |_, finished| finished.map_err(not_released));
        self.end_wait(id);
    }

    pub(super) fn link(&mut self, id: LinkId) -> &mut Link {
        self.links
            .get_mut(&id)
            .expect("a link outlives what it waits for")
    }
}

/// The answer that repeats the client's termini.
fn answer_to(attach: &Attach, handle: u32) -> Attach {
    let is_sender = attach.role == definitions::Role::Receiver;
    let (mut source, mut target) = (attach.source.clone(), attach.target.clone());
    if let Some(source) = &mut source {
        source.dynamic_node_properties = None;
        source
            .filter
            .iter_mut()
            .flat_map(|filters| filters.values_mut())
            .for_each(make_encodable);
        match &mut source.default_outcome {
            Some(Outcome::Modified(modified)) => modified.message_annotations = None,
            Some(Outcome::Rejected(rejected)) => rejected.error = None,
            _ => {}
        }
    }
    if let Some(TargetArchetype::Target(target)) = target.as_deref_mut() {
        target.dynamic_node_properties = None;
    }
    Attach {
        name: attach.name.clone(),
        handle: LinkHandle(handle),
        role: if is_sender {
            definitions::Role::Sender
        } else {
            definitions::Role::Receiver
        },
        snd_settle_mode: match &attach.snd_settle_mode {
            SenderSettleMode::Mixed if is_sender => SenderSettleMode::Unsettled,
            asked => asked.clone(),
        },
        // It has no effect on a settled link, and RabbitMQ's Go client refuses another one than it has asked for.
        rcv_settle_mode: match attach.snd_settle_mode {
            SenderSettleMode::Settled => attach.rcv_settle_mode.clone(),
            _ => ReceiverSettleMode::First,
        },
        source,
        target,
        unsettled: None,
        incomplete_unsettled: false,
        initial_delivery_count: is_sender.then_some(0),
        max_message_size: if is_sender {
            attach.max_message_size
        } else {
            Some(MESSAGE_BYTES_MAX as u64)
        },
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    }
}
