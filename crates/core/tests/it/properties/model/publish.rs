//! The model's publishes and transactions, which are planned in full before they are executed.

use quorate_core::command::{Publish, Settlement, Target, Verdict};
use quorate_core::effect::Effect;
use quorate_core::ids::{MessageId, QueueId};
use quorate_core::outcome::{Outcome, Published, Rejection, Replacement, Reply, Settled};

use super::dedup::{Windows, dedup_id};
use super::newest::{Transit, parse};
use super::{Model, invalid};

/// Messages and bytes that enter a queue.
pub(super) type Need = (QueueId, u64, u64);

struct Plan<'a> {
    publish: &'a Publish,
    first: usize,
    bytes: &'a [u32],
    /// Of each message.
    routes: Vec<Vec<QueueId>>,
    needs: Vec<Need>,
    /// As in [`Windows`].
    keys: Vec<usize>,
    passed_on: Vec<(QueueId, usize)>,
    answer: Published,
}

impl Model {
    pub(super) fn publish(&mut self, publish: &Publish, first: usize, bytes: &[u32]) -> Outcome {
        let mut windows = self.windows();
        let plan = self.plan(publish, first, bytes, &mut windows, &[], &[])?;
        self.take_note(windows);
        self.promised = plan.needs.clone();
        Ok(Reply::Published(self.carry_out(plan)))
    }

    pub(super) fn transact(
        &mut self,
        settlements: &[Settlement],
        publishes: &[Publish],
        first: usize,
        bytes: &[u32],
    ) -> Outcome {
        if settlements.is_empty() && publishes.is_empty() {
            return Err(invalid());
        }
        let refused = |part: &str, n: usize, cause| Rejection::TransactionRefused {
            part: format!("{part} {n}"),
            cause: Box::new(cause),
        };
        let mut named = Vec::new();
        let mut acked = Vec::new();
        for (n, Settlement { token, verdict }) in settlements.iter().enumerate() {
            let Some(i) = self.current(*token) else {
                return Err(refused("settlement", n, Rejection::StaleLease));
            };
            if named.contains(&i) {
                return Err(refused("settlement", n, invalid()));
            }
            if !matches!(verdict, Verdict::Annotate(_)) {
                named.push(i);
            }
            if *verdict == Verdict::Ack {
                acked.push(i);
            }
        }
        let mut windows = self.windows();
        let mut plans: Vec<Plan<'_>> = Vec::new();
        let mut taken = 0;
        for (n, publish) in publishes.iter().enumerate() {
            let bytes = &bytes[taken..taken + publish.messages.len()];
            let claimed: Vec<Need> = plans.iter().flat_map(|plan| plan.needs.clone()).collect();
            let plan = self.plan(publish, first + taken, bytes, &mut windows, &claimed, &acked);
            plans.push(plan.map_err(|cause| refused("publish", n, cause))?);
            taken += publish.messages.len();
        }
        self.take_note(windows);
        let mut settled: Vec<Option<Settled>> = vec![None; settlements.len()];
        let mut shortened = Vec::new();
        for (n, settlement) in settlements.iter().enumerate() {
            if matches!(settlement.verdict, Verdict::Ack | Verdict::Annotate(_)) {
                settled[n] = Some(self.settle(settlement, &mut shortened)?);
            }
        }
        self.promised = plans.iter().flat_map(|plan| plan.needs.clone()).collect();
        let published = plans.into_iter().map(|plan| self.carry_out(plan)).collect();
        for (n, settlement) in settlements.iter().enumerate() {
            if settled[n].is_none() {
                settled[n] = Some(self.settle(settlement, &mut shortened)?);
            }
        }
        let settled = settled.into_iter().map(Option::unwrap).collect();
        Ok(Reply::Transacted { settled, published })
    }

    /// `claimed` comes before it, `acked` will have gone by then.
    fn plan<'a>(
        &mut self,
        publish: &'a Publish,
        first: usize,
        bytes: &'a [u32],
        windows: &mut Windows,
        claimed: &[Need],
        acked: &[usize],
    ) -> Result<Plan<'a>, Rejection> {
        let (routes, answer) = self.routes(publish, first, windows)?;
        let places = 0..routes.len();
        let mut queues: Vec<QueueId> = routes.iter().flatten().copied().collect();
        queues.sort();
        queues.dedup();
        let lacks_key = |n: usize| {
            let (key, marks) = parse(dedup_id(&publish.messages[n]));
            publish.messages[n].is_cancel() && (key.is_empty() || marks.is_of_plugin)
        };
        if (places.clone()).any(|n| lacks_key(n) && routes[n].iter().any(|queue| self.replaces(*queue))) {
            return Err(invalid());
        }
        let mut needs = Vec::new();
        for id in queues {
            let coming: Vec<usize> = places.clone().filter(|n| routes[*n].contains(&id)).collect();
            let sized = coming.iter().map(|n| (&publish.messages[*n], bytes[*n]));
            let (count, sum) = match self.replaces(id) {
                true => self.growth(id, sized, &mut windows.waiting),
                false => (
                    coming.len() as u64,
                    sized.map(|(_, bytes)| u64::from(bytes)).sum(),
                ),
            };
            let need = (id, count, sum);
            let before = claimed.iter().filter(|(queue, ..)| *queue == id);
            let (_, count, sum) = before.fold(need, |sum, next| (id, sum.1 + next.1, sum.2 + next.2));
            if !self.fits_without(acked, id, count, sum) {
                return Err(Rejection::QueueFull {
                    queue: self.queues[self.by_id(id)].name.clone(),
                    limit: String::new(),
                });
            }
            needs.push(need);
        }
        Ok(Plan {
            publish,
            first,
            bytes,
            routes,
            needs,
            keys: windows.keys.clone(),
            passed_on: windows.passed_on.clone(),
            answer,
        })
    }

    /// The queues of each message, whether or not they have capacity, and the answer if they do.
    pub(super) fn routes(
        &mut self,
        publish: &Publish,
        first: usize,
        windows: &mut Windows,
    ) -> Result<(Vec<Vec<QueueId>>, Published), Rejection> {
        let messages = &publish.messages;
        if messages.is_empty() {
            return Err(invalid());
        }
        let (exchange, mut routes) = match &publish.target {
            Target::Queue(name) => {
                let queue = self.queues[self.queue(name)?].id;
                (None, vec![vec![queue]; messages.len()])
            }
            Target::Exchange { name, .. } => (Some(name), self.route_all(name, messages, false)?),
            Target::ExchangeWithKeys { .. }
            | Target::Import(_)
            | Target::Replay(_)
            | Target::Replayed { .. } => {
                unreachable!("random logs have none")
            }
        };
        let unroutable: Vec<u32> = (0..messages.len())
            .filter(|n| routes[*n].is_empty())
            .map(|n| n as u32)
            .collect();
        if let (
            Target::Exchange {
                name,
                mandatory: true,
            },
            Some(n),
        ) = (&publish.target, unroutable.first())
        {
            let routing_fields = messages[*n as usize].routing_fields.as_deref();
            return Err(Rejection::Unroutable {
                exchange: name.clone(),
                routing_key: routing_fields
                    .map_or(String::new(), |routing_fields| routing_fields.routing_key.clone()),
            });
        }
        let duplicates = self.deduplicate(windows, exchange, messages, first, &mut routes);
        let answer = Published {
            first: MessageId {
                index: self.index,
                number: first as u32,
            },
            count: messages.len() as u32,
            unroutable,
            duplicates,
            replacements: Vec::new(),
        };
        Ok((routes, answer))
    }

    fn carry_out(&mut self, plan: Plan<'_>) -> Published {
        let Plan { publish, routes, .. } = plan;
        if let Target::Exchange { name, .. } = &publish.target {
            self.route_all(name, &publish.messages, true).unwrap();
        }
        // A message that has entered one queue keeps its content until it has entered all.
        let (mut answer, mut entered) = (plan.answer, Vec::new());
        for need in plan.needs {
            let (id, count, sum) = need;
            if !self.replaces(id) {
                self.evict_to_fit(id, count, sum, &[]);
            }
            let place = self.promised.iter().position(|promised| *promised == need);
            self.promised.remove(place.unwrap());
            for n in (0..routes.len()).filter(|n| routes[*n].contains(&id)) {
                let mut message = self.new_message(id, publish, n, plan.first, plan.bytes[n]);
                let transit = match plan.passed_on.contains(&(id, plan.first + n)) {
                    true => Transit::Duplicate,
                    false if plan.keys.contains(&(plan.first + n)) => Transit::Checked,
                    false => Transit::Unchecked,
                };
                let transit = self.transit_in(id, publish.messages[n].ttl.0 > 0, transit);
                message.transit = transit.filter(|_| !message.dedup_id.is_empty());
                let is_older = Self::is_retry(&message) && self.is_older(id, &message);
                let is_cancel = self.replaces(id) && publish.messages[n].is_cancel();
                if !is_cancel && !entered.contains(&message.id) {
                    entered.push(message.id);
                    self.under_way.push(message.id);
                }
                if !self.replaces(id) {
                    self.enter(id, message);
                } else if let Some(replaced) = self.replace(message, is_cancel, is_older) {
                    answer.replacements.push(Replacement {
                        place: n as u32,
                        replaced,
                    });
                }
            }
        }
        self.under_way.clear();
        entered.retain(|id| self.messages.iter().all(|message| message.id != *id));
        self.effects
            .extend(entered.into_iter().map(|id| Effect::ContentDropped { id }));
        answer.replacements.sort_by_key(|replacement| replacement.place);
        answer.replacements.dedup_by_key(|replacement| replacement.place);
        answer
    }
}
