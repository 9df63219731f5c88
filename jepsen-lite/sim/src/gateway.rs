//! A minimal gateway on every simulated node, for the path that AMQP, Redis, ZeroMQ, the line protocol and the
//! WebSocket share: [`Connection`], the pipeline, forwarding and reattaching. It also makes HTTP's calls.
//!
//! Its tasks run on the node's machine and its sockets are on the simulated network, so they pause and die with the
//! node. The client and the wire format are in [`jepsen_lite_workload::gateway`].

use anyhow::{Result, bail, ensure};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use jepsen_lite_core::body;
use jepsen_lite_core::history::{self, Outcome, SettleKind};
use jepsen_lite_workload::gateway::wire::{self, Call, Frame, NodeCall, Reply, Request};
use jepsen_lite_workload::protocol::{self, Placed};
use quorate_node::access::Credentials;
use quorate_node::broker::{LeaseOptions, Position, Publication, Publish, Published};
use quorate_node::connection::{Availability, Connection, Pending};
use quorate_node::content::Content;
use quorate_node::session::{Event, Leases, Subscription};
use quorate_node::socket::{Buffered, Socket, Step};
use quorate_node::types::{
    self, ConsumerId, ExchangeName, Leased, Millis, QueueName, SPAN_MAX, Settlement, Target, Verdict,
    VhostName, WallOffset,
};
use quorate_node::{Broker, BrokerError};
use tokio::task::JoinSet;

use crate::net::Plane;
use crate::net::connection::Listener;
use crate::world::PEOPLE;

/// The server's defaults.
const AMQP: quorate_gateway_amqp::Config = quorate_gateway_amqp::Config {
    heartbeat_seconds: 60,
    consumer_timeout: Millis(0),
    sasl: quorate_gateway_amqp::Sasl::DEFAULT,
};

/// The result of a call that is in flight.
type Response = BoxFuture<'static, Result<Reply, BrokerError>>;

/// Serves each connection of a plane in a task of its own: with the real AMQP gateway, or else with this one.
pub(crate) async fn serve(mut listener: Listener, plane: Plane, broker: Broker) {
    loop {
        let protocol = if plane == Plane::Amqp { "amqp" } else { "simulated" };
        let socket = broker
            .sockets()
            .admit(listener.accept().await, protocol, PEOPLE.address(plane));
        let broker = broker.for_socket(&socket);
        tokio::spawn(async move {
            if plane == Plane::Amqp {
                quorate_gateway_amqp::serve_connection(broker, socket, AMQP).await;
            } else if let Err(error) = serve_connection(broker, socket).await {
                tracing::debug!(%error, "a gateway connection ends");
            }
        });
    }
}

/// An error drops the connection, which the node treats as broken.
async fn serve_connection(broker: Broker, socket: Socket) -> Result<()> {
    let broker = broker.login(&Credentials::None).await?;
    let mut connection = Connection::open(&broker, VhostName::default(), String::new()).await?;
    let (mut socket, mut availability) = (Buffered::new(socket), connection.availability());
    let (mut responses, mut consumer_lease) = (JoinSet::new(), SPAN_MAX);
    'open: loop {
        tokio::select! {
            biased;
            () = availability.wait_for(|now| matches!(now, Availability::Closed(..))).map(drop) => break,
            Some(response) = responses.join_next() => socket.output.extend(wire::line(&response?)),
            () = connection.wait_for_event(socket.can_deliver()) => {}
            step = socket.step(true) => ensure!(step != Step::Closed, "the client is gone"),
        }
        while let Some(end) = socket.input.iter().position(|byte| *byte == b'\n') {
            let line = socket.input.split_to(end + 1);
            let Request { id, call } = serde_json::from_slice(&line).expect("the client sends requests");
            match call {
                Call::Close => break 'open,
                Call::Subscribe { lease_ms, .. } => consumer_lease = Millis(lease_ms),
                _ => {}
            }
            let started = socket
                .during(Box::pin(start(&mut connection, &broker, call)))
                .await;
            responses.spawn(async move { Frame::Response(id, outcome(async { started?.await }.await)) });
        }
        while socket.can_deliver()
            && let Some(event) = connection.next_event()
        {
            let Event::Deliver { leased, content, .. } = event else {
                bail!("the consumer was cancelled");
            };
            let delivery = Box::new(delivery(&leased, &content, consumer_lease, broker.wall_offset()));
            socket.output.extend(wire::line(&Frame::Delivery(delivery)));
        }
    }
    drop(responses);
    socket.during(Box::pin(connection.close())).await;
    socket.close().await;
    Ok(())
}

/// Submits a call. Publishes, settlements and node calls are still in flight on return, and the others are complete.
async fn start(connection: &mut Connection, broker: &Broker, call: Call) -> Result<Response, BrokerError> {
    let mut reply = Reply::default();
    match call {
        Call::Hello | Call::Close => {}
        Call::Publish(messages) => {
            check_open(connection)?;
            return Ok(response(connection.publish(publish(&messages)).await?, broker));
        }
        Call::Transact(messages) => {
            check_open(connection)?;
            let publishes = messages.chunks(1).map(publish).collect();
            reply = reply_of(
                connection.transact(0, Vec::new(), publishes).await?,
                broker.wall_offset(),
            )?;
        }
        Call::Subscribe {
            queue,
            credit,
            lease_ms,
        } => {
            let subscription = Subscription {
                consumer: ConsumerId(1),
                queue: queue_name(&queue),
                credit,
                leases: Leases::Held {
                    timeout: Some(Millis(lease_ms)),
                    is_exclusive: false,
                },
                name: String::new(),
                priority: 0,
            };
            connection.subscribe(subscription).await?;
        }
        Call::Get { queue } => {
            if let Some(leased) = connection.get(queue_name(&queue), false).await?
                && let Some(content) = connection.content(&leased).await?
            {
                reply
                    .leased
                    .push(delivery(&leased, &content, SPAN_MAX, broker.wall_offset()));
            }
        }
        Call::SettleOne { token, settlement } => {
            return Ok(response(
                connection.settle_one(settle(&token, settlement)),
                broker,
            ));
        }
        Call::Settle { token, settlement } => {
            connection.settle(&[settle(&token, settlement)]);
            return Err(BrokerError::Unknown("its result is not awaited".to_owned()));
        }
        Call::OnAnyNode(call) => return Ok(call_node(broker.on_any_node(), call).boxed()),
        Call::CatchUp => connection.catch_up().await?,
    }
    Ok(ready(Ok(reply)).boxed())
}

/// Runs a call as the HTTP gateway does. It is cancelled when the connection ends.
async fn call_node(broker: Broker, call: NodeCall) -> Result<Reply, BrokerError> {
    let mut reply = Reply::default();
    let position = match call {
        NodeCall::Publish(messages) => {
            let (position, published) = broker.publish(publish(&messages)).await?;
            reply.placed = placed(published);
            position
        }
        NodeCall::Lease {
            queue,
            max,
            lease_ms,
            wait_ms,
        } => {
            let options = LeaseOptions {
                queue: queue_name(&queue),
                count_max: max,
                lease: Some(Millis(lease_ms)),
                wait: Millis(wait_ms),
            };
            let (position, leases) = broker.lease(None, options).await?;
            for leased in &leases.leased {
                reply
                    .leased
                    .extend(broker.content(leased).await.map(|content| history::Delivery {
                        ends_by_time: true,
                        place: Some(place(leases.granted, broker.wall_offset())),
                        ..delivery(leased, &content, Millis(lease_ms), broker.wall_offset())
                    }));
            }
            position
        }
        NodeCall::Settle { token, settlement } => {
            let (position, results) = broker.settle(None, vec![settle(&token, settlement)]).await?;
            reply = reply_of(types::Reply::Settled(results), broker.wall_offset())?;
            position
        }
        NodeCall::Transact { token, messages } => {
            let ack = settle(&token, protocol::Settlement::of(SettleKind::Ack));
            let (position, done) = broker.transact(None, vec![ack], vec![publish(&messages)]).await?;
            reply.placed = done.published.into_iter().flat_map(placed).collect();
            position
        }
    };
    reply.place = Some(place(position, broker.wall_offset()));
    Ok(reply)
}

/// Refuses a publish while the connection is blocked.
fn check_open(connection: &Connection) -> Result<(), BrokerError> {
    match &*connection.availability().borrow() {
        Availability::Blocked(why) => Err(connection.blocked_error(why)),
        _ => Ok(()),
    }
}

fn response(pending: Pending, broker: &Broker) -> Response {
    let broker = broker.clone();
    pending
        .map(move |reply| reply_of(reply?, broker.wall_offset()))
        .boxed()
}

fn outcome(result: Result<Reply, BrokerError>) -> Outcome<Reply> {
    match result {
        Ok(reply) => Outcome::Done(reply),
        Err(error) if error.may_have_applied() => Outcome::Unknown,
        Err(error) => Outcome::Refused(Some(error.reason().name().to_owned())),
    }
}

fn reply_of(of_node: types::Reply, offset: WallOffset) -> Result<Reply, BrokerError> {
    let mut reply = Reply::default();
    match of_node {
        types::Reply::Published(published) => reply.placed = placed(published.into()),
        types::Reply::Transacted { published, .. } => {
            reply.placed = published.into_iter().flat_map(|one| placed(one.into())).collect();
        }
        types::Reply::Settled(results) => {
            reply.leased_until_ms = results[0].clone()?.leased_until.map(|until| offset.show(until));
        }
        other => panic!("a publish or settlement has the reply {other:?}"),
    }
    Ok(reply)
}

fn placed(published: Published) -> Vec<Placed> {
    let Published { ids, duplicates, .. } = published;
    let placed = |(place, id)| Placed {
        message: message_id(id),
        duplicate: duplicates.iter().any(|duplicate| duplicate.place == place),
    };
    (0..).zip(ids).map(placed).collect()
}

/// All messages go to the queue or exchange of the first.
fn publish(messages: &[history::Publish]) -> Publish {
    let publication = |message: &history::Publish| Publication {
        content: Content {
            body: body::of(message.key).into(),
            priority: message.priority.try_into().expect("a priority is below 10"),
            group: message.group.clone().unwrap_or_default(),
            dedup_id: message.dedup_id.clone().unwrap_or_default(),
            ..Content::default()
        },
        delay: Millis(message.delay_ms.unwrap_or(0)),
        ttl: Millis(message.ttl_ms.unwrap_or(0)),
        ..Publication::default()
    };
    Publish {
        id: None,
        target: match &messages[0] {
            first if first.exchange => Target::Exchange {
                name: ExchangeName::new(&first.queue).expect("workloads use valid names"),
                mandatory: true,
            },
            first => Target::Queue(queue_name(&first.queue)),
        },
        messages: messages.iter().map(publication).collect(),
    }
}

fn settle(token: &str, settlement: protocol::Settlement) -> Settlement {
    let span = settlement.span.map(|span| span.as_millis().try_into());
    let span = span.map(|ms| Millis(ms.expect("a span is short")));
    let reason = String::new();
    Settlement {
        token: token.parse().expect("the token is from a delivery"),
        verdict: match settlement.wish {
            SettleKind::Ack => Verdict::Ack,
            SettleKind::Nack => Verdict::Nack { delay: span, reason },
            SettleKind::Release => Verdict::Release,
            SettleKind::DeadLetter => Verdict::DeadLetter { reason },
            SettleKind::Extend => Verdict::Extend { lease: span },
        },
    }
}

fn delivery(leased: &Leased, content: &Content, lease: Millis, offset: WallOffset) -> history::Delivery {
    let unless_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
    let dead = leased.dead_letter.as_deref();
    history::Delivery {
        queue: leased.queue.to_string(),
        message: message_id(leased.message),
        key: body::key(&content.body),
        group: unless_empty(&content.group),
        priority: content.priority.into(),
        dedup_id: unless_empty(&content.dedup_id),
        token: leased.token.to_string(),
        fence: leased.token.grant,
        attempt: leased.token.attempt,
        redelivered: leased.redelivered,
        lease_ms: lease.0,
        leased_until_ms: offset.show(leased.leased_until),
        published_at_ms: offset.show(leased.published_at),
        died_of: dead.map(|dead| dead.reason.name().to_owned()),
        died_in: dead.map(|dead| dead.origin.to_string()),
        died_after: dead.map(|dead| dead.attempts),
        occurrence: history::Occurrence::of(&content.headers),
        ..history::Delivery::default()
    }
}

fn place(position: Position, offset: WallOffset) -> history::Place {
    history::Place {
        index: position.index,
        term: position.term,
        time_ms: offset.show(position.at),
        node: None,
    }
}

/// By its text, as a client sees it: that is the same before and after a move.
fn message_id(id: types::MessageId) -> history::MessageId {
    history::MessageId::of(&id.to_string())
}

fn queue_name(name: &str) -> QueueName {
    QueueName::new(name).expect("workloads use valid names")
}
