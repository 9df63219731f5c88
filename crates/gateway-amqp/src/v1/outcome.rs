//! The dispositions of consumers, the deliveries that they leave unsettled, and the timeouts of those.

use std::collections::BTreeSet;

use fe2o3_amqp_types::definitions;
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState, Modified, Rejected, Released};
use quorate_node::Reason;
use quorate_node::connection::Availability;
use quorate_node::types::{
    ANNOTATIONS_BYTES_MIN, DEFERRAL_TOKEN, Millis, SPAN_MAX, Settlement, Token, Verdict,
};
use quorate_rabbitmq::amqp1::{Details, Disposition, Outcome};
use quorate_rabbitmq::requeue::Requeue;

use super::connection::Connection;
use super::consume::Held;
use super::error::{INVALID_FIELD, NOT_IMPLEMENTED, refuse, violation};
use super::link::{LinkId, Role};
use crate::error::Result;
use crate::settlements::{Decision, counted_requeues, verdict};
use crate::timeout::Timer;

/// Each message of a disposition's range gets a copy of its annotations. These are the most bytes of all copies.
const ANNOTATED_BYTES_MAX: usize = 1 << 20;

impl Connection {
    pub(super) fn on_disposition(&mut self, channel: u16, disposition: Disposition) -> Result<()> {
        let Disposition {
            is_of_receiver,
            first,
            last,
            is_settled,
            outcome,
            mut details,
        } = disposition;
        // The node settles each publish itself. A delivery that is settled without an outcome is released.
        let outcome = outcome.or(is_settled.then_some(Outcome::Released));
        let Some(outcome) = outcome.filter(|_| is_of_receiver) else {
            return Ok(());
        };
        let session = self.session(channel);
        let Some(numbers) = session.numbers(first, last) else {
            let problem =
                format!("the last delivery id of a disposition, {last}, precedes its first, {first}");
            return Err(violation(INVALID_FIELD, problem));
        };
        let Some((decision, state)) = meaning(outcome) else {
            // The end of their links requeues the deliveries.
            let links = BTreeSet::from_iter(session.unsettled.range(numbers).map(|(_, (link, _))| *link));
            let refusal = || refuse(NOT_IMPLEMENTED, "transactions are not supported over AMQP 1.0");
            return links
                .into_iter()
                .try_for_each(|link| self.fail_link(link, refusal()));
        };
        let taken = Vec::from_iter(session.unsettled.extract_if(numbers, |_, _| true));
        session.status.set_unacked(session.unsettled.len());
        if !is_settled {
            self.sessions[&channel].settle(&mut self.wire, definitions::Role::Sender, (first, last), state);
        }
        if !details.annotations.is_empty() {
            self.fit_annotations(&mut details, taken.len());
        }
        for (number, (link, held)) in taken {
            self.note_settled(link, number);
            if let Some((token, consumer)) = details.annotations.get(DEFERRAL_TOKEN).zip(self.consumer(link))
            {
                consumer.claims.end(token);
                self.changed.insert(link);
            }
            self.settle(held, decision, &details);
        }
        Ok(())
    }

    /// Requeues the deliveries that a link has not settled.
    pub(super) fn requeue_unsettled(&mut self, id: LinkId, how: Requeue) {
        let channel = self.link(id).session;
        for number in std::mem::take(&mut self.link(id).unsettled) {
            let (_, held) =
                (self.session(channel).unsettled.remove(&number)).expect("its link has its number");
            self.settle(held, Decision::Requeue(how), &Details::default());
        }
        let session = self.session(channel);
        session.status.set_unacked(session.unsettled.len());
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
                Held::Offset(_) | Held::Reply => None,
            });
        let counted = counted_requeues(&self.handle, tokens);
        if !counted.is_empty() {
            // They would get the messages again.
            self.handle.stop_consumers();
            self.handle.settle(&counted);
        }
    }

    /// Stops the consumers that have timed out, and announces those deliveries as released. Sets the timer for the others.
    pub(super) fn stop_timed_out_consumers(&mut self) {
        self.timeout_timer = Timer::default();
        let mut stopped = Vec::new();
        for (id, link) in self.links.iter_mut().filter(|(_, link)| link.ending.is_none()) {
            if let Role::Consumer(consumer) = &mut link.role
                && let Some(timeout) = &mut consumer.timeout
            {
                stopped.extend(
                    timeout
                        .check(self.wire.address, &mut self.timeout_timer)
                        .then_some(*id),
                );
                for number in timeout.passed_from(consumer.announced_to, &mut self.timeout_timer) {
                    self.sessions[&link.session].announce_release(&mut self.wire, number as u32);
                    consumer.announced_to = number + 1;
                }
            }
        }
        stopped.into_iter().for_each(|id| self.stop_link(id));
    }

    /// A link that was held back by its unsettled deliveries goes on.
    fn note_settled(&mut self, id: LinkId, number: u64) {
        let link = self.links.get_mut(&id).expect("a link outlives its deliveries");
        link.unsettled.remove(&number);
        if let Role::Consumer(consumer) = &mut link.role {
            let timeout = consumer.timeout.as_mut();
            if timeout.is_some_and(|timeout| timeout.settle(number, &mut self.timeout_timer))
                || consumer.is_of_stream()
            {
                self.changed.insert(id);
            }
        }
    }

    /// Annotations stay in the memory of every node. The state machine applies the quotas.
    fn fit_annotations(&self, details: &mut Details, copies: usize) {
        details.shorten(
            ANNOTATED_BYTES_MAX / copies.max(1),
            "at the limit for one disposition",
        );
        if let Availability::Blocked(why) = &*self.handle.availability().borrow()
            && self.handle.blocked_error(why).reason() == Reason::ResourcesLow
        {
            details.shorten(ANNOTATIONS_BYTES_MIN, "during an alarm");
        }
    }

    fn settle(&mut self, held: Held, decision: Decision, details: &Details) {
        match held {
            Held::Lease(token) => self.settle_lease(token, decision, details),
            Held::Offset(sent) => sent.settle(&self.handle, decision),
            Held::Reply => {}
        }
    }

    fn settle_lease(&mut self, token: Token, decision: Decision, details: &Details) {
        let delay = (details.deliver_at).map(|at| at.since(self.handle.broker().wall_time()).min(SPAN_MAX));
        let delay = delay.filter(|delay| *delay > Millis(0));
        let verdict = verdict(&self.handle, token, decision, delay).noting(&details.reason);
        let settlement = Settlement { token, verdict };
        self.handle.counter().acks([&settlement]);
        self.settlements.settle_at = None;
        if details.annotations.is_empty() {
            return self.settlements.ready.push(settlement);
        }
        // Annotations are large, so each gets a command of its own.
        let verdict = Verdict::Annotate(details.annotations.clone());
        self.settlements
            .ready
            .extend([Settlement { token, verdict }, settlement]);
        self.settlements.flush(&self.handle);
    }
}

/// What an outcome decides, and the state that answers it. None if it is not supported.
fn meaning(outcome: Outcome) -> Option<(Decision, DeliveryState)> {
    Some(match outcome {
        Outcome::Accepted => (Decision::Ack, DeliveryState::Accepted(Accepted {})),
        Outcome::Rejected => (
            Decision::Discard,
            DeliveryState::Rejected(Rejected { error: None }),
        ),
        Outcome::Released => (
            Decision::Requeue(Requeue::Release),
            DeliveryState::Released(Released {}),
        ),
        Outcome::Modified {
            has_failed,
            is_undeliverable,
        } => {
            let decision = match (is_undeliverable, has_failed) {
                (true, _) => Decision::Discard,
                (false, true) => Decision::Requeue(Requeue::Reject),
                (false, false) => Decision::Requeue(Requeue::Release),
            };
            let modified = Modified {
                delivery_failed: Some(has_failed),
                undeliverable_here: Some(is_undeliverable),
                message_annotations: None,
            };
            (decision, DeliveryState::Modified(modified))
        }
        Outcome::Transactional => return None,
    })
}
