//! Ack, nack, release, return, extend, annotate and dead-letter.

use std::collections::BTreeSet;

use quorate_mutants::mutant;

use crate::command::{Settlement, Verdict};
use crate::effect::DeadReason;
use crate::event::{Change, Returned};
use crate::ids::{Millis, QueueId, Timestamp, Token};
use crate::legacy::OldRule;
use crate::limits::{REASON_BYTES_MAX, SETTLEMENTS_MAX};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::message::annotations::check_annotations;
use crate::outcome::{Outcome, Rejection, RemovalReason, Reply, Settled};
use crate::queue::capacity::Evictions;
use crate::queue::{Queue, Record, State, check_lease, check_span, invalid};

/// Stands for the middle of a shortened reason.
const ELLIPSIS: &str = " … ";
/// It is added to the reason of the verdict that follows the annotations.
const NO_ROOM_NOTE: &str = "long annotations were left out, because of their limit, an alarm or a byte quota";

/// The messages that have lost annotations in one command, by queue and position.
pub(crate) type Shortened = BTreeSet<(QueueId, u64)>;

impl StateMachine {
    /// Each settlement succeeds or is rejected independently.
    pub(crate) fn settle(&mut self, settlements: &[Settlement]) -> Outcome {
        if settlements.is_empty() || settlements.len() > SETTLEMENTS_MAX {
            let problem = format!("1 to {SETTLEMENTS_MAX}, not {}", settlements.len());
            return Err(invalid("settlements", problem));
        }
        let (mut settled, mut shortened) = (Vec::with_capacity(settlements.len()), Shortened::new());
        for Settlement { token, verdict } in settlements {
            let current = self.current(*token);
            let current = current.inspect_err(|_| self.note_late_settlement(*token, verdict));
            settled.push(current.and_then(|(queue, position)| {
                verdict.check()?;
                Ok(self.carry_out_verdict(queue, position, verdict, &mut shortened))
            }));
        }
        Ok(Reply::Settled(settled))
    }

    /// Executes a validated verdict on a current lease.
    pub(crate) fn carry_out_verdict(
        &mut self,
        queue: QueueId,
        position: u64,
        verdict: &Verdict,
        shortened: &mut Shortened,
    ) -> Settled {
        let noted = (shortened.contains(&(queue, position))).then(|| verdict.clone().noting(NO_ROOM_NOTE));
        let verdict = noted.as_ref().unwrap_or(verdict);
        self.note_settlement(queue, position, verdict);
        if self.counts_leases_as_use(queue) {
            self.note_use(queue);
        }
        if mutant!("link-credit-returned")
            && !matches!(verdict, Verdict::Extend { .. } | Verdict::Annotate(_))
        {
            self.return_link_credit_of(queue, position);
        }
        let mut leased_until = None;
        match verdict {
            Verdict::Ack => self.remove(queue, position, RemovalReason::Acked),
            Verdict::Nack { delay, reason } => {
                self.fail(queue, position, Returned::Nacked, reason, *delay);
            }
            Verdict::Release => self.put_back(queue, position, Returned::Released, Millis(0)),
            Verdict::Return { delay, reason } => self.take_back(queue, position, reason, *delay),
            Verdict::DeadLetter { reason } | Verdict::Reject { reason } => {
                self.change(queue, position, |record| record.failed(reason));
                let stays = matches!(verdict, Verdict::DeadLetter { .. })
                    && !self.existing_queue(queue).head.settings.sends_dead_letters()
                    && !self.rules.has(OldRule::DeadLetterVerdictDiscards);
                match stays {
                    true => self.die(queue, position, DeadReason::Rejected, false),
                    false => {
                        self.dead_letter(queue, position, DeadReason::Rejected, &mut Evictions::default());
                    }
                }
            }
            Verdict::Extend { lease } => {
                leased_until = Some(self.extend(queue, position, *lease));
            }
            Verdict::Annotate(annotations) => {
                if self.annotate(queue, position, annotations) {
                    shortened.insert((queue, position));
                }
            }
        }
        Settled { leased_until }
    }

    /// The queue and position of the message that a token holds. An expired lease is stale even if its deadline has not
    /// been processed yet.
    pub(crate) fn current(&self, token: Token) -> Result<(QueueId, u64), Rejection> {
        let queue = self.queues.get(&token.queue).ok_or(Rejection::StaleLease)?;
        let position = match self.moves.has_sealed() {
            true => queue.position_of_moved_lease(token).unwrap_or(token.position),
            false => token.position,
        };
        let record = queue.records.get(position).ok_or(Rejection::StaleLease)?;
        match record.lease() {
            Some(lease)
                if (lease.grant == token.grant
                    && record.attempt() == token.attempt
                    && lease.until > self.now)
                    || mutant!("no-fencing") =>
            {
                Ok((token.queue, position))
            }
            _ => Err(Rejection::StaleLease),
        }
    }

    fn extend(&mut self, queue: QueueId, position: u64, lease: Option<Millis>) -> Timestamp {
        let span = lease.unwrap_or(self.existing_queue(queue).head.settings.lease);
        let until = self.now.after(span);
        self.extend_until(queue, position, until);
        until
    }

    pub(crate) fn extend_until(&mut self, queue: QueueId, position: u64, until: Timestamp) {
        let extend = |record: &mut Record| {
            if let State::Leased(lease) = &mut record.state
                && !mutant!("extension-not-kept")
            {
                lease.until = until;
            }
        };
        if self.rules.has(OldRule::ExtensionReordersQueues) {
            self.change(queue, position, extend);
        } else {
            // Only the deadline changes. `change` would free a shared credit and take it again, and each visits the whole group.
            let record = self
                .existing_queue_mut(queue)
                .records
                .get_mut(position)
                .expect("the caller saw it");
            let before = record.due();
            extend(record);
            let after = record.due();
            self.deadlines
                .change(Due::Message { queue, position }, before, after);
        }
        let message = self.record(queue, position).id;
        self.emit_event(queue, message, Change::Extended { until });
    }
}

impl Queue {
    fn position_of_moved_lease(&self, token: Token) -> Option<u64> {
        let position = *self.order.leased.get(&token.grant)?;
        (self.records.get(position)?.lease()?.token_position == Some(token.position)).then_some(position)
    }
}

impl Verdict {
    /// Cuts a reason that is too long in its middle. A stack trace names its error at one end or the other.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        if let Some(reason) = self.reason_mut()
            && reason.len() > REASON_BYTES_MAX
        {
            let half = (REASON_BYTES_MAX - ELLIPSIS.len()) / 2;
            let (head, tail) = (
                reason.floor_char_boundary(half),
                reason.ceil_char_boundary(reason.len() - half),
            );
            *reason = [&reason[..head], ELLIPSIS, &reason[tail..]].concat();
        }
        self
    }

    /// Adds a note to its reason, if it has one.
    #[must_use]
    pub fn noting(mut self, note: &str) -> Self {
        if let Some(reason) = self.reason_mut().filter(|_| !note.is_empty()) {
            let separator = if reason.is_empty() { "" } else { "; " };
            reason.extend([separator, note]);
        }
        self.shortened()
    }

    fn reason_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Nack { reason, .. }
            | Self::Return { reason, .. }
            | Self::DeadLetter { reason }
            | Self::Reject { reason } => Some(reason),
            Self::Ack | Self::Release | Self::Extend { .. } | Self::Annotate(_) => None,
        }
    }

    /// Every field is within its bounds.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        match self {
            Self::Ack | Self::Release => Ok(()),
            Self::Nack { delay, reason } | Self::Return { delay, reason } => {
                check_span("delay_ms", delay.unwrap_or_default())?;
                check_reason(reason)
            }
            Self::DeadLetter { reason } | Self::Reject { reason } => check_reason(reason),
            Self::Extend { lease } => check_lease("lease_ms", *lease),
            Self::Annotate(annotations) => check_annotations(annotations),
        }
    }
}

fn check_reason(reason: &str) -> Result<(), Rejection> {
    if reason.len() > REASON_BYTES_MAX {
        let problem = format!("at most {REASON_BYTES_MAX} bytes, not {}", reason.len());
        return Err(invalid("reason", problem));
    }
    Ok(())
}
