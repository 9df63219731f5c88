//! The line protocol, Redis and ZeroMQ.

use anyhow::{Result, bail};

use super::{Body, Caller, Driver, RECONNECT, Refused, number};
use crate::amqp::frames::short;
use crate::protocols::Socket;

pub(crate) struct Line(Socket);

impl Line {
    async fn until(&mut self, start: &str) -> Result<()> {
        loop {
            let line = self.0.line().await?;
            match line.strip_prefix("ERR ") {
                Some(refusal) => bail!(Refused(refusal.to_owned())),
                None if line.starts_with(start) => return Ok(()),
                None => {}
            }
        }
    }
}

impl Driver for Line {
    const PORTS: [&str; 2] = ["line"; 2];
    const NOISE: [&[u8]; 2] = [b"", b"PING\nACK 1\n"];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let mut line = Self(caller.connect(port).await?);
        if let Some(secret) = &caller.secret {
            line.0.send(format!("AUTH {} {secret}\n", caller.user)).await?;
            line.until("OK").await?;
        }
        Ok(line)
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let head = format!("PUBLISH {} - {}\n", caller.queue, body.len());
        body.send_between(&mut self.0, head, "\n").await?;
        self.until("OK").await
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        self.0
            .send(format!("SUBSCRIBE {} worker 9\n", caller.queue))
            .await?;
        self.until("OK").await
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        self.until("MESSAGE").await
    }
}

pub(crate) struct Redis(Socket);

impl Redis {
    async fn until(&mut self, start: &str) -> Result<()> {
        loop {
            let line = self.0.line().await?;
            match line.split_once(' ') {
                Some(("-NOAUTH" | "-WRONGPASS", text)) => bail!(Refused(format!("LOGIN_REFUSED {text}"))),
                Some((code, text)) if code.starts_with('-') => bail!(Refused(text.to_owned())),
                _ if line.starts_with(start) => return Ok(()),
                _ => {}
            }
        }
    }
}

impl Driver for Redis {
    const PORTS: [&str; 2] = ["redis"; 2];
    const NOISE: [&[u8]; 2] = [b"", b"RESET\r\nPING\r\n"];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let mut redis = Self(caller.connect(port).await?);
        if let Some(secret) = &caller.secret {
            redis.0.send(format!("AUTH {} {secret}\r\n", caller.user)).await?;
            redis.until("+OK").await?;
        }
        Ok(redis)
    }

    async fn publish(&mut self, Caller { user, .. }: &Caller, body: Body) -> Result<()> {
        let head = format!(
            "*3\r\n$7\r\nPUBLISH\r\n${}\r\n{user}\r\n${}\r\n",
            user.len(),
            body.len()
        );
        body.send_between(&mut self.0, head, "\r\n").await?;
        self.until(":").await
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        self.0.send(format!("SUBSCRIBE {}\r\n", caller.user)).await?;
        self.until(":").await
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        self.until("message").await
    }
}

pub(crate) struct ZeroMq(Socket);

impl ZeroMq {
    async fn command(&mut self, name: &str, data: &[u8]) -> Result<()> {
        let body = [&short(name), data].concat();
        self.0
            .send([&[4, u8::try_from(body.len())?][..], &body].concat())
            .await
    }

    async fn until(&mut self, start: &[u8]) -> Result<()> {
        loop {
            let is_long = number(&mut self.0, 1).await? & 2 != 0;
            let length = number(&mut self.0, if is_long { 8 } else { 1 }).await?;
            match self.0.bytes(length).await? {
                // libzmq does not connect again after this command.
                frame if frame.starts_with(b"\x05ERROR") => {
                    bail!(Refused("LOGIN_REFUSED by ERROR".to_owned()))
                }
                frame if frame.starts_with(start) => return Ok(()),
                frame if frame.starts_with(b"\x04PING") => self.command("PONG", &frame[7..]).await?,
                _ => {}
            }
        }
    }

    /// ZeroMQ confirms nothing, but the node handles frames in order.
    async fn ping(&mut self) -> Result<()> {
        self.command("PING", &[0, 0]).await?;
        self.until(b"\x04PONG").await
    }
}

impl Driver for ZeroMq {
    const PORTS: [&str; 2] = ["zmq-in", "zmq-out"];
    /// A greeting, and a command of 10,000 bytes that arrives slowly.
    const NOISE: [&[u8]; 2] = [
        b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0PLAIN\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\
          \0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\x27\x10\x05HELLO",
        b"x",
    ];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let mut zeromq = Self(caller.connect(port).await?);
        let kind = if port == "zmq-in" { "PUB" } else { "SUB" };
        let metadata = format!("\x0bSocket-Type\0\0\0\x03{kind}");
        let mut greeting = Self::NOISE[0][..64].to_vec();
        let handshake = async {
            if let Some(secret) = &caller.secret {
                zeromq.0.send(greeting).await?;
                zeromq.0.bytes(64).await?;
                zeromq
                    .command("HELLO", &[short(&caller.user), short(secret)].concat())
                    .await?;
                zeromq.until(b"\x07WELCOME").await?;
                zeromq.command("INITIATE", metadata.as_bytes()).await?;
            } else {
                greeting[12..17].copy_from_slice(b"NULL\0");
                zeromq.0.send(greeting).await?;
                zeromq.command("READY", metadata.as_bytes()).await?;
                zeromq.0.bytes(64).await?;
            }
            zeromq.until(b"\x05READY").await
        };
        match handshake.await {
            Err(error) if error.is::<std::io::Error>() => bail!(Refused(RECONNECT.to_owned())),
            outcome => outcome.map(|()| zeromq),
        }
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let head = [
            &[1][..],
            &short(&caller.user),
            &[2],
            &(body.len() as u64).to_be_bytes(),
        ];
        body.send_between(&mut self.0, head.concat(), "").await?;
        self.ping().await
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        self.command("SUBSCRIBE", caller.user.as_bytes()).await?;
        self.ping().await
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        self.until(b"x").await
    }
}
