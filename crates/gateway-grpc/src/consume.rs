//! The `Consume` stream of a push consumer: it sends deliveries and receives credit updates and settlements.
//!
//! The stream ends with an `ended` response that gives the reason. After a leader change, that response names
//! the new leader and the session is kept for a grace period: the client opens a stream there with the same
//! session number and keeps its leases. If the client closes or cancels the stream, the session ends and its
//! leases are released. If the connection breaks instead, the leases count as failed attempts.

use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{Stream, StreamExt as _};
use prost::Message as _;
use quorate_node::broker::Order;
use quorate_node::memory::{ALLOWANCE_BYTES, Charge, Use};
use quorate_node::panics;
use quorate_node::session::{Event, Leases, Prefetch, Session, Subscription};
use quorate_node::types::{CREDIT_MAX, ConsumerId, SessionId, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use quorate_proto::v1::consume_request::Request;
use quorate_proto::v1::consume_response::Response;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::addresses::Addresses;
use crate::route::ServedBy;
use crate::{convert, error, silence};

/// Maximum deliveries in one response.
const DELIVERIES_PER_ANSWER: usize = 256;
/// Maximum bytes of deliveries in one response, unless a single delivery is larger.
const BYTES_PER_ANSWER: usize = 1024 * 1024;
/// Maximum responses buffered for the client.
const ANSWERS_WAITING: usize = 8;
/// Maximum settle requests in flight per stream. At the limit, the stream is not read.
const SETTLES_IN_FLIGHT: usize = 256;
/// A client that reads nothing for this long loses its session, so that its messages are released instead of
/// using up their attempts unseen.
const STALL: Duration = Duration::from_secs(15);
/// A batch of deliveries or settlements no larger than the credit divided by this is not urgent.
const SPARE_SHARE: usize = 16;
/// How long to drain the requests of a closed stream. Those of a disconnected client end at once; this bounds
/// the wait for one that only stopped reading.
const END_WITHIN: Duration = Duration::from_millis(250);
/// A native stream has one consumer.
const CONSUMER: ConsumerId = ConsumerId(1);

type Requests = BoxStream<'static, Result<v1::ConsumeRequest, Status>>;

/// The responses of a stream.
struct Answers {
    /// Each response with its memory.
    sender: mpsc::Sender<(Result<v1::ConsumeResponse, Status>, Option<Charge>)>,
    broker: Broker,
}

impl Answers {
    async fn send(
        &self,
        answer: Result<v1::ConsumeResponse, Status>,
        charge: Option<Charge>,
    ) -> Result<(), End> {
        let sent_bytes = || self.broker.socket_info().sent_bytes;
        let sent = silence::timeout(STALL, sent_bytes, self.sender.send((answer, charge))).await;
        sent.and_then(Result::ok).ok_or(End::Gone)
    }
}

pub(crate) fn run(
    broker: Broker,
    vhost: VhostName,
    addresses: Addresses,
    served_by: ServedBy,
    requests: Requests,
) -> impl Stream<Item = Result<v1::ConsumeResponse, Status>> + Send {
    let (sender, receiver) = mpsc::channel(ANSWERS_WAITING);
    let answers = Answers {
        sender,
        broker: broker.clone(),
    };
    panics::spawn(async move {
        match Box::pin(serve(&broker, &vhost, &addresses, served_by, requests, &answers)).await {
            Ok(()) => {}
            Err(End::Told(error)) => {
                let ended = v1::ConsumeResponse {
                    response: Some(Response::Ended(error::detail(&error, &addresses))),
                };
                #[expect(clippy::let_underscore_must_use, reason = "the client has gone")]
                let _ = answers.send(Ok(ended), None).await;
            }
            Err(End::Refused(error)) => {
                #[expect(clippy::let_underscore_must_use, reason = "the client has gone")]
                let _ = answers.send(Err(error::status(&error, &addresses)), None).await;
            }
            Err(End::Gone | End::Broken) => {}
        }
    });
    ReceiverStream::new(receiver).map(|(answer, _)| answer)
}

/// How a stream ends early.
enum End {
    /// The session was open, and a final response gives the reason.
    Told(BrokerError),
    /// The session was not opened: the status says why.
    Refused(BrokerError),
    /// The client is gone, so no response is sent.
    Gone,
    /// The client's connection broke.
    Broken,
}

async fn serve(
    broker: &Broker,
    vhost: &VhostName,
    addresses: &Addresses,
    served_by: ServedBy,
    mut requests: Requests,
    answers: &Answers,
) -> Result<(), End> {
    let first = requests.next().await.ok_or(End::Gone)?.map_err(|_| End::Gone)?;
    let Some(Request::Open(open)) = first.request else {
        return Err(End::Refused(error::invalid(
            "open",
            "must be the first request of the stream",
        )));
    };
    let queue = convert::queue_name(vhost, &open.queue).ok();
    let with_properties = open.with_properties;
    let holder = match served_by {
        ServedBy::Leader => broker.clone(),
        ServedBy::AnyNode => broker.on_any_node(),
    };
    let (mut session, credit) = open_session(&holder, vhost, open, answers).await?;
    let (prefetch, settler, mut has_moved) = (session.prefetch(CONSUMER), broker.for_settling(), false);
    let result = tokio::select! {
        biased;
        () = answers.sender.closed() => Err(End::Gone),
        moved = served_by.gone(broker) => {
            has_moved = true;
            Err(End::Told(moved))
        }
        refused = broker.revoked(vhost, queue.as_ref()) => Err(End::Told(refused)),
        result = deliver(broker, &mut session, &credit, with_properties, answers) => result,
        result = take(&settler, addresses, &prefetch, &credit, &mut requests, answers) => result,
    };
    let broke = match result {
        Err(End::Broken) => true,
        Err(End::Gone) => {
            let rest = read_to_end(&settler, addresses, &credit, &mut requests);
            // Discarded: an input that has not ended in time shows no broken connection.
            tokio::time::timeout(END_WITHIN, rest).await.unwrap_or(false)
        }
        _ => false,
    };
    if broke {
        session.connection_broke();
    } else if has_moved {
        session.keep_for_resume();
    }
    match result {
        Err(End::Told(_)) => session.end_unless_token_ended(),
        _ => drop(session),
    }
    result
}

/// Submits the settlements that a client sent before it left. Returns true if its requests end in an error,
/// which a close or a cancel does not cause.
async fn read_to_end(
    broker: &Broker,
    addresses: &Addresses,
    credit: &Credit,
    requests: &mut Requests,
) -> bool {
    let order = Order::default();
    while let Some(request) = requests.next().await {
        match request.map(|request| request.request) {
            Ok(Some(Request::Settle(settle))) => {
                // Discarded: the client has left without a result, so it must expect a redelivery.
                drop(submit(broker, addresses, settle, credit, &order).await);
            }
            Ok(_) => {}
            Err(status) => return is_broken(&status),
        }
    }
    false
}

/// Whether the connection broke. tonic's own errors, such as an undecodable request, have no source.
fn is_broken(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

async fn open_session(
    broker: &Broker,
    vhost: &VhostName,
    open: v1::ConsumeOpen,
    answers: &Answers,
) -> Result<(Session, Credit), End> {
    let checked = || -> Result<_, BrokerError> {
        if open.session == 0 {
            return Err(error::invalid("session", "must be a random non-zero number"));
        }
        let credit = checked_credit(open.credit)?;
        if credit == 0 {
            return Err(error::invalid(
                "credit",
                format!("1 to {CREDIT_MAX} to open, not 0"),
            ));
        }
        Ok(Subscription {
            consumer: CONSUMER,
            queue: convert::queue_name(vhost, &open.queue)?,
            credit,
            leases: Leases::Timed(convert::nonzero(open.lease_ms)),
            name: open.name,
            priority: open.priority,
        })
    };
    let options = checked().map_err(End::Refused)?;
    let credit = Credit(options.credit.into());
    let (_, mut session) = broker
        .attach(SessionId(open.session))
        .await
        .map_err(End::Refused)?;
    let resumed = session.resumed();
    let subscribe = async {
        let position = session.subscribe(options).await.map_err(End::Refused)?;
        let commit = Some(convert::commit(position, broker.wall_offset()));
        send(answers, Response::Opened(v1::ConsumeOpened { commit, resumed })).await
    };
    let result = subscribe.await;
    // The client still works on its leases, and may try again.
    if result.is_err() && resumed {
        session.keep_for_resume();
    }
    result.map(|()| (session, credit))
}

/// The credit of the consumer, as it was last set.
struct Credit(AtomicU32);

impl Credit {
    /// Yields so that an entry's confirms are sent before its `count` deliveries or settlements, if the
    /// consumer has spare credit.
    ///
    /// A publisher may be idle until its confirm arrives, and can then prepare its next publish while these
    /// are sent. A consumer that uses all its credit never yields, because each wait would lower its rate.
    async fn give_way(&self, count: usize) {
        if count * SPARE_SHARE <= self.0.load(Ordering::Relaxed) as usize {
            // After the first yield the confirms reach their connection; after the second its cork flushes
            // them.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        }
    }
}

/// Passes deliveries on until the session is lost.
async fn deliver(
    broker: &Broker,
    session: &mut Session,
    credit: &Credit,
    with_properties: bool,
    answers: &Answers,
) -> Result<(), End> {
    let (mut deliveries, mut bytes) = (Vec::new(), 0);
    let flush = async |deliveries: &mut Vec<_>, bytes: &mut usize| {
        if deliveries.is_empty() {
            return Ok(());
        }
        let charge = broker.account().charge(Use::Output, std::mem::take(bytes));
        let deliveries = std::mem::take(deliveries);
        send_charged(
            answers,
            Response::Deliveries(v1::Deliveries { deliveries }),
            Some(charge),
        )
        .await
    };
    loop {
        session.wait_for_event(true).await.map_err(End::Told)?;
        credit.give_way(session.ready_events()).await;
        while let Some(event) = session.next_event().map_err(End::Told)? {
            let delivery = match event {
                Event::Deliver {
                    leased,
                    content,
                    position,
                    ..
                } => convert::delivery(broker, leased, content, position, with_properties),
                Event::Cancelled { queue, .. } => {
                    return Err(End::Told(BrokerError::ConsumerCancelled(queue)));
                }
            };
            let delivery_bytes = delivery.encoded_len();
            if bytes + delivery_bytes > BYTES_PER_ANSWER || deliveries.len() == DELIVERIES_PER_ANSWER {
                flush(&mut deliveries, &mut bytes).await?;
            }
            bytes += delivery_bytes;
            deliveries.push(delivery);
            if bytes >= BYTES_PER_ANSWER
                || (bytes >= ALLOWANCE_BYTES / 2 && broker.account().is_budget_tight())
            {
                flush(&mut deliveries, &mut bytes).await?;
            }
        }
        flush(&mut deliveries, &mut bytes).await?;
    }
}

/// Handles credit updates and settlements until the client's requests end.
async fn take(
    broker: &Broker,
    addresses: &Addresses,
    prefetch: &Prefetch,
    credit: &Credit,
    requests: &mut Requests,
    answers: &Answers,
) -> Result<(), End> {
    let order = Order::default();
    let mut in_flight = FuturesUnordered::new();
    let mut reading = true;
    loop {
        tokio::select! {
            biased;
            Some(settled) = in_flight.next(), if !in_flight.is_empty() => {
                send(answers, Response::Settled(settled)).await?;
            }
            request = requests.next(), if reading && in_flight.len() < SETTLES_IN_FLIGHT => {
                match request {
                    None => reading = false,
                    Some(Err(status)) if is_broken(&status) => return Err(End::Broken),
                    Some(Err(_)) => return Err(End::Gone),
                    Some(Ok(v1::ConsumeRequest { request: Some(Request::Credit(update)) })) => {
                        let set = checked_credit(update.credit).map_err(End::Told)?;
                        answer_during(broker.wait_for_answers(&order), &mut in_flight, answers).await?;
                        prefetch.set(set).await.map_err(End::Told)?;
                        credit.0.store(set, Ordering::Relaxed);
                    }
                    Some(Ok(v1::ConsumeRequest { request: Some(Request::Settle(settle)) })) => {
                        let submit = submit(broker, addresses, settle, credit, &order);
                        let submitted = answer_during(submit, &mut in_flight, answers).await?;
                        in_flight.push(submitted);
                    }
                    Some(Ok(_)) => {
                        let error = error::invalid("request", "credit or settle is expected here");
                        return Err(End::Told(error));
                    }
                }
            }
            else => return Ok(()),
        }
    }
}

/// Awaits a step that may wait for the settlements in flight, and sends their responses meanwhile.
async fn answer_during<T>(
    step: impl Future<Output = T>,
    in_flight: &mut FuturesUnordered<impl Future<Output = v1::Settled>>,
    answers: &Answers,
) -> Result<T, End> {
    let mut step = pin!(step);
    loop {
        tokio::select! {
            biased;
            done = &mut step => return Ok(done),
            Some(settled) = in_flight.next() => send(answers, Response::Settled(settled)).await?,
        }
    }
}

/// Submits settlements, and returns a future of their response.
async fn submit<'a>(
    broker: &'a Broker,
    addresses: &'a Addresses,
    settle: v1::SettleRequest,
    credit: &'a Credit,
    order: &Order,
) -> impl Future<Output = v1::Settled> + use<'a> {
    use v1::settled::Outcome;
    let sequence = settle.request_id.map_or(0, |id| id.sequence);
    let checked = convert::request_id(settle.request_id)
        .and_then(|id| convert::settlements(broker, settle.settlements).map(|settlements| (id, settlements)));
    let submitted = match checked {
        Ok((id, settlements)) => broker.submit_settle(id, settlements, order).await,
        Err(error) => Err(error),
    };
    async move {
        let answer = match submitted {
            Ok(submitted) => submitted.answer().await,
            Err(error) => Err(error),
        };
        let outcome = match answer {
            Ok((position, results)) => {
                credit.give_way(results.len()).await;
                Outcome::Response(convert::settled(position, results, broker.wall_offset()))
            }
            Err(error) => Outcome::Error(error::detail(&error, addresses)),
        };
        v1::Settled {
            sequence,
            outcome: Some(outcome),
        }
    }
}

fn checked_credit(credit: u64) -> Result<u32, BrokerError> {
    u32::try_from(credit)
        .ok()
        .filter(|credit| *credit <= CREDIT_MAX)
        .ok_or_else(|| error::invalid("credit", format!("0 to {CREDIT_MAX}, not {credit}")))
}

async fn send(answers: &Answers, response: Response) -> Result<(), End> {
    send_charged(answers, response, None).await
}

async fn send_charged(answers: &Answers, response: Response, charge: Option<Charge>) -> Result<(), End> {
    let answer = Ok(v1::ConsumeResponse {
        response: Some(response),
    });
    answers.send(answer, charge).await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_consumer_that_uses_its_credit_gives_way_to_nobody() {
        let waits = |count, credit: u32| Credit(credit.into()).give_way(count).now_or_never().is_none();
        assert!(waits(1, 64));
        assert!(!waits(20, 64));
        assert!(!waits(1, 1));
    }
}
