//! AMQP 1.0, with one session and unsettled messages.

use anyhow::{Error, Result, bail};
use quorate_amqp_client::Url;
use quorate_amqp_client::v1::types::messaging::DeliveryState;
use quorate_amqp_client::v1::{Connection, Event, Link, Message, Refusal, queue_address};

use super::{Body, Caller, Driver, Operation, PART, RECONNECT, Refused};
use crate::amqp1::raw::{NULL, Raw, SASL_HEADER, map};
use crate::amqp1::{first_transfer, next_delivery, next_event};

const CREDIT: u32 = 100;

pub(crate) struct Amqp1 {
    connection: Connection,
    sender: Option<Link>,
}

impl Amqp1 {
    async fn send(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let connection = &mut self.connection;
        let link = match self.sender.take() {
            Some(link) => link,
            None => connection.attach_sender(&queue_address(&caller.queue)).await?,
        };
        while connection.credit(link) == 0 {
            next_event(connection).await?;
        }
        let Body::Bytes(bytes) = body else {
            for _ in (0..body.sizes().1).step_by(PART.len()) {
                connection.send_performative(&first_transfer(link, true), &PART);
                connection.flush().await?;
            }
            return std::future::pending().await;
        };
        connection.send(link, &Message::new(&vec![b'x'; bytes]));
        loop {
            if let Event::Outcome { state, .. } = next_event(connection).await? {
                self.sender = Some(link);
                return match state {
                    Some(DeliveryState::Accepted(_)) => Ok(()),
                    Some(DeliveryState::Rejected(rejected)) => {
                        bail!(rejected.error.map_or_default(Refusal::from))
                    }
                    other => bail!("the outcome is {other:?}"),
                };
            }
        }
    }
}

impl Driver for Amqp1 {
    const PORTS: [&str; 2] = ["amqp"; 2];
    /// Empty SASL frames.
    const NOISE: [&[u8]; 2] = [SASL_HEADER, b"\0\0\0\x08\x02\x01\0\0"];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let (user, password) = login(caller);
        let url = Url::new("127.0.0.1", caller.ports[port], user, password, "/");
        let opened = Connection::open_on(Box::new(caller.connect(port).await?.0), &url).await;
        let connection = opened.map_err(|error| match error.root_cause().to_string() {
            text if text.ends_with("code Auth") => Refused(format!("LOGIN_REFUSED: {text}")).into(),
            text if text.ends_with("code SysTemp") => Refused(RECONNECT.to_owned()).into(),
            _ => with_reason(error),
        })?;
        Ok(Self {
            connection,
            sender: None,
        })
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        self.send(caller, body).await.map_err(with_reason)
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        let attached = self
            .connection
            .attach_receiver(&queue_address(&caller.queue))
            .await;
        self.connection
            .flow(attached.map_err(with_reason)?, CREDIT, false);
        self.connection.flush().await
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        next_delivery(&mut self.connection)
            .await
            .map(drop)
            .map_err(with_reason)
    }

    async fn keep_alive(&mut self) {
        drop(self.connection.flush().await);
    }

    /// A receiver stands for browsing, the deletion of a binding for the change of a queue, and a declaration for that of an exchange.
    async fn manage(caller: &Caller, operation: Operation) -> Result<String> {
        let queue = queue_address(&caller.queue);
        let bind = |source, destination| {
            let body = map(&[("source", source), destination, ("binding_key", "")]);
            ("POST", "/bindings".to_owned(), body)
        };
        let delete = |path| ("DELETE", path, NULL.to_vec());
        let (method, path, body) = match operation {
            Operation::Browse => return Self::consumer(caller).await.map(|_| String::new()),
            Operation::Purge => delete(format!("{queue}/messages")),
            Operation::Change => {
                let name = queue.trim_start_matches("/queues/");
                delete(format!("/bindings/src=amq.fanout;dstq={name};key=;args="))
            }
            Operation::Delete => delete(queue),
            Operation::BindTo(source) => bind(source, ("destination_queue", caller.queue.as_str())),
            Operation::BindExchanges(source, to) => bind(source, ("destination_exchange", to)),
            Operation::ChangeExchange(name) => {
                ("PUT", format!("/exchanges/{name}"), map(&[("type", "fanout")]))
            }
            Operation::DeleteExchange(name) => delete(format!("/exchanges/{name}")),
            Operation::ShowExchange(_) | Operation::ListExchanges => bail!("AMQP has no listings"),
        };
        let (user, password) = login(caller);
        let mut raw = Raw::open(caller.connect("amqp").await?.0, user, password).await?;
        let (status, reply) = raw.request(method, &path, &body).await?;
        let reason = match status {
            200..300 => return Ok(reply),
            403 => "ACCESS_REFUSED",
            // As in RabbitMQ, a locked queue has no status of its own.
            400 if reply.contains("exclusive") => "QUEUE_LOCKED",
            _ => "another status",
        };
        bail!(Refused(format!("{reason}: {status} {reply}")))
    }
}

fn login(caller: &Caller) -> (&str, &str) {
    match &caller.secret {
        Some(secret) => (&caller.user, secret),
        None => ("guest", "guest"),
    }
}

/// Turns a [`Refusal`] into a [`Refused`].
fn with_reason(error: Error) -> Error {
    let Some(refusal) = error.downcast_ref::<Refusal>() else {
        return error;
    };
    let reason = match refusal.condition.as_str() {
        "amqp:unauthorized-access" => "ACCESS_REFUSED",
        "amqp:resource-locked" => "QUEUE_LOCKED",
        "amqp:connection:forced" => "NO_LEADER",
        "amqp:not-allowed" => "LIMIT_EXCEEDED",
        _ => "another condition",
    };
    Refused(format!("{reason}: {refusal}")).into()
}
