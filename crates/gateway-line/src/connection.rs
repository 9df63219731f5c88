//! The loop of one connection: requests, their answers in order, and deliveries.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write as _;

use std::time::Duration;

use bytes::Bytes;
use quorate_node::access::{LOGIN_BYTES_MAX, audit_oversized_login, without_tokens};
use quorate_node::broker::{Publication, Publish, Published};
use quorate_node::config::BODY_BYTES_MAX;
use quorate_node::connection::{Availability, Connection as Handle, Pending};
use quorate_node::content::Content;
use quorate_node::session::{Event, Leases, Subscription};
use quorate_node::socket::{Buffered, Socket, Step};
use quorate_node::types::{
    ConsumerId, DedupMarks, Rejection, Reply, Role, Settlement, Target, Token, Verdict,
};
use quorate_node::wait;
use quorate_node::{Broker, BrokerError, Reason};
use tokio::sync::watch;

use crate::request::{self, Request, encode, invalid};

/// Requests that wait for their answers; beyond, the socket is not read.
const IN_FLIGHT_MAX: usize = 2048;
const SUBSCRIPTIONS_MAX: u32 = 1_000;
/// Most deliveries that wait for `ACK` or `NACK`.
const HELD_MAX: usize = 100_000;
/// How long a connection that ends waits for the release of what it held.
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

struct Connection {
    socket: Buffered,
    parser: request::Parser,
    broker: Broker,
    /// None until it has logged in.
    handle: Option<Handle>,
    answers: VecDeque<Answer>,
    subscriptions: u32,
    last_consumer: u32,
    /// By the id that was shown and the number of the delivery: messages of different queues may have the same id.
    held: BTreeMap<(String, u64), Token>,
    deliveries: u64,
    /// The client has asked for `OK id DUPLICATE`. Others compare the whole line with `OK id`.
    is_verbose: bool,
}

enum Answer {
    /// What follows `OK`, or the error.
    Known(Result<Done, BrokerError>),
    /// With the id to show. None is that of the message that is published.
    Pending(Pending, Option<String>),
}

#[derive(Default)]
struct Done {
    id: String,
    is_duplicate: bool,
}

enum End {
    /// The client said `QUIT`.
    Quit,
    /// The client has closed its socket. What it held counts as failed.
    Closed,
    /// The last line for the client.
    Refused(Reason, String),
}

pub(crate) async fn serve(broker: Broker, socket: Socket) {
    let mut connection = Box::new(Connection {
        broker,
        socket: Buffered::new(socket),
        parser: request::Parser::default(),
        handle: None,
        answers: VecDeque::new(),
        subscriptions: 0,
        last_consumer: 0,
        held: BTreeMap::new(),
        deliveries: 0,
        is_verbose: false,
    });
    if connection.broker.certificate_name().is_some() || connection.broker.require_role(Role::User).is_ok() {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the first request repeats it, and reports a failure"
        )]
        let _ = Box::pin(connection.login(None)).await;
    }
    let Err(end) = Box::pin(connection.run()).await;
    Box::pin(connection.finish(end)).await;
}

impl Connection {
    async fn run(&mut self) -> Result<std::convert::Infallible, End> {
        loop {
            self.write_answers();
            self.take_requests().await?;
            self.deliver()?;
            let mut availability = self.handle.as_ref().map(Handle::availability);
            if let Some(Availability::Closed(_, why)) =
                availability.as_mut().map(|now| now.borrow_and_update().clone())
            {
                return Err(End::Refused(Reason::SessionLost, why));
            }
            let (may_read, can_deliver) = (self.answers.len() < IN_FLIGHT_MAX, self.socket.can_deliver());
            tokio::select! {
                Some(()) = async { self.answers.front_mut()?.wait().await; Some(()) } => {}
                Some(()) = async { self.handle.as_mut()?.wait_for_event(can_deliver).await; Some(()) } => {}
                Some(_) = async { Some(watch::Receiver::changed(availability.as_mut()?).await) } => {}
                step = self.socket.step(may_read) => if step == Step::Closed {
                    return Err(self.socket.control().closed().cloned().map_or(End::Closed, End::from));
                },
            }
        }
    }

    async fn take_requests(&mut self) -> Result<(), End> {
        while !self.socket.is_output_full() {
            let limit = if self.handle.is_some() {
                BODY_BYTES_MAX
            } else {
                LOGIN_BYTES_MAX
            };
            let answer = match self.parser.take(&mut self.socket.input, limit) {
                Ok(None) => return Ok(()),
                Ok(Some(Request::Quit)) => return Err(End::Quit),
                Ok(Some(request)) => Box::pin(self.on_request(request)).await,
                Err(mistake)
                    if mistake.error.reason() == Reason::MessageTooLarge && self.handle.is_none() =>
                {
                    return Err(End::Refused(Reason::LoginRefused, "send AUTH first".to_owned()));
                }
                Err(mistake) if mistake.is_fatal => {
                    if self.handle.is_none() && self.socket.input.len() >= LOGIN_BYTES_MAX {
                        audit_oversized_login(self.socket.control().origin());
                    }
                    return Err(mistake.error.into());
                }
                Err(mistake) => Err(mistake.error),
            };
            self.answers
                .push_back(answer.unwrap_or_else(|error| Answer::Known(Err(error))));
            self.write_answers();
        }
        Ok(())
    }

    async fn on_request(&mut self, request: Request) -> Result<Answer, BrokerError> {
        match request {
            Request::Publish { queue, id, body } => return self.publish(&queue, id, body).await,
            Request::Ack(id) => return self.settle(id, Verdict::Ack),
            Request::Nack(id) => {
                return self.settle(
                    id,
                    Verdict::Nack {
                        delay: None,
                        reason: String::new(),
                    },
                );
            }
            Request::Subscribe {
                queue,
                worker,
                prefetch,
            } => self.subscribe(&queue, worker, prefetch).await?,
            Request::Auth { .. } if self.subscriptions > 0 => {
                return Err(invalid("AUTH comes before SUBSCRIBE"));
            }
            Request::Auth { user, password } => self.login(Some((&user, &password))).await?,
            Request::Verbose => {
                self.wait_for_answers().await;
                self.is_verbose = true;
            }
            Request::Ping | Request::Quit => {}
        }
        Ok(Answer::Known(Ok(Done::default())))
    }

    async fn login(&mut self, password: Option<(&[u8], &[u8])>) -> Result<(), BrokerError> {
        // The login of a certificate ends, also if the password is wrong.
        self.handle.take_if(|_| self.broker.certificate_name().is_some());
        let (broker, vhost) = self.broker.login_to_vhost(password).await?;
        self.handle = Some(Handle::open(&broker, vhost, String::new()).await?);
        Ok(())
    }

    async fn logged_in(&mut self) -> Result<(&mut Handle, &mut Buffered), BrokerError> {
        if self.handle.is_none() {
            Box::pin(self.login(None)).await?;
        }
        Ok((
            self.handle.as_mut().expect("the login has set it"),
            &mut self.socket,
        ))
    }

    async fn publish(&mut self, queue: &str, id: Option<String>, body: Bytes) -> Result<Answer, BrokerError> {
        let (handle, socket) = self.logged_in().await?;
        let queue = handle.queue_name(queue)?;
        // Waiting would keep the acks behind this request from freeing the space that it waits for.
        if let Availability::Blocked(why) = &*handle.availability().borrow() {
            return Err(handle.blocked_error(why));
        }
        let _copy = socket.reserve_copy(body.len()).await;
        // Every publish needs an id, so publishers that count from 1 share theirs.
        let marks = DedupMarks::default().with_body(id.as_ref().map(|_| &*body), 0);
        let content = Content {
            body,
            dedup_id: id.clone().unwrap_or_default(),
            ..Content::default()
        };
        let submit = async {
            handle.ensure_queue(&queue).await?;
            let messages = vec![Publication {
                content,
                marks,
                ..Publication::default()
            }];
            handle
                .publish(Publish {
                    id: None,
                    target: Target::Queue(queue),
                    messages,
                })
                .await
        };
        Ok(Answer::Pending(socket.during(submit).await?, id))
    }

    async fn subscribe(&mut self, queue: &str, name: String, credit: u32) -> Result<(), BrokerError> {
        if self.subscriptions == SUBSCRIPTIONS_MAX {
            return Err(Rejection::LimitExceeded(format!(
                "a connection has at most {SUBSCRIPTIONS_MAX} subscriptions"
            ))
            .into());
        }
        // Its OK is written before its first message.
        self.wait_for_answers().await;
        // The id of a failed subscription is not used again, because its leases may still be released.
        self.last_consumer = self.last_consumer.checked_add(1).unwrap_or(1);
        let consumer = ConsumerId(self.last_consumer);
        let (handle, socket) = self.logged_in().await?;
        let queue = handle.queue_name(queue)?;
        let subscribe = async {
            handle.ensure_queue(&queue).await?;
            handle
                .subscribe(Subscription {
                    consumer,
                    queue,
                    credit,
                    leases: Leases::Held {
                        timeout: None,
                        is_exclusive: false,
                    },
                    name,
                    priority: 0,
                })
                .await
        };
        socket.during(subscribe).await?;
        self.subscriptions += 1;
        Ok(())
    }

    fn settle(&mut self, id: String, verdict: Verdict) -> Result<Answer, BrokerError> {
        let oldest = self
            .held
            .range((id.clone(), 0)..=(id.clone(), u64::MAX))
            .next()
            .map(|(key, _)| key.clone());
        let (Some(handle), Some(token)) = (&self.handle, oldest.and_then(|key| self.held.remove(&key)))
        else {
            return Err(invalid(format!(
                "this connection holds no message {}",
                encode(&id)
            )));
        };
        Ok(Answer::Pending(
            handle.settle_one(Settlement { token, verdict }),
            Some(id),
        ))
    }

    fn deliver(&mut self) -> Result<(), End> {
        let Some(handle) = &mut self.handle else {
            return Ok(());
        };
        while self.socket.can_deliver()
            && let Some(event) = handle.next_event()
        {
            let (leased, Content { body, dedup_id, .. }) = match event {
                Event::Deliver { leased, content, .. } => (leased, content),
                // There is no line for it that a client would not take for an answer.
                Event::Cancelled { queue, .. } => {
                    return Err(End::Refused(
                        Reason::ConsumerCancelled,
                        format!("queue {queue} was deleted"),
                    ));
                }
            };
            if self.held.len() == HELD_MAX {
                return Err(End::Refused(
                    Reason::LimitExceeded,
                    format!("{HELD_MAX} messages wait for ACK; use a smaller prefetch"),
                ));
            }
            let id = if dedup_id.is_empty() {
                leased.message.to_string()
            } else {
                dedup_id
            };
            let output = &mut self.socket.output;
            #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
            let _ = writeln!(
                output,
                "MESSAGE {} {} {}",
                encode(leased.queue.as_str()),
                encode(&id),
                body.len()
            );
            output.extend_from_slice(&body);
            output.push(b'\n');
            self.deliveries += 1;
            self.held.insert((id, self.deliveries), leased.token);
        }
        Ok(())
    }

    fn write_answers(&mut self) {
        while let Some(result) = self.answers.front_mut().and_then(Answer::take) {
            self.answers.pop_front();
            match result {
                Ok(done) if done.id.is_empty() => self.socket.output.extend_from_slice(b"OK\n"),
                Ok(done) => {
                    let mark = if done.is_duplicate && self.is_verbose {
                        " DUPLICATE"
                    } else {
                        ""
                    };
                    #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
                    let _ = writeln!(self.socket.output, "OK {}{mark}", encode(&done.id));
                }
                Err(error) => self.write_error(error.reason(), &error.to_string()),
            }
        }
    }

    fn write_error(&mut self, reason: Reason, text: &str) {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = writeln!(
            self.socket.output,
            "ERR {} {}",
            reason.name(),
            without_tokens(text).replace(char::is_control, " ")
        );
    }

    async fn wait_for_answers(&mut self) {
        self.write_answers();
        while let Some(answer) = self.answers.front_mut() {
            self.socket.during(answer.wait()).await;
            self.write_answers();
        }
    }

    /// Every request is answered first: `printf … | nc` closes its side as soon as it has written.
    async fn finish(mut self: Box<Self>, end: End) {
        if matches!(end, End::Refused(Reason::SessionLost, _)) {
            // A node that is cut off gets no answers, and its client has to move on.
            wait::at_most(RELEASE_WITHIN, self.wait_for_answers()).await;
            for _ in 0..std::mem::take(&mut self.answers).len() {
                self.write_error(Reason::UnknownOutcome, "the connection ends before the answer");
            }
        }
        self.wait_for_answers().await;
        if let Some(mut handle) = self.handle.take().filter(|_| !matches!(end, End::Closed)) {
            wait::at_most(RELEASE_WITHIN, handle.close()).await;
        }
        match end {
            End::Quit => self.socket.output.extend_from_slice(b"OK\n"),
            End::Closed if self.socket.input.is_empty() => {}
            End::Closed => self.write_error(
                Reason::InvalidArgument,
                "the last request is incomplete; a line, and a body, ends with a newline",
            ),
            End::Refused(reason, text) => {
                tracing::info!(client = %self.socket.control().origin().address, reason = ?text, "closing a line protocol connection");
                self.write_error(reason, &text);
            }
        }
        self.socket.close().await;
    }
}

impl Answer {
    /// Cancel-safe.
    async fn wait(&mut self) {
        if let Self::Pending(pending, id) = self {
            *self = Self::Known(shown(pending.await, id.take()));
        }
    }

    fn take(&mut self) -> Option<Result<Done, BrokerError>> {
        match self {
            Self::Known(result) => Some(std::mem::replace(result, Ok(Done::default()))),
            Self::Pending(pending, id) => Some(shown(pending.try_take()?, id.take())),
        }
    }
}

fn shown(reply: Result<Reply, BrokerError>, id: Option<String>) -> Result<Done, BrokerError> {
    let is_duplicate = matches!(&reply, Ok(Reply::Published(published)) if !published.duplicates.is_empty());
    let id = match (reply?, id) {
        (Reply::Published(published), None) => Published::from(published)
            .ids
            .iter()
            .map(ToString::to_string)
            .collect(),
        (Reply::Settled(results), id) => {
            results.into_iter().next().transpose()?;
            id.unwrap_or_default()
        }
        (_, id) => id.unwrap_or_default(),
    };
    Ok(Done { id, is_duplicate })
}

impl From<BrokerError> for End {
    fn from(error: BrokerError) -> Self {
        Self::Refused(error.reason(), error.to_string())
    }
}
