//! Pipelined requests under one client id. They are sent in order on a stream, may be answered in any order,
//! and are resent in order on the next stream.

use std::collections::VecDeque;

use quorate_proto::v1;
use tokio::time::Instant;

use crate::error::{Error, Refusal};
use crate::failure::{Failure, RetryHint};
use crate::random::Random;
use crate::request_id::{RequestId, SPREAD_MAX};

/// The requests that await a response.
#[derive(Debug)]
pub(crate) struct Pipeline<T> {
    action: &'static str,
    client: u64,
    random: Random,
    /// Sequence of the first slot.
    first: u64,
    /// Indexed by sequence, without gaps. An answered request is `None`; the first slot never is.
    slots: VecDeque<Option<Waiting<T>>>,
    /// The slots before this index were sent on the current stream.
    sent: usize,
    /// The number of pending requests.
    count: usize,
    /// The number of pending requests refused with `REQUEST_FORGOTTEN`.
    forgotten: usize,
    /// The maximum number of slots in flight. Reduced when the broker is overloaded; grows by one per response.
    window: u64,
}

#[derive(Debug)]
struct Waiting<T> {
    item: T,
    deadline: Instant,
    /// Sent on the current stream.
    sent: bool,
    /// May have been applied through an earlier stream.
    maybe: bool,
    /// The broker has forgotten the client id and did not apply the request.
    forgotten: bool,
}

/// The retry decision for a failed request.
pub(crate) enum RetryDecision<T> {
    /// Report this error to the caller.
    Tell(T, Error),
    /// Resend on this stream under a new client id.
    Keep,
    /// Resend on a new stream.
    Reopen(RetryHint),
    /// The session and its stream are lost; resend in a new session.
    SessionLost(Refusal),
}

impl<T> Pipeline<T> {
    pub(crate) fn new(action: &'static str, client: u64, random: Random) -> Self {
        Self {
            action,
            client,
            random,
            first: 1,
            slots: VecDeque::new(),
            sent: 0,
            count: 0,
            forgotten: 0,
            window: SPREAD_MAX,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a request at the end.
    pub(crate) fn push(&mut self, item: T, deadline: Instant) {
        let waiting = Waiting {
            item,
            deadline,
            sent: false,
            maybe: false,
            forgotten: false,
        };
        self.slots.push_back(Some(waiting));
        self.count += 1;
    }

    /// The sequence and the deadline of the oldest pending request.
    pub(crate) fn oldest(&self) -> Option<(u64, Instant)> {
        Some((self.first, self.slots.front()?.as_ref()?.deadline))
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().flatten().map(|waiting| &waiting.item)
    }

    /// Returns the current id of a pending request.
    pub(crate) fn id(&self, sequence: u64) -> RequestId {
        RequestId {
            client: self.client,
            sequence,
        }
    }

    /// Whether a request is ready to be sent.
    pub(crate) fn has_unsent(&self) -> bool {
        self.unsent_slot().is_some()
    }

    /// Returns the next request to send, and marks it as sent.
    pub(crate) fn next_unsent(&mut self) -> Option<(v1::RequestId, &T)> {
        let slot = self.unsent_slot()?;
        self.sent = slot + 1;
        let id = v1::RequestId {
            client: self.client,
            sequence: self.first + slot as u64,
            oldest_unanswered: self.first,
        };
        let waiting = self.slots[slot].as_mut()?;
        waiting.sent = true;
        Some((id, &waiting.item))
    }

    fn unsent_slot(&self) -> Option<usize> {
        let mut unsent = self.slots.range(self.sent..).enumerate();
        let (offset, waiting) = unsent.find_map(|(offset, slot)| {
            let waiting = slot.as_ref().filter(|waiting| !waiting.forgotten)?;
            Some((offset, waiting))
        })?;
        let slot = self.sent + offset;
        // Send no new request under a client id that the broker has forgotten, or so far ahead of the oldest
        // pending request that the broker would discard that one's outcome.
        let may_go = waiting.maybe || (self.forgotten == 0 && (slot as u64) < self.window);
        may_go.then_some(slot)
    }

    /// Marks all pending requests for resending, in order, on a new stream.
    pub(crate) fn rewind(&mut self) {
        for waiting in self.slots.iter_mut().flatten() {
            waiting.maybe |= waiting.sent && !waiting.forgotten;
            waiting.sent = false;
        }
        self.sent = 0;
        self.renumber_if_forgotten();
    }

    /// Removes and returns a request that was answered.
    pub(crate) fn answer(&mut self, sequence: u64) -> Option<T> {
        let taken = self.take(self.slot(sequence)?);
        self.window = SPREAD_MAX.min(self.window + 1);
        self.renumber_if_forgotten();
        taken
    }

    /// Decides how to handle a failed request. Returns `None` if the request is not pending.
    pub(crate) fn fail(&mut self, sequence: u64, failure: Failure) -> Option<RetryDecision<T>> {
        let id = self.id(sequence);
        let slot = self.slot(sequence)?;
        let waiting = self.slots.get_mut(slot)?.as_mut()?;
        Some(match failure.after_attempt(waiting.maybe) {
            Failure::Final(refusal) => {
                RetryDecision::Tell(self.answer(sequence)?, Error::from(refusal).of(id))
            }
            Failure::Forgotten(refusal) if waiting.maybe => {
                let error = Error::Unknown {
                    action: self.action,
                    cause: refusal.to_string(),
                    request_id: None,
                };
                RetryDecision::Tell(self.answer(sequence)?, error.of(id))
            }
            Failure::Forgotten(_) => {
                if !waiting.forgotten {
                    waiting.forgotten = true;
                    self.forgotten += 1;
                }
                self.renumber_if_forgotten();
                RetryDecision::Keep
            }
            Failure::SessionLost(refusal) => {
                waiting.sent = false;
                RetryDecision::SessionLost(refusal)
            }
            Failure::Retryable(hint) => {
                waiting.sent = false;
                waiting.maybe |= hint.maybe;
                RetryDecision::Reopen(hint)
            }
        })
    }

    /// Removes the requests whose deadline has passed, and returns each with its error.
    pub(crate) fn expire(&mut self, now: Instant, cause: &str) -> Vec<(T, Error)> {
        self.take_out(cause, |waiting| waiting.deadline <= now)
    }

    /// Handles a stream that ended with `OVERLOADED`, so none of its unanswered requests were applied. The
    /// next stream starts with at most `window` requests in flight.
    pub(crate) fn overloaded(&mut self, window: u64) {
        self.window = window;
        self.unsend();
    }

    /// Handles a stream that ended without applying any of its unanswered requests.
    pub(crate) fn unsend(&mut self) {
        for waiting in self.slots.iter_mut().flatten() {
            waiting.sent = false;
        }
        self.rewind();
    }

    /// Sheds load: fails the next unsent requests with `refusal` if their deadline is at or before `soon`. A
    /// request that an earlier stream may have applied keeps its full timeout to learn its outcome.
    pub(crate) fn shed(&mut self, refusal: &Refusal, soon: Instant) -> Vec<(T, Error)> {
        let mut taken = Vec::new();
        while let Some(slot) = self.unsent_slot()
            && self.slots[slot]
                .as_ref()
                .is_some_and(|next| !next.maybe && next.deadline <= soon)
        {
            let error = Error::from(refusal.clone()).of(self.id(self.first + slot as u64));
            self.sent = slot + 1;
            taken.extend(self.take(slot).map(|item| (item, error)));
        }
        taken
    }

    /// Removes all requests, and returns each with its error.
    pub(crate) fn give_up(&mut self, cause: &str) -> Vec<(T, Error)> {
        self.take_out(cause, |_| true)
    }

    fn take_out(&mut self, cause: &str, which: impl Fn(&Waiting<T>) -> bool) -> Vec<(T, Error)> {
        let mut taken = Vec::new();
        // Deadlines increase along the queue, so stop at the first request that stays.
        while let Some(Some(waiting)) = self.slots.front()
            && which(waiting)
        {
            let error = if waiting.maybe || (waiting.sent && !waiting.forgotten) {
                Error::Unknown {
                    action: self.action,
                    cause: cause.to_owned(),
                    request_id: None,
                }
            } else {
                Error::no_leader(cause.to_owned())
            };
            let id = self.id(self.first);
            taken.extend(self.take(0).map(|item| (item, error.of(id))));
        }
        self.renumber_if_forgotten();
        taken
    }

    fn slot(&self, sequence: u64) -> Option<usize> {
        usize::try_from(sequence.checked_sub(self.first)?).ok()
    }

    fn take(&mut self, slot: usize) -> Option<T> {
        let waiting = self.slots.get_mut(slot)?.take()?;
        self.count -= 1;
        self.forgotten -= usize::from(waiting.forgotten);
        while matches!(self.slots.front(), Some(None)) {
            self.slots.pop_front();
            self.first += 1;
            self.sent = self.sent.saturating_sub(1);
        }
        Some(waiting.item)
    }

    /// Switches to a new client id once no response under the forgotten one can still arrive. Responses carry
    /// only the sequence, so the two ids must not overlap.
    fn renumber_if_forgotten(&mut self) {
        let mut waiting = self.slots.iter().flatten();
        if self.forgotten == 0 || waiting.any(|w| (w.sent || w.maybe) && !w.forgotten) {
            return;
        }
        tracing::debug!("the broker has forgotten this client id; switching to a new one");
        self.client = self.random.id();
        self.first = 1;
        self.sent = 0;
        self.forgotten = 0;
        self.slots.retain(Option::is_some);
        for waiting in self.slots.iter_mut().flatten() {
            waiting.sent = false;
            waiting.forgotten = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::reason::Reason;

    fn pipeline(items: &[u32]) -> Pipeline<u32> {
        let mut pipeline = Pipeline::new("test", 7, Random::default());
        for item in items {
            pipeline.push(*item, Instant::now() + Duration::from_secs(30));
        }
        pipeline
    }

    fn send_all(pipeline: &mut Pipeline<u32>) -> Vec<(u64, u64, u64, u32)> {
        let mut sent = Vec::new();
        while let Some((id, item)) = pipeline.next_unsent() {
            sent.push((id.client, id.sequence, id.oldest_unanswered, *item));
        }
        sent
    }

    fn refusal(reason: Reason) -> Refusal {
        Refusal {
            reason,
            message: String::new(),
            retryable: false,
            retry_after: None,
            context: Default::default(),
            request_id: None,
        }
    }

    #[test]
    fn a_new_stream_gets_the_unanswered_in_order_under_the_same_ids() {
        let mut pipeline = pipeline(&[10, 20, 30, 40]);
        assert_eq!(send_all(&mut pipeline).len(), 4);
        assert_eq!(pipeline.answer(1), Some(10));
        assert_eq!(pipeline.answer(3), Some(30));
        assert_eq!(pipeline.answer(3), None);
        pipeline.rewind();
        pipeline.push(50, Instant::now());
        assert_eq!(
            send_all(&mut pipeline),
            [(7, 2, 2, 20), (7, 4, 2, 40), (7, 5, 2, 50)]
        );
        assert!(!pipeline.has_unsent());
    }

    #[test]
    fn a_forgotten_client_id_is_left_when_nothing_under_it_can_be_answered() {
        let mut pipeline = pipeline(&[10, 20, 30]);
        send_all(&mut pipeline);
        let forgotten = || Failure::Forgotten(refusal(Reason::RequestForgotten));
        assert!(matches!(pipeline.fail(1, forgotten()), Some(RetryDecision::Keep)));
        pipeline.push(40, Instant::now());
        assert!(!pipeline.has_unsent(), "nothing goes out under the forgotten id");
        assert_eq!(pipeline.answer(2), Some(20));
        assert!(matches!(pipeline.fail(3, forgotten()), Some(RetryDecision::Keep)));
        let sent = send_all(&mut pipeline);
        assert!(sent.iter().all(|(client, ..)| *client != 7));
        let rest: Vec<_> = sent
            .iter()
            .map(|(_, sequence, oldest, item)| (*sequence, *oldest, *item))
            .collect();
        assert_eq!(rest, [(1, 1, 10), (2, 1, 30), (3, 1, 40)]);
    }

    #[test]
    fn forgotten_on_a_repeat_is_unknown() {
        let mut pipeline = pipeline(&[10]);
        send_all(&mut pipeline);
        pipeline.rewind();
        send_all(&mut pipeline);
        let verdict = pipeline.fail(1, Failure::Forgotten(refusal(Reason::RequestForgotten)));
        assert!(matches!(
            verdict,
            Some(RetryDecision::Tell(10, Error::Unknown { .. }))
        ));
        assert!(pipeline.is_empty());
    }

    #[test]
    fn an_overload_refuses_only_what_no_earlier_stream_carried() {
        let (overloaded, soon) = (
            refusal(Reason::Overloaded),
            Instant::now() + Duration::from_secs(3_600),
        );
        let mut pipeline = pipeline(&[10]);
        send_all(&mut pipeline);
        pipeline.rewind();
        pipeline.push(20, soon);
        send_all(&mut pipeline);
        pipeline.overloaded(2);
        assert!(pipeline.shed(&overloaded, soon).is_empty());
        pipeline.answer(1);
        assert!(matches!(
            pipeline.shed(&overloaded, soon)[..],
            [(20, Error::Refused(_))]
        ));
    }

    #[test]
    fn after_an_overload_little_goes_out_and_then_more() {
        let mut pipeline = pipeline(&[10, 20, 30, 40]);
        send_all(&mut pipeline);
        pipeline.overloaded(1);
        assert_eq!(send_all(&mut pipeline).len(), 1);
        pipeline.answer(1);
        assert_eq!(send_all(&mut pipeline).len(), 2);
    }

    #[test]
    fn what_was_never_sent_certainly_did_not_apply() {
        let mut pipeline = pipeline(&[10]);
        send_all(&mut pipeline);
        pipeline.push(20, Instant::now());
        let errors = pipeline.give_up("gone");
        assert!(matches!(
            errors.as_slice(),
            [(10, Error::Unknown { .. }), (20, Error::Unreachable { .. })]
        ));
    }
}
