//! The WebSocket: publish, subscribe and settle from a browser.
//!
//! Each message is a JSON object. A request has an `op`, the fields of the same HTTP operation, and an `id` if its sender
//! wants to recognize the answer. Requests take effect, and are [answered](crate::answers), in their order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_node::access::Credentials;
use quorate_node::connection::{Availability, Connection as Handle, LoggedIn};
use quorate_node::memory::Decoding;
use quorate_node::session::Event;
use quorate_node::types::{ConsumerId, Role, Secret};
use quorate_node::wait;
use quorate_node::{BrokerError, Class, Reason};
use serde::de::DeserializeOwned;
use serde::de::value::MapDeserializer;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use crate::answers::{Answers, Begun, Id, Publishing};
use crate::api::consume::{Action, Settle, Subscription, delivery};
use crate::api::new_message::Publish;
use crate::caller::{Messenger, Visitor};
use crate::frames::{End, Frames, Upgrade};
use crate::input;
use crate::problem::{Problem, Result};

const SUBSCRIPTIONS_MAX: usize = 100;
/// The most requests that are begun before their answers are sent.
const REQUESTS_AT_ONCE: usize = 512;
/// How often a socket without a connection to its vhost checks its login.
const RECHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a socket that ends waits for the release of its leases.
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// The fields of a request as they are written, so that a JSON body keeps its numbers and its order.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

struct Connection {
    visitor: Visitor,
    /// None until it has logged in.
    login: Option<Arc<LoggedIn>>,
    /// None while its user may not use the vhost.
    handle: Option<Handle>,
    queues: BTreeMap<ConsumerId, String>,
    last_consumer: u32,
}

/// A `user` with a `password`, or a `token`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Login {
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Unsubscribe {
    queue: String,
}

#[derive(Serialize)]
struct Pushed {
    delivery: quorate_json::messages::Delivery,
}

/// Open a WebSocket to publish, subscribe and settle.
#[utoipa::path(get, path = "/api/v1/ws", operation_id = "websocket", responses((status = 101, description = "The WebSocket.")))]
pub(crate) async fn open(visitor: Visitor, upgrade: Upgrade) -> Result<axum::response::Response> {
    // A page cannot set headers on a WebSocket, so it may log in with its first message.
    let logs_in_later = matches!(visitor.credentials(), Credentials::None)
        && !visitor.peer.logins.anonymous().has_role(Role::User);
    let login = if logs_in_later {
        None
    } else {
        Some(visitor.logged_in().await?)
    };
    let mut connection = Connection {
        visitor,
        login: None,
        handle: None,
        queues: BTreeMap::new(),
        last_consumer: 0,
    };
    if let Some(login) = login {
        connection.set_login(login).await?;
    }
    Ok(upgrade.accept(|frames| Box::pin(connection.run(frames))))
}

impl Connection {
    async fn run(mut self, mut frames: Frames) {
        let Err(end) = self.serve(&mut frames).await;
        // Otherwise the connection is dropped, and its leases count as failed attempts.
        if let (Some(mut handle), End::Closed(..)) = (self.handle.take(), &end) {
            wait::at_most(RELEASE_WITHIN, handle.close()).await;
        }
        drop(self);
        frames.close(end).await;
    }

    async fn serve(&mut self, frames: &mut Frames) -> Result<std::convert::Infallible, End> {
        let mut stopping = Box::pin(self.visitor.web.stopping());
        loop {
            let mut availability = self.handle.as_ref().map(Handle::availability);
            if let Some(Availability::Closed(reason, text)) =
                availability.as_mut().map(|now| now.borrow_and_update().clone())
            {
                if self.visitor.peer.socket.is_evicted() {
                    return Err(End::Closed(CloseCode::Policy, text));
                }
                self.end_subscriptions(frames, reason, text).await?;
                continue;
            }
            let (can_deliver, has_handle) = (
                !frames.is_sending() && frames.can_deliver(),
                self.handle.is_some(),
            );
            tokio::select! {
                request = frames.step(self.login.is_some()) => if let Some(request) = request? {
                    self.answer_from(request, frames).await?;
                },
                Some(()) = async { self.handle.as_mut()?.wait_for_event(can_deliver).await; Some(()) } => self.deliver(frames),
                Some(_) = async { Some(availability.as_mut()?.changed().await) } => {}
                () = tokio::time::sleep(RECHECK_EVERY), if !has_handle => {
                    if let Some(Err(refused)) = self.login.as_ref().map(|login| login.broker.require_role(Role::User)) {
                        return Err(End::Closed(CloseCode::Policy, refused.to_string()));
                    }
                }
                () = &mut stopping => return Err(End::Closed(CloseCode::Away, BrokerError::ShuttingDown.to_string())),
            }
        }
    }

    fn deliver(&mut self, frames: &mut Frames) {
        let (Some(handle), Some(login), false) = (&mut self.handle, &self.login, frames.is_sending()) else {
            return;
        };
        while frames.can_deliver()
            && let Some(event) = handle.next_event()
        {
            match event {
                Event::Deliver { leased, content, .. } => frames.send(&Pushed {
                    delivery: delivery(&login.broker, leased, content),
                }),
                Event::Cancelled { consumer, queue } => {
                    let problem = Problem::from(BrokerError::ConsumerCancelled(queue));
                    frames
                        .send(&json!({ "unsubscribed": self.queues.remove(&consumer), "problem": problem }));
                }
            }
        }
    }

    /// The node has closed the connection. The socket stays open if only a permission or the vhost is gone.
    async fn end_subscriptions(
        &mut self,
        frames: &mut Frames,
        reason: Reason,
        text: String,
    ) -> Result<(), End> {
        for queue in std::mem::take(&mut self.queues).into_values() {
            frames.send(&json!({ "unsubscribed": queue, "problem": Problem::new(reason, &text) }));
        }
        match reason.class() {
            Class::Denied | Class::NotFound => {}
            Class::Unauthenticated => return Err(End::Closed(CloseCode::Policy, text)),
            _ => return Err(End::Closed(CloseCode::Again, text)),
        }
        if let Some(mut handle) = self.handle.take() {
            wait::at_most(RELEASE_WITHIN, handle.close()).await;
        }
        Ok(())
    }

    /// Answers a request, and those that were read with it.
    async fn answer_from(&mut self, first: Bytes, frames: &mut Frames) -> Result<(), End> {
        let (mut answers, mut next) = (Answers::default(), Ok(Some(first)));
        for count in 1.. {
            let Ok(Some(request)) = &next else { break };
            let (id, begun) = frames.during(self.begin(request, &mut answers)).await;
            frames.during(answers.add(id, begun)).await;
            // In an outage each further request can take long.
            answers.take_known().for_each(|answer| frames.send(&answer));
            next = match self.login.is_some() && count < REQUESTS_AT_ONCE {
                true => frames.take_buffered(),
                false => Ok(None),
            };
        }
        frames.during(answers.finish()).await;
        answers.take_known().for_each(|answer| frames.send(&answer));
        next.map(drop)
    }

    async fn begin(&mut self, request: &[u8], answers: &mut Answers) -> (Id, Result<Begun>) {
        let account = self.visitor.peer.socket.account().clone();
        let parse = async {
            let charge = account.reserve_decoded(Decoding::json(request)?).await?;
            let not_an_object = |error| Problem::invalid(format_args!("a request is a JSON object: {error}"));
            let fields = serde_json::from_slice::<Fields<'_>>(request).map_err(not_an_object)?;
            Ok((fields, charge))
        };
        match parse.await {
            Ok((mut fields, _charge)) => {
                let id = fields.remove("id").map(RawValue::to_owned);
                (id, Box::pin(self.execute(fields, answers)).await)
            }
            Err(problem) => (None, Err(problem)),
        }
    }

    async fn execute(&mut self, mut fields: Fields<'_>, answers: &mut Answers) -> Result<Begun> {
        let op = text(&mut fields, "op")?;
        if matches!(op.as_str(), "login" | "subscribe" | "unsubscribe") {
            answers.finish().await;
        }
        if op == "login" {
            return self
                .log_in(parse(fields)?)
                .await
                .map(|()| Begun::done(&json!({})));
        }
        let login = self.login.clone();
        let login = login.ok_or_else(|| Problem::new(Reason::LoginRefused, "send the op login first"))?;
        let handle = match self.handle.take() {
            Some(handle) => handle,
            None => self.visitor.connect(&login).await?,
        };
        let handle = self.handle.insert(handle);
        let messenger = Messenger {
            broker: login.broker.on_any_node(),
            vhost: handle.client().vhost.clone(),
        };
        let action = match op.as_str() {
            "publish" => {
                let request = parse::<Publish>(fields)?;
                let (names, publish) = (request.names(), request.resolve(&messenger, None)?);
                let broker = messenger.broker;
                answers.send_settlements().await;
                if handle.takes_call(&publish) {
                    let answer = handle.submit_call(publish).await?;
                    return Ok(Begun::Publishing(Publishing {
                        broker,
                        names,
                        answer,
                    }));
                }
                answers.finish().await;
                return Ok(Begun::done(
                    &names.confirm(&broker.publish(publish).await?, &broker),
                ));
            }
            "subscribe" => {
                let queue = text(&mut fields, "queue")?;
                if self.queues.values().any(|known| *known == queue) || self.queues.len() == SUBSCRIPTIONS_MAX
                {
                    let limit = format!(
                        "a WebSocket subscribes to at most {SUBSCRIPTIONS_MAX} queues, and to each once"
                    );
                    return Err(Problem::new(Reason::LimitExceeded, limit));
                }
                self.last_consumer = self.last_consumer.checked_add(1).unwrap_or(1);
                let consumer = ConsumerId(self.last_consumer);
                parse::<Subscription>(fields)?
                    .open(handle, consumer, &queue)
                    .await?;
                self.queues.insert(consumer, queue.clone());
                return Ok(Begun::done(&json!({ "queue": queue })));
            }
            "unsubscribe" => {
                let Unsubscribe { queue } = parse(fields)?;
                if let Some((&consumer, _)) = self.queues.iter().find(|(_, known)| **known == queue) {
                    self.queues.remove(&consumer);
                    handle.unsubscribe(consumer).await?;
                }
                return Ok(Begun::done(&json!({ "queue": queue })));
            }
            "ack" => Action::Ack,
            "nack" => Action::Nack,
            "release" => Action::Release,
            "dead-letter" => Action::DeadLetter,
            "extend" => Action::Extend,
            _ => {
                return Err(Problem::invalid(
                    "op: one of login, publish, subscribe, unsubscribe, ack, nack, release, dead-letter and extend",
                ));
            }
        };
        let broker = login.broker.for_settling().on_any_node();
        let settling = parse::<Settle>(fields)?.resolve(action, &broker)?;
        Ok(Begun::Settling(broker, settling))
    }

    async fn log_in(&mut self, login: Login) -> Result<()> {
        if !self.queues.is_empty() {
            return Err(Problem::invalid("login comes before subscribe"));
        }
        let credentials = match (login.user, login.password, login.token) {
            (Some(user), Some(password), None) => Credentials::Password(user, Secret(password.into())),
            (None, None, Some(token)) => Credentials::Token(Secret(token.into())),
            _ => return Err(Problem::invalid("give a user and a password, or a token")),
        };
        let broker = self.visitor.peer.login_later(&credentials).await?;
        self.visitor.check_tags(&broker)?;
        self.set_login(Arc::new(broker.into())).await
    }

    /// A user who may not use the vhost is logged in, and is refused at each request.
    async fn set_login(&mut self, login: Arc<LoggedIn>) -> Result<()> {
        self.handle = match self.visitor.connect(&login).await {
            Err(error)
                if matches!(
                    error.reason().class(),
                    Class::Denied | Class::NotFound | Class::Invalid
                ) =>
            {
                None
            }
            connected => Some(connected?),
        };
        self.login = Some(login);
        Ok(())
    }
}

fn text(fields: &mut Fields<'_>, name: &str) -> Result<String> {
    match fields.remove(name).map(String::deserialize) {
        Some(Ok(text)) => Ok(text),
        _ => Err(Problem::invalid(format_args!(
            "the request needs a string {name:?}"
        ))),
    }
}

fn parse<T: DeserializeOwned>(fields: Fields<'_>) -> Result<T> {
    input::parse(MapDeserializer::new(fields.into_iter()), "the request", None)
}
