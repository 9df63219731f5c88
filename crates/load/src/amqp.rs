//! An AMQP 0-9-1 connection with one channel.
//!
//! A client library takes about as much CPU as the broker that it measures. This one writes all waiting frames with one
//! system call, and has no task of its own. `amq-protocol` parses and generates the frames.

use std::io::ErrorKind;
use std::str::FromStr;
use std::time::Duration;

use amq_protocol::frame::{
    AMQPContentHeader, AMQPFrame, ProtocolVersion, WriteContext, gen_frame, parse_frame,
};
use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::connection::{self, AMQPMethod as Control};
use amq_protocol::protocol::{AMQPClass, channel};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use amq_protocol::uri::{AMQPScheme, AMQPUri};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{Buf as _, BytesMut};
use tokio::io::Interest;
use tokio::net::TcpStream;

const CHANNEL: u16 = 1;
const FRAME_BYTES_MAX: usize = 128 << 10;
/// A frame's type, channel and size.
const HEAD_BYTES: usize = 7;
/// The longest wait for a connection, and for the reply to a method.
pub(crate) const REPLY_WITHIN: Duration = Duration::from_secs(30);
const PERSISTENT: u8 = 2;

/// The address, login and vhost of a broker. Without a scheme it is `amqp://`, and without a vhost `/`.
#[derive(Clone, Debug)]
pub struct Url(AMQPUri);

impl FromStr for Url {
    type Err = String;

    /// The error does not repeat the text, which may hold a password.
    fn from_str(text: &str) -> Result<Self, String> {
        let scheme = if text.contains(":/") { "" } else { "amqp://" };
        let text = format!("{scheme}{}", text.trim().trim_end_matches('/'));
        match text.parse::<AMQPUri>() {
            Ok(mut url) if url.scheme == AMQPScheme::AMQP => {
                // The parser replaces an IPv6 address by localhost.
                let host = text.rsplit(['@', '/']).find(|part| part.starts_with('['));
                if let Some((address, _)) = host.and_then(|host| host.split_once(']')) {
                    url.authority.host = format!("{address}]");
                }
                Ok(Self(url))
            }
            Ok(_) => Err("--amqp does not speak TLS: use an amqp:// URL".to_owned()),
            Err(_) => Err("--amqp takes URLs such as amqp://user:password@host:5672/vhost".to_owned()),
        }
    }
}

impl Url {
    pub(crate) fn address(&self) -> String {
        format!("{}:{}", self.0.authority.host, self.0.authority.port)
    }
}

pub(crate) struct Connection {
    socket: TcpStream,
    input: BytesMut,
    output: Vec<u8>,
    /// Bytes of `output` that were written.
    written: usize,
    frame_bytes_max: usize,
    /// A delivery whose body is incomplete, with the size of the body once its header has arrived.
    incoming: Option<(AMQPClass, Option<u64>, Vec<u8>)>,
}

impl Connection {
    pub(crate) async fn open(url: &Url) -> Result<Self> {
        let address = url.address();
        let opened = tokio::time::timeout(REPLY_WITHIN, Self::log_in(&address, &url.0)).await;
        let opened = opened.unwrap_or_else(|_| Err(anyhow!("it does not answer")));
        opened.with_context(|| format!("open an AMQP connection to {address}"))
    }

    async fn log_in(address: &str, url: &AMQPUri) -> Result<Self> {
        let mut this = Self {
            socket: TcpStream::connect(address).await?,
            input: BytesMut::new(),
            output: Vec::new(),
            written: 0,
            frame_bytes_max: FRAME_BYTES_MAX,
            incoming: None,
        };
        this.socket.set_nodelay(true)?;
        this.put(&AMQPFrame::ProtocolHeader(ProtocolVersion::amqp_0_9_1()));
        this.reply()
            .await
            .context("no AMQP greeting came: check the port, and that the broker runs")?;
        let login = &url.authority.userinfo;
        let start = Control::StartOk(connection::StartOk {
            client_properties: client_properties(),
            mechanism: "PLAIN".into(),
            response: format!("\0{}\0{}", login.username, login.password).into(),
            locale: "en_US".into(),
        });
        let reply = this.call(AMQPClass::Connection(start)).await;
        let AMQPClass::Connection(Control::Tune(tune)) = reply.context("log in")? else {
            bail!("the broker does not accept a login with a password");
        };
        if (4096..FRAME_BYTES_MAX).contains(&(tune.frame_max as usize)) {
            this.frame_bytes_max = tune.frame_max as usize;
        }
        this.send(AMQPClass::Connection(Control::TuneOk(connection::TuneOk {
            channel_max: CHANNEL,
            frame_max: this.frame_bytes_max.try_into()?,
            heartbeat: 0,
        })));
        let virtual_host = ShortString::try_new(url.vhost.as_str())?;
        this.call(AMQPClass::Connection(Control::Open(connection::Open {
            virtual_host,
        })))
        .await?;
        this.call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})))
            .await?;
        Ok(this)
    }

    /// Adds a method to the output.
    pub(crate) fn send(&mut self, method: AMQPClass) {
        let is_control = matches!(method, AMQPClass::Connection(_));
        self.put(&AMQPFrame::Method(if is_control { 0 } else { CHANNEL }, method));
    }

    /// Adds a persistent message to the output.
    pub(crate) fn publish(&mut self, publish: basic::Publish, body: &[u8]) {
        let header = AMQPContentHeader {
            class_id: publish.get_amqp_class_id(),
            body_size: body.len() as u64,
            properties: basic::AMQPProperties::default().with_delivery_mode(PERSISTENT),
        };
        self.send(AMQPClass::Basic(Basic::Publish(publish)));
        self.put(&AMQPFrame::Header(CHANNEL, header));
        for part in body.chunks(self.frame_bytes_max - HEAD_BYTES - 1) {
            self.put(&AMQPFrame::Body(CHANNEL, part.to_vec()));
        }
    }

    fn put(&mut self, frame: &AMQPFrame) {
        let written = gen_frame(frame)(WriteContext::from(std::mem::take(&mut self.output)));
        self.output = written.expect("memory takes all that is written").write;
    }

    /// Sends a method, and returns the next one that arrives.
    pub(crate) async fn call(&mut self, method: AMQPClass) -> Result<AMQPClass> {
        self.send(method);
        let reply = tokio::time::timeout(REPLY_WITHIN, self.reply()).await;
        reply.context("the broker does not answer")?
    }

    /// The next method that arrives. Cancel safe.
    pub(crate) async fn reply(&mut self) -> Result<AMQPClass> {
        loop {
            match self.take()? {
                Some((method, _)) => return Ok(method),
                None => self.exchange().await?,
            }
        }
    }

    /// Writes the output and closes the connection. A failure is ignored, because nothing depends on it.
    pub(crate) async fn close(mut self) {
        let close = Control::Close(connection::Close {
            reply_code: 200,
            ..connection::Close::default()
        });
        let _ = self.call(AMQPClass::Connection(close)).await;
    }

    /// Writes output until some input has been read. Cancel safe.
    pub(crate) async fn exchange(&mut self) -> Result<()> {
        let would_block = |error: &std::io::Error| error.kind() == ErrorKind::WouldBlock;
        loop {
            let interest = match self.output.is_empty() {
                true => Interest::READABLE,
                false => Interest::READABLE | Interest::WRITABLE,
            };
            self.socket.ready(interest).await?;
            if !self.output.is_empty() {
                match self.socket.try_write(&self.output[self.written..]) {
                    Err(error) if would_block(&error) => {}
                    written => self.written += written?,
                }
                if self.written == self.output.len() {
                    self.output.clear();
                    self.written = 0;
                }
            }
            self.input.reserve(FRAME_BYTES_MAX);
            match self.socket.try_read_buf(&mut self.input) {
                Err(error) if would_block(&error) => {}
                Ok(0) => bail!("the broker closed the connection"),
                read => return Ok(read.map(drop)?),
            }
        }
    }

    /// The next method that has been read, with its body. A close or a cancel by the broker is an error.
    pub(crate) fn take(&mut self) -> Result<Option<(AMQPClass, Vec<u8>)>> {
        while let Some(frame) = self.take_frame()? {
            match (frame, &mut self.incoming) {
                (AMQPFrame::Method(_, method), incoming) => match method {
                    AMQPClass::Connection(Control::Close(connection::Close { reply_text, .. }))
                    | AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close { reply_text, .. })) => {
                        bail!("the broker says {:?}", reply_text.as_str())
                    }
                    AMQPClass::Basic(Basic::Cancel(_)) => bail!("the broker cancelled the consumer"),
                    AMQPClass::Basic(Basic::Deliver(_)) => *incoming = Some((method, None, Vec::new())),
                    _ => return Ok(Some((method, Vec::new()))),
                },
                (AMQPFrame::Header(_, header), Some((_, size, _))) => *size = Some(header.body_size),
                (AMQPFrame::Body(_, mut part), Some((_, _, body))) => body.append(&mut part),
                _ => {}
            }
            let complete = self
                .incoming
                .take_if(|(_, size, body)| *size == Some(body.len() as u64));
            if let Some((method, _, body)) = complete {
                return Ok(Some((method, body)));
            }
        }
        Ok(None)
    }

    fn take_frame(&mut self) -> Result<Option<AMQPFrame>> {
        const NOT_AMQP: &str = "the answer is not AMQP 0-9-1";
        let Some(mut size) = self.input.get(3..HEAD_BYTES) else {
            return Ok(None);
        };
        let size = size.get_u32() as usize;
        ensure!(size <= FRAME_BYTES_MAX, NOT_AMQP);
        let Some(bytes) = self.input.get(..HEAD_BYTES + size + 1) else {
            return Ok(None);
        };
        let (_, frame) = parse_frame(bytes).map_err(|_| anyhow!(NOT_AMQP))?;
        self.input.advance(HEAD_BYTES + size + 1);
        Ok(Some(frame))
    }
}

/// Without these capabilities, a broker gives no reason for a refused login and does not cancel a consumer.
fn client_properties() -> FieldTable {
    let (mut capabilities, mut properties) = (FieldTable::default(), FieldTable::default());
    for name in ["authentication_failure_close", "consumer_cancel_notify"] {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    properties.insert("product".into(), AMQPValue::LongString("quorate bench".into()));
    properties
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_taken_as_people_type_them_and_errors_show_no_password() {
        for (text, port, user, vhost) in [
            ("localhost", 5672, "guest", "/"),
            ("amqp://localhost:5673/", 5673, "guest", "/"),
            ("amqp://me:secret@localhost/%2f", 5672, "me", "/"),
            ("me:secret@localhost:1/shop", 1, "me", "shop"),
        ] {
            let Url(AMQPUri {
                authority, vhost: is, ..
            }) = text.parse().unwrap();
            assert_eq!(
                (authority.port, &*authority.userinfo.username, &*is),
                (port, user, vhost)
            );
        }
        let Url(url) = "me:secret@[::1]:5673/shop".parse().unwrap();
        assert_eq!((&*url.authority.host, url.authority.port), ("[::1]", 5673));
        for text in [
            "ftp:/secret",
            "amqps://me:secret@localhost",
            "http://me:secret@localhost",
            "me:secret@localhost:x",
        ] {
            assert!(!text.parse::<Url>().unwrap_err().contains("secret"));
        }
    }
}
