//! Transactions: settlements and publishes that are applied atomically or rejected together.
//!
//! The planning phase changes nothing. Each token must be current and appear only once, apart from annotations before
//! its other verdict. Each publish must have a route and capacity; the capacity that the acks free counts toward the
//! publishes. The transaction is then executed in an order that cannot fail: the annotations and the acks, the publishes,
//! the other settlements.

use std::collections::BTreeMap;

use crate::command::{Publish, Settlement, Verdict};
use crate::delivery::settle::Shortened;
use crate::ids::QueueId;
use crate::legacy::{OldRule, Rules};
use crate::limits::{
    PUBLISH_MESSAGES_MAX, ROUTES_PER_PUBLISH_MAX, SETTLEMENTS_MAX, TRANSACTION_MESSAGES_MAX,
    TRANSACTION_ROUTES_MAX, TRANSACTION_SETTLEMENTS_MAX,
};
use crate::machine::state_machine::{Contents, StateMachine};
use crate::message::publish::Plan;
use crate::outcome::{Outcome, Published, Rejection, Reply, Settled};
use crate::queue::capacity::{Evictions, Reservations};
use crate::queue::{Tally, invalid};

/// What a transaction will do.
#[derive(Default)]
struct Planned<'a> {
    settlements: Vec<(QueueId, u64, &'a Verdict)>,
    publishes: Vec<Plan<'a>>,
    reservations: Reservations,
}

impl StateMachine {
    pub(crate) fn transact(
        &mut self,
        settlements: &[Settlement],
        publishes: &[Publish],
        contents: Contents<'_>,
    ) -> Outcome {
        check_sizes(settlements, publishes, self.rules)?;
        self.measure_quotas();
        let mut planned = Planned {
            settlements: Vec::with_capacity(settlements.len()),
            publishes: Vec::with_capacity(publishes.len()),
            reservations: Reservations::default(),
        };
        self.plan_settlements(settlements, &mut planned)?;
        self.plan_publishes(publishes, contents, &mut planned)?;
        let (settled, published) = self.do_all(planned);
        Ok(Reply::Transacted { settled, published })
    }

    fn plan_settlements<'a>(
        &self,
        settlements: &'a [Settlement],
        planned: &mut Planned<'a>,
    ) -> Result<(), Rejection> {
        let mut named = BTreeMap::new();
        for (number, Settlement { token, verdict }) in settlements.iter().enumerate() {
            let refused = |cause| refused(format!("settlement {number}"), cause);
            let (queue, position) = self.current(*token).map_err(refused)?;
            verdict.check().map_err(refused)?;
            let before = match verdict {
                Verdict::Annotate(_) => named.get(&(queue, position)).copied(),
                _ => named.insert((queue, position), number),
            };
            if let Some(before) = before {
                let problem = format!("the same lease as in settlement {before}");
                return Err(refused(invalid("token", problem)));
            }
            if let Verdict::Ack = verdict {
                let freed = planned.reservations.freed.entry(queue).or_default();
                let tally = Tally::of(self.record(queue, position));
                *freed = freed.plus(tally);
                self.reserve_for_quotas(&mut planned.reservations, queue, -tally.bytes.cast_signed());
            }
            if matches!(
                verdict,
                Verdict::Ack | Verdict::DeadLetter { .. } | Verdict::Reject { .. }
            ) && self.existing_queue(queue).head.settings.dedup_header.is_some()
            {
                planned.reservations.pending_ids.leaving.insert((queue, position));
            }
            planned.settlements.push((queue, position, verdict));
        }
        Ok(())
    }

    fn plan_publishes<'a>(
        &self,
        publishes: &'a [Publish],
        mut contents: Contents<'a>,
        planned: &mut Planned<'a>,
    ) -> Result<(), Rejection> {
        let mut records = 0;
        let full_publishes = count_messages(publishes).div_ceil(PUBLISH_MESSAGES_MAX);
        let records_max = TRANSACTION_ROUTES_MAX.min(full_publishes * ROUTES_PER_PUBLISH_MAX);
        for (number, publish) in publishes.iter().enumerate() {
            let refused = |cause| refused(format!("publish {number}"), cause);
            let (first, bytes) = contents.next(publish.messages.len());
            let plan = self.plan_publish(publish, first, bytes, &mut planned.reservations);
            let plan = plan.map_err(refused)?;
            records += plan.copies().map(|(_, copies)| copies.count).sum::<u64>();
            self.reserve(&plan, &mut planned.reservations);
            if records > records_max as u64 {
                let problem = format!("{records_max} messages by one transaction");
                return Err(refused(Rejection::LimitExceeded(problem)));
            }
            planned.publishes.push(plan);
        }
        Ok(())
    }

    fn do_all(&mut self, planned: Planned<'_>) -> (Vec<Settled>, Vec<Published>) {
        let Planned {
            settlements,
            publishes,
            reservations,
        } = planned;
        let mut settled = vec![Settled { leased_until: None }; settlements.len()];
        let mut shortened = Shortened::new();
        let precedes_publishes = |verdict: &Verdict| matches!(verdict, Verdict::Ack | Verdict::Annotate(_));
        for (queue, position, verdict) in &settlements {
            if precedes_publishes(verdict) {
                self.carry_out_verdict(*queue, *position, verdict, &mut shortened);
            }
        }
        let mut evictions = Evictions {
            reserved: reservations.more,
            ..Evictions::default()
        };
        let published = publishes
            .iter()
            .map(|plan| self.carry_out(plan, &mut evictions))
            .collect();
        for (settled, (queue, position, verdict)) in settled.iter_mut().zip(&settlements) {
            if !precedes_publishes(verdict) {
                *settled = self.carry_out_verdict(*queue, *position, verdict, &mut shortened);
            }
        }
        (settled, published)
    }
}

fn check_sizes(settlements: &[Settlement], publishes: &[Publish], rules: Rules) -> Result<(), Rejection> {
    if settlements.is_empty() && publishes.is_empty() {
        return Err(invalid("transaction", "it does nothing".to_owned()));
    }
    let (settlements_max, messages_max) = match rules.has(OldRule::SmallTransactions) {
        true => (SETTLEMENTS_MAX, PUBLISH_MESSAGES_MAX),
        false => (TRANSACTION_SETTLEMENTS_MAX, TRANSACTION_MESSAGES_MAX),
    };
    if settlements.len() > settlements_max {
        let problem = format!("at most {settlements_max}, not {}", settlements.len());
        return Err(invalid("settlements", problem));
    }
    let messages = count_messages(publishes);
    if messages > messages_max {
        let problem = format!("at most {messages_max} in all, not {messages}");
        return Err(invalid("messages", problem));
    }
    Ok(())
}

fn count_messages(publishes: &[Publish]) -> usize {
    publishes.iter().map(|publish| publish.messages.len()).sum()
}

fn refused(part: String, cause: Rejection) -> Rejection {
    match cause {
        Rejection::Moving(_) => cause,
        _ => Rejection::TransactionRefused {
            part,
            cause: Box::new(cause),
        },
    }
}
