//! The loop of one connection, and the commands that are about the connection.

use bytes::Bytes;
use quorate_node::access::{LOGIN_BYTES_MAX, audit_oversized_login};
use quorate_node::config::BODY_BYTES_MAX;
use quorate_node::pubsub::{Kind, PubSub};
use quorate_node::socket::{Buffered, Socket, Step};
use quorate_node::types::Role;
use quorate_node::{Broker, BrokerError};

use crate::clients::Listed;
use crate::commands;
use crate::error::{Error, Result, shown};
use crate::resp::{ARGUMENT_OVERHEAD_BYTES, Parser, Writer};
use crate::transaction::Transaction;

/// The release of Redis whose pub/sub is served. Clients choose their commands by it.
const REDIS_VERSION: &str = "7.0.0";
const COMMAND_BYTES_MAX: usize = BODY_BYTES_MAX + 64 * 1024;

pub(crate) struct Connection {
    pub(crate) socket: Buffered,
    pub(crate) is_resp3: bool,
    pub(crate) listed: Listed,
    /// None until it has logged in.
    pub(crate) handle: Option<PubSub>,
    broker: Broker,
}

pub(crate) async fn serve(broker: Broker, socket: Socket, listed: Listed) {
    let address = socket.control().origin().address;
    let mut connection = Connection {
        socket: Buffered::new(socket),
        is_resp3: false,
        listed,
        handle: None,
        broker,
    };
    #[expect(
        clippy::let_underscore_must_use,
        reason = "the next command repeats it, and reports a failure"
    )]
    let _ = connection.login_without_password().await;
    if let Err(error) = Box::pin(connection.run()).await {
        tracing::info!(client = %address, reason = ?error.0, "closing a Redis connection");
        connection.reply().error(&error);
    }
    drop((connection.handle, connection.listed));
    connection.socket.close().await;
}

impl Connection {
    /// Ok if the client has ended it, or `CLIENT KILL`.
    async fn run(&mut self) -> Result<()> {
        let (mut parser, mut last_name) = (Parser::default(), Vec::new());
        let mut transaction = Transaction::default();
        loop {
            self.execute(&mut transaction).await;
            while !self.socket.is_output_full()
                && let Some(mut command) = parser
                    .take(
                        &mut self.socket.input,
                        if self.handle.is_some() {
                            COMMAND_BYTES_MAX
                        } else {
                            LOGIN_BYTES_MAX
                        },
                    )
                    .inspect_err(|error| {
                        if error.0 == crate::resp::too_large(LOGIN_BYTES_MAX).0 {
                            audit_oversized_login(self.socket.control().origin());
                        }
                    })?
            {
                let bytes = command.iter().map(|part| part.len() + ARGUMENT_OVERHEAD_BYTES);
                let _copy = self.socket.reserve_copy(bytes.sum()).await;
                let name = command.remove(0).to_ascii_uppercase();
                if name == b"QUIT" {
                    self.reply().simple("OK");
                    return Ok(());
                }
                if name != last_name {
                    self.listed.set_command(&name);
                    last_name = name[..name.len().min(64)].to_vec();
                }
                self.submit(&mut transaction, &name, command).await;
            }
            let mut availability = self.handle.as_ref().map(PubSub::availability);
            self.deliver(false)?;
            self.socket.retained = transaction.queued_bytes();
            let can_deliver = self.socket.can_deliver();
            tokio::select! {
                Some(()) = async { self.handle.as_ref()?.wait(can_deliver).await; Some(()) } => {}
                Some(_) = async { Some(availability.as_mut()?.changed().await) } => {}
                () = self.listed.killed() => return Ok(()),
                step = self.socket.step(true) => if step == Step::Closed {
                    return match self.socket.control().closed() {
                        Some(BrokerError::LoginRefused(why)) => Err(Error(format!("NOAUTH {why}"))),
                        closed => closed.map_or(Ok(()), |why| Err(why.clone().into())),
                    };
                },
            }
        }
    }

    /// Checks that a command may be run or queued now.
    pub(crate) async fn admit(&mut self, name: &[u8], arguments: &[Bytes]) -> Result<()> {
        if self.is_restricted() && !name.ends_with(b"SUBSCRIBE") && !matches!(name, b"PING" | b"RESET") {
            return Err(Error::new(format_args!(
                "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                shown(name)
            )));
        }
        if !matches!(name, b"AUTH" | b"HELLO" | b"RESET") {
            self.login_without_password().await?;
        }
        commands::check(name, arguments)
    }

    /// Runs a command that was [admitted](Self::admit).
    pub(crate) async fn on_command(&mut self, name: &[u8], arguments: Vec<Bytes>) -> Result<()> {
        match (name, &arguments[..]) {
            (b"PUBLISH" | b"SPUBLISH", [_, _]) => self.publish(arguments, name == b"SPUBLISH").await?,
            (b"SUBSCRIBE", [_, ..]) => self.subscribe(Kind::Channel, name, &arguments)?,
            (b"PSUBSCRIBE", [_, ..]) => self.subscribe(Kind::Pattern, name, &arguments)?,
            (b"SSUBSCRIBE", [_, ..]) => self.subscribe(Kind::Shard, name, &arguments)?,
            (b"UNSUBSCRIBE", _) => self.unsubscribe(Kind::Channel, name, arguments)?,
            (b"PUNSUBSCRIBE", _) => self.unsubscribe(Kind::Pattern, name, arguments)?,
            (b"SUNSUBSCRIBE", _) => self.unsubscribe(Kind::Shard, name, arguments)?,
            (b"PUBSUB", [question, rest @ ..]) => {
                Box::pin(self.on_pubsub(&question.to_ascii_uppercase(), rest)).await?;
            }
            (b"CLIENT", [action, rest @ ..]) => self.on_client(&action.to_ascii_uppercase(), rest)?,
            (b"HELLO", _) => Box::pin(self.hello(&arguments)).await?,
            (b"AUTH", [password] | [_, password]) => {
                let user = if arguments.len() == 2 {
                    &arguments[0][..]
                } else {
                    b""
                };
                Box::pin(self.auth(user, password)).await?;
                self.reply().simple("OK");
            }
            (b"PING", [] | [_]) if self.is_restricted() => {
                _ = self.reply().array(2).bulk("pong").bulk(arguments.concat());
            }
            (b"PING", []) => self.reply().simple("PONG"),
            (b"PING" | b"ECHO", [text]) => _ = self.reply().bulk(text),
            (b"INFO", _) => _ = self.reply().bulk(info()),
            // Channels do not belong to a database, and there are no keys to flush.
            (b"SELECT", [_]) | (b"FLUSHDB", _) => self.reply().simple("OK"),
            (b"RESET", []) => {
                (self.handle, self.is_resp3) = (None, false);
                self.listed.reset();
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the next command repeats it, and reports a failure"
                )]
                let _ = self.login_without_password().await;
                self.reply().simple("RESET");
            }
            _ => return Err(Error::arguments(name)),
        }
        Ok(())
    }

    async fn hello(&mut self, arguments: &[Bytes]) -> Result<()> {
        let is_resp3 = match arguments.first().map(|version| &version[..]) {
            None => self.is_resp3,
            Some(b"2") => false,
            Some(b"3") => true,
            Some(_) => return Err(Error("NOPROTO unsupported protocol version".to_owned())),
        };
        let mut options = arguments.get(1..).unwrap_or_default();
        loop {
            options = match options {
                [] => break,
                [option, user, password, rest @ ..] if option.eq_ignore_ascii_case(b"AUTH") => {
                    self.auth(user, password).await?;
                    rest
                }
                [option, name, rest @ ..] if option.eq_ignore_ascii_case(b"SETNAME") => {
                    self.listed.set_name(name)?;
                    rest
                }
                _ => return Err(Error::new("Syntax error in HELLO option")),
            };
        }
        self.login_without_password().await?;
        self.is_resp3 = is_resp3;
        let id = self.listed.id;
        let mut reply = self.reply();
        reply
            .map(7)
            .bulk("server")
            .bulk("redis")
            .bulk("version")
            .bulk(REDIS_VERSION);
        reply
            .bulk("proto")
            .integer(if is_resp3 { 3 } else { 2 })
            .bulk("id")
            .integer(id);
        reply
            .bulk("mode")
            .bulk("standalone")
            .bulk("role")
            .bulk("master")
            .bulk("modules")
            .array(0);
        Ok(())
    }

    /// Clients that are given only a password name no user, or `default`. That password is an API token.
    async fn auth(&mut self, user: &[u8], password: &[u8]) -> Result<()> {
        if self.is_subscribed() {
            return Err(Error::new("AUTH comes before SUBSCRIBE"));
        }
        let is_token = user == b"default" && password.starts_with(b"qrt_");
        Ok(self
            .login(Some((if is_token { b"" } else { user }, password)))
            .await?)
    }

    async fn login_without_password(&mut self) -> Result<()> {
        if self.handle.is_some() {
            return Ok(());
        }
        if self.broker.certificate_name().is_none() && self.broker.require_role(Role::User).is_err() {
            return Err(Error("NOAUTH Authentication required.".to_owned()));
        }
        Ok(Box::pin(self.login(None)).await?)
    }

    async fn login(&mut self, password: Option<(&[u8], &[u8])>) -> Result<(), BrokerError> {
        // The login of a certificate ends, also if the password is wrong.
        self.handle.take_if(|_| self.broker.certificate_name().is_some());
        let (broker, vhost) = self.broker.login_to_vhost(password).await?;
        self.listed
            .set_owner(self.handle.insert(PubSub::open(&broker, vhost).await?).client());
        Ok(())
    }

    pub(crate) fn reply(&mut self) -> Writer<'_> {
        Writer {
            output: &mut self.socket.output,
            is_resp3: self.is_resp3,
        }
    }
}

fn info() -> String {
    format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nserver_name:quorate\r\nquorate_version:{}\r\nredis_mode:standalone\r\n\
         arch_bits:{}\r\n\r\n# Persistence\r\nloading:0\r\n\r\n# Replication\r\nrole:master\r\n\r\n# Cluster\r\ncluster_enabled:0\r\n",
        env!("CARGO_PKG_VERSION"),
        usize::BITS
    )
}
