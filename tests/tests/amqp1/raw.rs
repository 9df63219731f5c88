//! AMQP 1.0 frame by frame, for the parts that the client library lacks: other mechanisms, small windows, management and malformed input.

use anyhow::{Context as _, Result, bail, ensure};
use quorate_amqp_client::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::amqp::PATIENCE;

pub(crate) const SASL_HEADER: &[u8] = b"AMQP\x03\x01\0\0";
const AMQP_HEADER: &[u8] = b"AMQP\0\x01\0\0";

/// The types of frames.
pub(super) const AMQP: u8 = 0;
pub(super) const SASL: u8 = 1;

/// Descriptors.
const OPEN: u8 = 0x10;
const BEGIN: u8 = 0x11;
pub(super) const ATTACH: u8 = 0x12;
pub(super) const FLOW: u8 = 0x13;
pub(super) const TRANSFER: u8 = 0x14;
const DETACH: u8 = 0x16;
const END: u8 = 0x17;
const CLOSE: u8 = 0x18;
const SOURCE: u8 = 0x28;
const TARGET: u8 = 0x29;
const SASL_MECHANISMS: u8 = 0x40;
pub(super) const SASL_INIT: u8 = 0x41;
const SASL_OUTCOME: u8 = 0x44;
const PROPERTIES: u8 = 0x73;
const VALUE: u8 = 0x77;

pub(crate) const NULL: &[u8] = &[0x40];
const TRUE: &[u8] = &[0x41];
const FALSE: &[u8] = &[0x42];

/// The least max-frame-size that the protocol allows.
pub(super) const FRAME_BYTES_MIN: u32 = 512;
/// A session window that no test uses up, in transfers.
const WINDOW: u32 = 1_000;

/// A connection with at most one session, on channel 0.
pub(crate) struct Raw {
    socket: Box<dyn Stream>,
    sent_transfers: u32,
    received_transfers: u32,
}

/// A frame that is not a heartbeat.
pub(super) struct Frame {
    pub(super) descriptor: u8,
    /// The encoded list of the performative, after its size.
    fields: Vec<u8>,
    pub(super) payload: Vec<u8>,
}

impl Raw {
    /// Exchanges the SASL headers. Also returns the encoded mechanisms as text.
    pub(crate) async fn greet(socket: impl Stream + 'static) -> Result<(Self, String)> {
        let mut raw = Self {
            socket: Box::new(socket),
            sent_transfers: 0,
            received_transfers: 0,
        };
        raw.exchange_headers(SASL_HEADER).await?;
        let mechanisms = raw.expect(SASL_MECHANISMS).await?;
        Ok((raw, mechanisms.fields.escape_ascii().to_string()))
    }

    /// Returns the code of the outcome: 0 for success, and 1 for wrong credentials.
    pub(crate) async fn log_in(&mut self, mechanism: &str, response: &str) -> Result<u8> {
        let init = list(SASL_INIT, &[&symbol(mechanism), &binary(response)]);
        self.send(&frame(SASL, &init)).await?;
        // 0x50 is the format code of an unsigned byte.
        let outcome = self.expect(SASL_OUTCOME).await?.fields;
        let code = outcome.iter().skip_while(|byte| **byte != 0x50).nth(1);
        code.copied().context("the outcome has no code")
    }

    /// Logs in with PLAIN, and begins the session.
    pub(crate) async fn open(socket: impl Stream + 'static, user: &str, password: &str) -> Result<Self> {
        let (mut raw, _) = Self::greet(socket).await?;
        let code = raw.log_in("PLAIN", &format!("\0{user}\0{password}")).await?;
        ensure!(code == 0, "the login has the code {code}");
        raw.begin(1 << 16, WINDOW).await?;
        Ok(raw)
    }

    /// Opens the connection after a login, and begins the session.
    pub(crate) async fn begin(&mut self, frame_bytes_max: u32, window: u32) -> Result<()> {
        self.exchange_headers(AMQP_HEADER).await?;
        let open = list(OPEN, &[&string("raw"), NULL, &uint(frame_bytes_max)]);
        let begin = list(BEGIN, &[NULL, &uint(0), &uint(window), &uint(WINDOW)]);
        self.send(&[frame(AMQP, &open), frame(AMQP, &begin)].concat())
            .await?;
        self.expect(OPEN).await?;
        self.expect(BEGIN).await.map(drop)
    }

    /// Attaches a link whose messages are sent settled. The handle of a receiver is 0, and that of a sender 1.
    pub(super) async fn attach(&mut self, is_receiver: bool, address: &str, properties: &[u8]) -> Result<()> {
        let (own, other) = (string("client"), string(address));
        let (role, source, target) = if is_receiver {
            (TRUE, other, own)
        } else {
            (FALSE, own, other)
        };
        let (source, target) = (list(SOURCE, &[&source]), list(TARGET, &[&target]));
        let (name, handle) = (string("link"), uint((!is_receiver).into()));
        let (settled, first, zero) = ([0x50, 1], [0x50, 0], uint(0));
        #[rustfmt::skip]
        let fields = [
            &name[..], &handle, role, &settled, &first, &source, &target, NULL, FALSE, &zero, NULL, NULL, NULL, properties,
        ];
        self.send(&frame(AMQP, &list(ATTACH, &fields))).await?;
        self.expect(ATTACH).await.map(drop)
    }

    /// Attaches a sender whose source has these fields, to a queue that does not exist. The node repeats the source, and detaches.
    pub(super) async fn attach_with_source(&mut self, handle: u32, source: &[&[u8]]) -> Result<()> {
        let (source, target) = (list(SOURCE, source), list(TARGET, &[&string("/queues/missing")]));
        let (name, handle, zero) = (string(&format!("link-{handle}")), uint(handle), uint(0));
        let fields = [
            &name[..],
            &handle,
            FALSE,
            NULL,
            NULL,
            &source,
            &target,
            NULL,
            FALSE,
            &zero,
        ];
        self.send(&frame(AMQP, &list(ATTACH, &fields))).await?;
        self.expect(ATTACH).await?;
        ensure!(self.read_frame().await?.descriptor == DETACH);
        Ok(())
    }

    /// Sets the session's window, and gives the receiver credit for this many deliveries since its attach.
    pub(super) async fn grant(&mut self, window: u32, credit: u32) -> Result<()> {
        self.flow(window, &[&uint(0), &uint(0), &uint(credit)]).await
    }

    /// Closes the session's window, and asks for a flow in return.
    pub(super) async fn echo(&mut self) -> Result<()> {
        self.flow(0, &[NULL, NULL, NULL, NULL, FALSE, TRUE]).await
    }

    async fn flow(&mut self, window: u32, rest: &[&[u8]]) -> Result<()> {
        let session = [self.received_transfers, window, self.sent_transfers, WINDOW].map(uint);
        let fields = Vec::from_iter(session.iter().map(Vec::as_slice).chain(rest.iter().copied()));
        self.send(&frame(AMQP, &list(FLOW, &fields))).await
    }

    /// Sends a management request with an encoded body, and returns the status and the encoded reply as text. The first one attaches the links.
    pub(crate) async fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<(u16, String)> {
        if self.sent_transfers == 0 {
            let paired = compound(0xd1, &[&symbol("paired"), TRUE]);
            self.attach(true, "/management", &paired).await?;
            self.attach(false, "/management", &paired).await?;
            self.expect(FLOW).await?;
            self.grant(WINDOW, WINDOW).await?;
        }
        let id = uint(self.sent_transfers);
        self.sent_transfers += 1;
        let transfer = list(TRANSFER, &[&uint(1), &id, &binary(""), &uint(0), TRUE]);
        let properties = [
            &string("id")[..],
            NULL,
            &string(path),
            &string(method),
            &string("$me"),
        ];
        let message = [&list(PROPERTIES, &properties)[..], &[0, 0x53, VALUE], body].concat();
        self.send(&frame(AMQP, &[transfer, message].concat())).await?;
        let reply = loop {
            let frame = self.next().await?;
            if frame.descriptor == TRANSFER {
                break frame.payload;
            }
        };
        // The subject is the first string of three bytes.
        let subject = reply.windows(5).find_map(|bytes| bytes.strip_prefix(b"\xa1\x03"));
        let status = str::from_utf8(subject.context("the reply has no subject")?)?.parse()?;
        Ok((status, reply.escape_ascii().to_string()))
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.socket.write_all(bytes).await?;
        Ok(self.socket.flush().await?)
    }

    pub(super) async fn expect(&mut self, descriptor: u8) -> Result<Frame> {
        let frame = self.next().await?;
        let got = frame.descriptor;
        ensure!(
            got == descriptor,
            "expected the performative {descriptor:#x}, got {got:#x}"
        );
        Ok(frame)
    }

    /// Waits for a close with this error condition.
    pub(crate) async fn expect_close(&mut self, condition: &str) -> Result<()> {
        loop {
            let frame = self.read_frame().await?;
            if frame.descriptor == CLOSE {
                let error = frame.fields.escape_ascii().to_string();
                ensure!(error.contains(condition), "expected {condition}, got {error}");
                return Ok(());
            }
        }
    }

    /// Waits until the node closes or resets the socket.
    pub(super) async fn expect_end_of_input(mut self) -> Result<()> {
        let read = timeout(PATIENCE, self.socket.read_to_end(&mut Vec::new())).await;
        read.map(drop).context("the socket is still open")
    }

    /// The end of a link, of the session or of the connection is an error.
    async fn next(&mut self) -> Result<Frame> {
        let frame = self.read_frame().await?;
        let is_end = matches!(frame.descriptor, DETACH | END | CLOSE);
        ensure!(!is_end, "the node says {}", frame.fields.escape_ascii());
        Ok(frame)
    }

    async fn read_frame(&mut self) -> Result<Frame> {
        let read = async {
            loop {
                let mut rest = vec![0; self.socket.read_u32().await? as usize - 4];
                self.socket.read_exact(&mut rest).await?;
                if rest.len() > 4 {
                    return anyhow::Ok(rest.split_off(4));
                }
            }
        };
        let body = timeout(PATIENCE, read).await??;
        let (size, rest) = match &body[..] {
            [0, 0x53, _, 0x45, rest @ ..] => (0, rest),
            [0, 0x53, _, 0xc0, size, rest @ ..] => (usize::from(*size), rest),
            [0, 0x53, _, 0xd0, rest @ ..] => (u32::from_be_bytes(rest[..4].try_into()?) as usize, &rest[4..]),
            _ => bail!("not a performative: {}", body.escape_ascii()),
        };
        self.received_transfers += u32::from(body[2] == TRANSFER);
        Ok(Frame {
            descriptor: body[2],
            fields: rest[..size].to_vec(),
            payload: rest[size..].to_vec(),
        })
    }

    async fn exchange_headers(&mut self, header: &[u8]) -> Result<()> {
        self.send(header).await?;
        let mut answer = [0; 8];
        timeout(PATIENCE, self.socket.read_exact(&mut answer)).await??;
        ensure!(answer == header, "the header is {}", answer.escape_ascii());
        Ok(())
    }
}

/// A frame on channel 0.
pub(super) fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_be_bytes()[..], &[2, kind, 0, 0], body].concat()
}

/// A described list of encoded fields.
pub(super) fn list(descriptor: u8, fields: &[&[u8]]) -> Vec<u8> {
    [&[0, 0x53, descriptor][..], &compound(0xd0, fields)].concat()
}

/// A map of strings.
pub(crate) fn map(entries: &[(&str, &str)]) -> Vec<u8> {
    let items = Vec::from_iter(
        entries
            .iter()
            .flat_map(|(key, value)| [string(key), string(value)]),
    );
    compound(0xd1, &Vec::from_iter(items.iter().map(Vec::as_slice)))
}

pub(crate) fn binary(text: &str) -> Vec<u8> {
    sized(0xb0, text.as_bytes())
}

pub(super) fn uint(number: u32) -> Vec<u8> {
    [&[0x70][..], &number.to_be_bytes()].concat()
}

fn string(text: &str) -> Vec<u8> {
    sized(0xb1, text.as_bytes())
}

fn symbol(text: &str) -> Vec<u8> {
    sized(0xb3, text.as_bytes())
}

pub(super) fn compound(format_code: u8, items: &[&[u8]]) -> Vec<u8> {
    let count = (items.len() as u32).to_be_bytes();
    sized(format_code, &[&count[..], &items.concat()].concat())
}

fn sized(format_code: u8, bytes: &[u8]) -> Vec<u8> {
    [&[format_code][..], &(bytes.len() as u32).to_be_bytes(), bytes].concat()
}
