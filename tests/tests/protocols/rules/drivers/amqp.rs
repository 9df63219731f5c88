//! AMQP, on channel 1 and with confirms.

use anyhow::{Result, bail};

use super::{Body, Caller, Driver, Operation, Refused, number};
use crate::amqp::frames::{frame, method, short, sized};
use crate::protocols::Socket;

pub(crate) struct Amqp(Socket);

impl Amqp {
    /// The class and the id of the next method.
    async fn next(&mut self) -> Result<(u8, u8)> {
        loop {
            let kind = self.0.bytes(3).await?[0];
            let length = number(&mut self.0, 4).await?;
            match (kind, &self.0.bytes(length + 1).await?[..]) {
                (1, [0, class @ 10, 0, 50, close @ ..] | [0, class @ 20, 0, 40, close @ ..]) => {
                    let reason = match (class, u16::from_be_bytes([close[0], close[1]])) {
                        (10, 403) => "LOGIN_REFUSED",
                        (_, 403) => "ACCESS_REFUSED",
                        (_, 405) => "QUEUE_LOCKED",
                        (_, 320) => "NO_LEADER",
                        (_, 530) => "LIMIT_EXCEEDED",
                        _ => "another code",
                    };
                    let text = close[3..][..close[2].into()].escape_ascii();
                    bail!(Refused(format!("{reason}: {text}")));
                }
                (1, [0, 60, 0, 30 | 120, ..]) => bail!(Refused("basic.cancel or basic.nack".to_owned())),
                (1, [0, class, 0, id, ..]) => return Ok((*class, *id)),
                _ => {}
            }
        }
    }

    /// Sends frames, and waits for the next method.
    pub(crate) async fn ask_with_frames(&mut self, frames: &[u8]) -> Result<()> {
        self.0.send(frames).await?;
        self.next().await.map(drop)
    }

    async fn until(&mut self, id: (u8, u8)) -> Result<()> {
        while self.next().await? != id {}
        Ok(())
    }
}

/// A method whose fields are a reserved number, short strings, and `rest`.
fn request(id: (u16, u16), names: &[&str], rest: &[u8]) -> Vec<u8> {
    let names: Vec<_> = names.iter().flat_map(|name| short(name)).collect();
    method(1, id, &[&[0, 0][..], &names, rest].concat())
}

impl Driver for Amqp {
    const PORTS: [&str; 2] = ["amqp"; 2];
    /// Heartbeats.
    const NOISE: [&[u8]; 2] = [b"AMQP\0\0\x09\x01", b"\x08\0\0\0\0\0\0\xce"];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let mut amqp = Self(caller.connect(port).await?);
        let login = match &caller.secret {
            Some(secret) => format!("\0{}\0{secret}", caller.user),
            None => "\0guest\0guest".to_owned(),
        };
        let capabilities = sized(b"\x1cauthentication_failure_closet\x01\x16consumer_cancel_notifyt\x01");
        let properties = sized(&[&b"\x0ccapabilitiesF"[..], &capabilities].concat());
        let start = [
            properties,
            short("PLAIN"),
            sized(login.as_bytes()),
            short("en_US"),
        ];
        amqp.0
            .send([Self::NOISE[0], &method(0, (10, 11), &start.concat())].concat())
            .await?;
        amqp.until((10, 30)).await?;
        let opening = [
            method(0, (10, 31), &[0, 9, 0, 2, 0, 0, 0, caller.heartbeat_seconds]),
            method(0, (10, 40), b"\x01/\0\0"),
            method(1, (20, 10), b"\0"),
            method(1, (85, 10), b"\0"),
        ];
        amqp.0.send(opening.concat()).await?;
        amqp.until((85, 11)).await?;
        Ok(amqp)
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let header = [&[0, 60, 0, 0][..], &(body.len() as u64).to_be_bytes(), &[0, 0]].concat();
        let publish = request((60, 40), &["", &caller.queue], &[0]);
        self.0.send([publish, frame(2, 1, &header)].concat()).await?;
        body.send(&mut self.0, |part| frame(3, 1, part)).await?;
        self.until((60, 80)).await
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        self.0
            .send(request((60, 20), &[&caller.queue, ""], &[0; 5]))
            .await?;
        self.until((60, 21)).await
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        self.until((60, 60)).await
    }

    /// `basic.get` stands for browsing, `queue.unbind` for the change of a queue, and a declaration for that of an exchange.
    async fn manage(caller: &Caller, operation: Operation) -> Result<String> {
        let queue = caller.queue.as_str();
        let request = match operation {
            Operation::Browse => request((60, 70), &[queue], &[0]),
            Operation::Purge => request((50, 30), &[queue], &[0]),
            Operation::Change => request((50, 50), &[queue, "amq.fanout", ""], &[0; 4]),
            Operation::Delete => request((50, 40), &[queue], &[0]),
            Operation::BindTo(source) => request((50, 20), &[queue, source, ""], &[0; 5]),
            Operation::BindExchanges(source, to) => request((40, 30), &[to, source, ""], &[0; 5]),
            Operation::ChangeExchange(name) => request((40, 10), &[name, "fanout"], &[0; 5]),
            Operation::DeleteExchange(name) => request((40, 20), &[name], &[0]),
            Operation::ShowExchange(_) | Operation::ListExchanges => bail!("AMQP has no listings"),
        };
        let mut amqp = Self::open(caller, "amqp").await?;
        amqp.0.send(request).await?;
        Ok(format!("{:?}", amqp.next().await?))
    }
}
