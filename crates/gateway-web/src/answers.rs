//! The answers to the requests that a WebSocket has read together, in their order.
//!
//! Consecutive publishes share commits, and so do consecutive settlements. Any other request waits for those before it. So an ack never
//! takes effect before a publish that precedes it has been answered.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::{BoxFuture, join_all};
use quorate_node::broker::{Answered, Published};
use quorate_node::config::MESSAGES_PER_REQUEST_MAX;
use quorate_node::types::QueueId;
use quorate_node::{Broker, BrokerError};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::api::consume::Settling;
use crate::api::publish::TargetNames;
use crate::problem::{Problem, Result};

/// The `id` of a request, as it was written.
pub(crate) type Id = Option<Box<RawValue>>;

#[derive(Serialize)]
pub(crate) struct Answer {
    id: Id,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Problem>,
}

/// A request that has been begun.
pub(crate) enum Begun {
    Done(Box<RawValue>),
    /// It has been submitted.
    Publishing(Publishing),
    /// It is yet to be sent, by this caller.
    Settling(Broker, Settling),
}

pub(crate) struct Publishing {
    pub(crate) broker: Broker,
    pub(crate) names: TargetNames,
    pub(crate) answer: BoxFuture<'static, Answered<Published>>,
}

/// A request to settle leases, after its place among those that are collected.
type Collected = (usize, Id, Settling);

/// At most one of `publishes` and `settlements` has requests. They follow those that are `known`.
#[derive(Default)]
pub(crate) struct Answers {
    known: Vec<Answer>,
    publishes: Vec<(Id, Publishing)>,
    /// By the queues of their leases. Those sets do not overlap, so their commands may be applied in any order.
    settlements: BTreeMap<BTreeSet<QueueId>, Vec<Collected>>,
    /// The caller of the settlements, and the number of their leases.
    settler: Option<Broker>,
    lease_count: usize,
}

impl Begun {
    pub(crate) fn done(result: &impl Serialize) -> Self {
        Self::Done(encoded(result))
    }
}

impl Answers {
    /// A publish must have been submitted after [`send_settlements`](Self::send_settlements).
    pub(crate) async fn add(&mut self, id: Id, begun: Result<Begun>) {
        let result = match begun {
            Ok(Begun::Publishing(publishing)) => return self.publishes.push((id, publishing)),
            Ok(Begun::Settling(broker, settling)) => {
                self.wait_for_publishes().await;
                return self.add_settling(id, broker, settling).await;
            }
            Ok(Begun::Done(result)) => Ok(result),
            Err(problem) => Err(problem),
        };
        self.finish().await;
        self.known.push(Answer::new(id, result));
    }

    /// Waits until every request is answered.
    pub(crate) async fn finish(&mut self) {
        self.wait_for_publishes().await;
        self.send_settlements().await;
    }

    /// Removes the answers that are known, in order.
    pub(crate) fn take_known(&mut self) -> impl Iterator<Item = Answer> {
        self.known.drain(..)
    }

    /// Sends them as one command for each set of queues, so that the outage of a shard fails no request for another queue.
    pub(crate) async fn send_settlements(&mut self) {
        let Some(broker) = self.settler.take() else {
            return;
        };
        self.lease_count = 0;
        let commands = std::mem::take(&mut self.settlements).into_values();
        let mut by_place = BTreeMap::new();
        for answers in join_all(commands.map(|requests| settle(&broker, requests))).await {
            by_place.extend(answers);
        }
        self.known.extend(by_place.into_values());
    }

    async fn add_settling(&mut self, id: Id, broker: Broker, settling: Settling) {
        let queues = BTreeSet::from_iter(
            settling
                .settlements
                .iter()
                .map(|settlement| settlement.token.queue),
        );
        let could_overtake =
            |earlier: &BTreeSet<QueueId>| *earlier != queues && !earlier.is_disjoint(&queues);
        if self.lease_count + settling.settlements.len() > MESSAGES_PER_REQUEST_MAX
            || self.settlements.keys().any(could_overtake)
        {
            self.send_settlements().await;
        }
        let place = self.settlements.values().map(Vec::len).sum();
        self.lease_count += settling.settlements.len();
        self.settler = Some(broker);
        self.settlements
            .entry(queues)
            .or_default()
            .push((place, id, settling));
    }

    async fn wait_for_publishes(&mut self) {
        for (
            id,
            Publishing {
                broker,
                names,
                answer,
            },
        ) in self.publishes.drain(..)
        {
            let confirm = answer
                .await
                .map(|answer| encoded(&names.confirm(&answer, &broker)));
            self.known.push(Answer::new(id, confirm.map_err(Problem::from)));
        }
    }
}

impl Answer {
    fn new(id: Id, result: Result<Box<RawValue>>) -> Self {
        let (result, problem) = match result {
            Ok(result) => (Some(result), None),
            Err(problem) => (None, Some(problem)),
        };
        Self { id, result, problem }
    }
}

/// Sends the requests as one command. Each answer has the place of its request.
async fn settle(broker: &Broker, requests: Vec<Collected>) -> Vec<(usize, Answer)> {
    let all = requests
        .iter()
        .flat_map(|(.., request)| request.settlements.clone());
    let (is_alone, mut answers) = (requests.len() == 1, Vec::new());
    let mut outcome = (broker.settle(None, all.collect()).await).map(|(_, results)| results.into_iter());
    for (place, id, request) in requests {
        let result = match &mut outcome {
            Ok(results) => {
                let own = results.by_ref().take(request.settlements.len()).collect();
                request.answer(own, broker)
            }
            // Another request may be at fault.
            Err(error) if !is_alone && is_about_one_part(error) => request.send(broker).await,
            Err(error) => Err(error.clone().into()),
        };
        answers.push((place, Answer::new(id, result.map(|result| encoded(&result)))));
    }
    answers
}

/// Whether a command was refused for something that only some of its leases may have.
fn is_about_one_part(error: &BrokerError) -> bool {
    !error.may_have_applied() && !matches!(error, BrokerError::NoLeader)
}

fn encoded(result: &impl Serialize) -> Box<RawValue> {
    to_raw_value(result).expect("its keys are strings")
}
