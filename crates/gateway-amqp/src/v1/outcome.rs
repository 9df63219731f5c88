//! The dispositions of consumers, and the deliveries that they leave unsettled.

use std::collections::BTreeSet;

use fe2o3_amqp_types::definitions::{self, Error};
use fe2o3_amqp_types::messaging::{DeliveryState, Modified};
use fe2o3_amqp_types::performatives::Disposition;
use quorate_node::activity::Count;
use quorate_node::connection::{Availability, Connection as Handle};
use quorate_node::types::{
    Annotations, Millis, SPAN_MAX, Settlement, Timestamp, Token, Verdict, annotation_bytes, check_annotations,
};
use quorate_node::{BrokerError, Reason};
use quorate_rabbitmq::amqp1::{DELIVERY_TIME, Item, delivery_time, text};
use quorate_rabbitmq::requeue::Requeue;
use serde_amqp::primitives::Symbol;

use super::connection::Connection;
use super::consume::Held;
use super::error::{self, INVALID_FIELD, NOT_IMPLEMENTED, RESOURCE_LIMIT_EXCEEDED, refuse};
use super::link::{Ending, LinkId};
use crate::error::Result;
use crate::settlements::{Decision, counted_requeues, settlement};

/// Each message of a disposition's range gets a copy of its annotations. These are the most bytes of all copies.
const ANNOTATED_BYTES_MAX: usize = 256 * 1024;

/// What a client says of a range of deliveries.
struct Outcome {
    decision: Decision,
    /// The error of a rejection.
    reason: String,
    annotations: Annotations,
    /// The wall time of the next delivery.
    deliver_at: Option<Timestamp>,
}

impl Connection {
    /// `encoded` is the disposition as it was on the wire.
    pub(super) fn on_disposition(
        &mut self,
        channel: u16,
        disposition: Disposition,
        encoded: Item<'_>,
    ) -> Result<()> {
        let Disposition {
            role,
            first,
            last,
            settled,
            state,
            ..
        } = disposition;
        // The node settles each publish itself, and only a terminal state is an outcome.
        if role == definitions::Role::Sender
            || !settled && matches!(state, None | Some(DeliveryState::Received(_)))
        {
            return Ok(());
        }
        let last = last.unwrap_or(first);
        let session = self
            .sessions
            .get_mut(&channel)
            .expect("a client's channel leads to a session");
        let ranges = if first <= last {
            [Some(first..=last), None]
        } else {
            [Some(first..=u32::MAX), Some(0..=last)]
        };
        let deliveries =
            || (ranges.clone().into_iter().flatten()).flat_map(|range| session.unsettled.range(range));
        let outcome = Outcome::of(state.as_ref(), encoded).and_then(|outcome| {
            if !outcome.annotations.is_empty() {
                check_room(
                    &self.handle,
                    deliveries().count() * annotation_bytes(&outcome.annotations),
                )?;
            }
            Ok(outcome)
        });
        let outcome = match outcome {
            Ok(outcome) => outcome,
            // The end of their links requeues the deliveries.
            Err(fault) => {
                let links = BTreeSet::from_iter(deliveries().map(|(_, (link, _))| *link));
                let refusal = error::of_link(fault)?;
                for link in links {
                    self.end_link(link, Ending::Refused(Box::new(refusal.clone())));
                }
                return Ok(());
            }
        };
        let mut taken = Vec::new();
        for range in ranges.into_iter().flatten() {
            taken.extend(
                session
                    .unsettled
                    .extract_if(range, |_, _| true)
                    .map(|(_, (_, held))| held),
            );
        }
        session.status.set_unacked(session.unsettled.len());
        if let Some(mut state) = state.filter(|_| !settled) {
            // The client has these, and they would need encoding.
            match &mut state {
                DeliveryState::Modified(modified) => modified.message_annotations = None,
                DeliveryState::Rejected(rejected) => rejected.error = None,
                _ => {}
            }
            session.settle(&mut self.wire, definitions::Role::Sender, (first, last), state);
        }
        taken.into_iter().for_each(|held| self.settle(held, &outcome));
        Ok(())
    }

    /// Requeues the deliveries that a link has not settled.
    pub(super) fn requeue_unsettled(&mut self, id: LinkId, how: Requeue) {
        let channel = self.link(id).session;
        let session = self.session(channel);
        let taken = Vec::from_iter(session.unsettled.extract_if(.., |_, (link, _)| *link == id));
        session.status.set_unacked(session.unsettled.len());
        let outcome = Outcome::plain(Decision::Requeue(how));
        taken
            .into_iter()
            .for_each(|(_, (_, held))| self.settle(held, &outcome));
    }

    /// The end of the broker's session uses no attempt, so this first requeues the deliveries for which a close does.
    pub(super) fn requeue_counted(&mut self) {
        let held = self
            .sessions
            .values()
            .flat_map(|session| session.unsettled.values());
        let is_detached = |link: &LinkId| self.links[link].is_detached();
        let tokens = held
            .filter(|(link, _)| !is_detached(link))
            .filter_map(|(_, held)| match held {
                Held::Lease(token) => Some(*token),
                Held::Offset(..) | Held::Reply => None,
            });
        let counted = counted_requeues(&self.handle, tokens);
        if !counted.is_empty() {
            // They would get the messages again.
            self.handle.stop_consumers();
            self.handle.settle(&counted);
        }
    }

    fn settle(&mut self, held: Held, outcome: &Outcome) {
        match held {
            Held::Lease(token) => self.settle_lease(token, outcome),
            Held::Offset(stream, named) => {
                let is_acked = matches!(outcome.decision, Decision::Ack);
                self.handle
                    .counter()
                    .add_to_queue(stream, Count::Acked, is_acked.into());
                if let Some(named) = named {
                    named.settle(!matches!(outcome.decision, Decision::Requeue(_)));
                }
            }
            Held::Reply => {}
        }
    }

    fn settle_lease(&mut self, token: Token, outcome: &Outcome) {
        let delay = outcome
            .deliver_at
            .map(|at| Millis(at.0.saturating_sub(self.handle.broker().wall_time().0)));
        let verdict = match (outcome.decision, delay.filter(|delay| *delay > Millis(0))) {
            (Decision::Discard, _) => {
                Verdict::rejection(self.handle.broker().machine_version(), outcome.reason.clone()).shortened()
            }
            (Decision::Requeue(_), Some(delay)) => Verdict::Nack {
                delay: Some(delay.min(SPAN_MAX)),
                reason: String::new(),
            },
            (decision, _) => settlement(&self.handle, token, decision).verdict,
        };
        let settlement = Settlement { token, verdict };
        self.handle.counter().acks([&settlement]);
        self.settlements.settle_at = None;
        if outcome.annotations.is_empty() {
            return self.settlements.ready.push(settlement);
        }
        // Annotations are large, so each gets a command of its own.
        let verdict = Verdict::Annotate(outcome.annotations.clone());
        self.settlements
            .ready
            .extend([Settlement { token, verdict }, settlement]);
        self.settlements.flush(&self.handle);
    }
}

impl Outcome {
    fn plain(decision: Decision) -> Self {
        Self {
            decision,
            reason: String::new(),
            annotations: Annotations::new(),
            deliver_at: None,
        }
    }

    /// A delivery that is settled without an outcome is released.
    fn of(state: Option<&DeliveryState>, encoded: Item<'_>) -> Result<Self> {
        Ok(match state {
            Some(DeliveryState::Accepted(_)) => Self::plain(Decision::Ack),
            Some(DeliveryState::Rejected(rejected)) => Self {
                reason: rejected.error.as_ref().map_or_default(describe),
                ..Self::plain(Decision::Discard)
            },
            Some(DeliveryState::Modified(modified)) => Self::of_modified(modified, encoded)?,
            None | Some(DeliveryState::Released(_) | DeliveryState::Received(_)) => {
                Self::plain(Decision::Requeue(Requeue::Release))
            }
            Some(DeliveryState::Declared(_) | DeliveryState::TransactionalState(_)) => {
                return Err(refuse(
                    NOT_IMPLEMENTED,
                    "transactions are not supported over AMQP 1.0",
                ));
            }
        })
    }

    fn of_modified(modified: &Modified, encoded: Item<'_>) -> Result<Self> {
        let mut outcome = Self::plain(match (modified.undeliverable_here, modified.delivery_failed) {
            (Some(true), _) => Decision::Discard,
            (_, Some(true)) => Decision::Requeue(Requeue::Reject),
            _ => Decision::Requeue(Requeue::Release),
        });
        let invalid = |problem: String| refuse(INVALID_FIELD, problem);
        for (name, value) in encoded.modified_annotations()? {
            let name = text(&name).filter(|name| name.starts_with("x-") && name.len() <= u8::MAX.into());
            let name = name.ok_or_else(|| {
                invalid("the name of an annotation begins with x-, and has at most 255 bytes".to_owned())
            })?;
            outcome.annotations.insert(name.to_owned(), value.into());
        }
        let at = (modified.message_annotations.as_ref())
            .and_then(|annotations| annotations.get(&Symbol::from(DELIVERY_TIME)));
        outcome.deliver_at = at.map(delivery_time).transpose().map_err(invalid)?;
        check_annotations(&outcome.annotations)
            .map_err(|rejection| invalid(BrokerError::from(rejection).to_string()))?;
        Ok(outcome)
    }
}

/// Annotations stay in the memory of every node, so they are refused like publishes while one is past a watermark.
fn check_room(handle: &Handle, bytes: usize) -> Result<()> {
    if bytes > ANNOTATED_BYTES_MAX {
        let problem = format!(
            "one disposition adds at most {ANNOTATED_BYTES_MAX} bytes of annotations to all its messages"
        );
        return Err(refuse(RESOURCE_LIMIT_EXCEEDED, problem));
    }
    match &*handle.availability().borrow() {
        Availability::Blocked(why) if handle.blocked_error(why).reason() == Reason::ResourcesLow => {
            Err(refuse(
                RESOURCE_LIMIT_EXCEEDED,
                format_args!("annotations are refused for now: {why}"),
            ))
        }
        _ => Ok(()),
    }
}

fn describe(error: &Error) -> String {
    // Discarded: every condition is a symbol.
    let condition = serde_amqp::to_value(&error.condition).unwrap_or_default();
    let parts = text(&condition).into_iter().chain(error.description.as_deref());
    Vec::from_iter(parts).join(": ")
}
