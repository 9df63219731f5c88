//! Methods that wait for the cluster. Each holds up only its own channel, so the commands of many channels share a batch.
//!
//! A method begins when its frame is handled, and submits its first command at once. So commands enter the log in the order of their
//! frames. The rest of its work is a task, and its last step runs in the connection's loop, which alone changes the channels and writes.
//!
//! A frame is *deferred* while its channel runs a method, and a method also until its channel's publishes are answered. Frames of other
//! channels overtake it, with these exceptions, in which the connection reads nothing more:
//!
//! - A method of the connection waits for all channels, and so does the close for a client's mistake.
//! - Nothing overtakes a method with `nowait`, or the frames behind it, because its client cannot know when it is done.
//! - The running methods or the deferred frames are at their limit.

use std::collections::{BTreeMap, VecDeque};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use amq_protocol::protocol::basic;
use amq_protocol::types::ShortString;
use bytes::Bytes;
use quorate_node::connection::Connection as Handle;
use quorate_node::memory::Charge;
use quorate_node::panics::Scope;
use tokio::task::{JoinError, JoinSet, unconstrained};

use crate::connection::Connection;
use crate::error::{Fault, MethodId, Result};
use crate::frame::{self, Frame, Payload};

/// The most methods that one connection runs at a time.
const METHODS_MAX: usize = 256;
/// The most bytes of its deferred frames, and what each counts for besides its payload.
const DEFERRED_BYTES_MAX: usize = 256 * 1024;
const FRAME_BYTES: usize = 128;

/// The step that follows a wait.
type Finish = Box<dyn FnOnce(&mut Connection) -> Result<()> + Send>;

/// The running methods of a connection, and its deferred frames.
#[derive(Default)]
pub(crate) struct Running {
    /// By channel.
    methods: BTreeMap<u16, Method>,
    tasks: JoinSet<(u16, Finish)>,
    /// Those whose wait has ended.
    done: VecDeque<(u16, Finish)>,
    /// By channel, each with its number among all. No queue is empty.
    deferred: BTreeMap<u16, VecDeque<(u64, Frame)>>,
    last_number: u64,
    deferred_bytes: usize,
    /// The sum of [`Method::bytes`].
    method_bytes: usize,
    /// The channel whose running method has `nowait`. Meanwhile no channel handles a frame.
    nowait_channel: Option<u16>,
    /// A frame that has to wait, and that no other may overtake.
    blocking: Option<Frame>,
    /// It ends the connection once the other channels have handled their frames.
    fault: Option<Fault>,
    /// A deferred frame may have become ready.
    pub(crate) may_resume: bool,
}

#[derive(Default)]
struct Method {
    id: MethodId,
    /// Of the messages that it commits.
    bytes: usize,
    /// The consumers of its channel that the broker has cancelled meanwhile.
    cancelled: Vec<ShortString>,
    _decoded: Option<Charge>,
}

impl Running {
    pub(crate) fn is_idle(&self) -> bool {
        self.methods.is_empty() && self.deferred.is_empty()
    }

    pub(crate) fn may_read(&self) -> bool {
        self.blocking.is_none() && self.fault.is_none()
    }

    /// Of the frames and messages that wait for the cluster.
    pub(crate) fn bytes(&self) -> usize {
        self.deferred_bytes + self.method_bytes
    }

    /// Describes the method that a channel has just begun, if that has not ended.
    pub(crate) fn describe(&mut self, channel: u16, id: MethodId, is_nowait: bool, decoded: Option<Charge>) {
        if let Some(method) = self.methods.get_mut(&channel) {
            (method.id, method._decoded) = (id, decoded);
            self.nowait_channel = is_nowait.then_some(channel);
        }
    }

    /// Counts these bytes until the method of a channel has ended.
    pub(crate) fn count_bytes(&mut self, channel: u16, bytes: usize) {
        self.methods.entry(channel).or_default().bytes += bytes;
        self.method_bytes += bytes;
    }

    /// Waits until the wait of a method has ended. Cancel-safe.
    pub(crate) async fn wait(&mut self) {
        match self.tasks.join_next().await {
            Some(joined) => self.done.push_back(unwrap_task(joined)),
            None => std::future::pending().await,
        }
    }

    /// Abandons the methods. Their commands may still take effect.
    pub(crate) async fn stop(&mut self) {
        self.tasks.shutdown().await;
        *self = Self::default();
    }

    /// Returns a fault that ends the connection at once. One that the client has caused waits for the other channels.
    pub(crate) fn fail(&mut self, channel: u16, fault: Fault) -> Result<()> {
        if self.is_idle() || !fault.is_caused_by_client() {
            return Err(self.fault.take().unwrap_or(fault));
        }
        for (_, frame) in self.deferred.remove(&channel).unwrap_or_default() {
            self.deferred_bytes -= FRAME_BYTES + frame.payload.len();
        }
        self.fault.get_or_insert(fault);
        Ok(())
    }

    fn defer(&mut self, Frame { channel, payload }: Frame) {
        self.deferred_bytes += FRAME_BYTES + payload.len();
        self.last_number += 1;
        // A slice would keep its whole read buffer.
        let payload = payload.map(|bytes| Bytes::copy_from_slice(&bytes));
        (self.deferred.entry(channel).or_default()).push_back((self.last_number, Frame { channel, payload }));
    }

    fn may_defer(&self, frame: &Frame) -> bool {
        let is_nowait = match &frame.payload {
            Payload::Method(payload) => frame::may_be_nowait(payload),
            _ => false,
        };
        frame.channel != 0
            && self.methods.len() < METHODS_MAX
            && self.deferred_bytes + frame.payload.len() < DEFERRED_BYTES_MAX
            && !is_nowait
            && self.nowait_channel.is_none()
    }
}

impl Connection {
    /// Makes a channel's method wait for `work`, and go on with `finish`, which may wait again. `work` begins before this returns.
    pub(crate) fn wait_for<T, F>(
        &mut self,
        channel: u16,
        work: impl FnOnce(Arc<Handle>) -> F,
        finish: impl FnOnce(&mut Self, T) -> Result<()> + Send + 'static,
    ) where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let work = work(Arc::clone(&self.handle));
        self.start_task(
            channel,
            Box::pin(async move {
                let result = work.await;
                let finish: Finish = Box::new(move |connection| finish(connection, result));
                (channel, finish)
            }),
        );
    }

    fn start_task(&mut self, channel: u16, mut task: Pin<Box<dyn Future<Output = (u16, Finish)> + Send>>) {
        self.running.methods.entry(channel).or_default();
        // A yield for fairness would let a later method submit first.
        match pin!(unconstrained(&mut task)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(done) => self.running.done.push_back(done),
            Poll::Pending => drop(self.running.tasks.spawn(Scope::current().around(task))),
        }
    }

    /// Takes the next steps of the methods whose waits have ended, while the output buffer has space.
    pub(crate) fn finish_methods(&mut self) -> Result<()> {
        while !self.running.methods.is_empty() && !self.wire.socket.is_output_full() {
            let Running {
                done, tasks, methods, ..
            } = &mut self.running;
            let Some((channel, finish)) = done
                .pop_front()
                .or_else(|| tasks.try_join_next().map(unwrap_task))
            else {
                break;
            };
            let method = methods.remove(&channel).expect("a task belongs to a method");
            match finish(self).map_err(|fault| fault.at(method.id)) {
                Err(Fault::Refused(refusal)) if !refusal.is_fatal => self.close_channel(channel, refusal)?,
                result => result.or_else(|fault| self.running.fail(channel, fault))?,
            }
            match self.running.methods.get_mut(&channel) {
                Some(continued) => *continued = method,
                None => {
                    self.running.method_bytes -= method.bytes;
                    self.running.nowait_channel.take_if(|it| *it == channel);
                    self.running.may_resume = true;
                    for tag in method.cancelled {
                        self.announce_cancel(channel, tag);
                    }
                }
            }
        }
        Ok(())
    }

    /// Tells the client that the broker has cancelled a consumer, after the answer to its channel's running method. As in RabbitMQ,
    /// the channel that deletes a queue thus gets `delete-ok` first.
    pub(crate) fn announce_cancel(&mut self, channel: u16, consumer_tag: ShortString) {
        if let Some(method) = self.running.methods.get_mut(&channel) {
            method.cancelled.push(consumer_tag);
        } else if self.channels.get(&channel).is_some_and(|it| !it.is_closing) {
            let cancel = basic::Cancel {
                consumer_tag,
                nowait: true,
            };
            self.wire.send(channel, basic::AMQPMethod::Cancel(cancel));
        }
    }

    /// Waits until no method runs, and reads nothing meanwhile.
    pub(crate) async fn finish_all_methods(&mut self) -> Result<()> {
        loop {
            self.finish_methods()?;
            if self.running.methods.is_empty() {
                return Ok(());
            }
            tokio::select! {
                () = self.running.wait() => {}
                stepped = self.wire.step(false) => stepped?,
            }
        }
    }

    /// The next frame that can be handled: a deferred one, or one of those that were read.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame>> {
        if let Some(frame) = self.take_deferred() {
            return Ok(Some(frame));
        }
        loop {
            if let Some(fault) = self.running.fault.take() {
                return self.running.fail(0, fault).map(|()| None);
            }
            let frame = match self
                .running
                .blocking
                .take()
                .map(Ok)
                .or_else(|| self.wire.take_frame().transpose())
            {
                Some(Ok(frame)) => frame,
                Some(Err(fault)) => return self.running.fail(0, fault).map(|()| None),
                None => return Ok(None),
            };
            if !self.running.deferred.contains_key(&frame.channel) && self.is_ready(&frame) {
                return Ok(Some(frame));
            }
            // The publishes that it waits for may wait for these acks.
            self.flush_settlements();
            if !self.running.may_defer(&frame) {
                self.running.blocking = Some(frame);
                return Ok(None);
            }
            self.running.defer(frame);
        }
    }

    fn take_deferred(&mut self) -> Option<Frame> {
        if !self.running.may_resume {
            return None;
        }
        let firsts = self.running.deferred.values().filter_map(VecDeque::front);
        let oldest = firsts
            .filter(|(_, frame)| self.is_ready(frame))
            .min_by_key(|(number, _)| *number);
        let channel = oldest.map(|(_, frame)| frame.channel);
        self.running.may_resume = channel.is_some();
        let frames = self.running.deferred.get_mut(&channel?)?;
        let (_, frame) = frames.pop_front()?;
        if frames.is_empty() {
            self.running.deferred.remove(&frame.channel);
        }
        self.running.deferred_bytes -= FRAME_BYTES + frame.payload.len();
        Some(frame)
    }

    /// Whether the first waiting frame of a channel can be handled.
    fn is_ready(&self, Frame { channel, payload }: &Frame) -> bool {
        let methods = &self.running.methods;
        match payload {
            Payload::Method(_) if *channel == 0 => self.running.is_idle() && self.in_flight.is_empty(),
            _ if methods.contains_key(channel) => false,
            // The order in the log is not enough: a publish to a shard could arrive before its binding.
            _ if *channel != 0 && self.running.nowait_channel.is_some() => false,
            // A publish that is refused closes its channel, and then this method must not run.
            Payload::Method(method) if !frame::is_pipelined(method) => {
                methods.len() < METHODS_MAX && self.channels.get(channel).is_none_or(|it| it.unanswered == 0)
            }
            _ => true,
        }
    }
}

/// A task ends early only by a panic, which ends the connection as it would in the loop.
fn unwrap_task<T>(joined: Result<T, JoinError>) -> T {
    joined.unwrap_or_else(|error| std::panic::resume_unwind(Box::new(error)))
}
