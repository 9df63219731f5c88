//! The handshake, from the protocol header to `connection.open-ok`.

use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod, OpenOk, Start, StartOk, Tune, TuneOk};
use amq_protocol::types::{AMQPValue, FieldTable};
use bytes::Buf as _;
use quorate_node::access::{Credentials, LOGIN_BYTES_MAX, audit_oversized_login};
use quorate_node::activity::Count;
use quorate_node::connection::{Connection as Handle, Handshake};
use quorate_node::types::{Rejection, Secret, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_rabbitmq::table::{as_str, field, json_object, short, string, table};
use tokio::time::Instant;

use crate::Config;
use crate::error::{Code, Fault, Result};
use crate::frame::{self, Payload};
use crate::sasl::{Mechanism, Sasl};
use crate::v1::UNAUTHORIZED_ACCESS;
use crate::wire::{FRAME_MAX, FRAME_MIN, Wire};

const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";
/// As AMQP 0-9 wrote it; some clients of 0-9-1 still do.
const OLD_PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x01\x01\x00\x09";
/// Longer than a login waits for a leader, so that the client gets that error.
pub(crate) const HANDSHAKE_WITHIN: Duration = Duration::from_secs(15);

const CHANNEL_MAX: u16 = 2047;
const CAPABILITIES: [&str; 9] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
];

/// A connection whose handshake is done.
pub(crate) struct Opened {
    pub(crate) handle: Handle,
    pub(crate) peer: Peer,
}

/// What a client said of itself.
pub(crate) struct Peer {
    pub(crate) channel_max: u16,
    pub(crate) understands_cancel: bool,
    pub(crate) understands_blocked: bool,
    /// Celery changes the prefetch of a running consumer with `global=false`, unless the server calls itself RabbitMQ.
    pub(crate) qos_changes_consumers: bool,
}

/// What is kept of a client's properties during the handshake. Their table can take a hundred times its bytes, which a
/// socket without a login may not hold.
struct ClientProperties {
    json: String,
    name: Option<String>,
    product: Option<String>,
    understands_cancel: bool,
    understands_blocked: bool,
    understands_refusal: bool,
}

/// The protocol that a client has asked for.
pub(crate) enum Version {
    V091,
    V1,
}

/// Ends a part of the handshake at its deadline.
pub(crate) async fn before<T>(deadline: Instant, part: impl Future<Output = Result<T>>) -> Result<T> {
    let done = tokio::time::timeout_at(deadline, part).await;
    done.unwrap_or(Err(Fault::Broken("the handshake took too long")))
}

/// A client that is set to `EXTERNAL` hangs up if that is not offered, and its own error names no cause.
fn explain_missing_external(broker: &Broker, sasl: &Sasl, has_password: Option<bool>) {
    if has_password == Some(true) && !sasl.offers_external(has_password) {
        tracing::warn!(
            user = broker.certificate_name(),
            "a client with a certificate has left before its login. EXTERNAL was not offered, because its user has a password; \
             let it use the password, or replace the user by one with --no-password"
        );
    }
}

/// What follows the protocol header of 0-9-1.
pub(crate) async fn open(wire: &mut Wire, broker: &Broker, config: &Config) -> Result<Opened> {
    let has_password = wire.during(broker.certificate_user_has_password()).await?;
    let mechanisms = config.sasl.offered(has_password).join(" ");
    wire.send(0, AMQPMethod::Start(start(&mechanisms)));
    let AMQPMethod::StartOk(mut start_ok) = next_method(wire)
        .await
        .inspect_err(|_| audit_if_oversized(wire))
        .inspect_err(|_| explain_missing_external(broker, &config.sasl, has_password))?
    else {
        return Err(unexpected("start-ok"));
    };
    let client = ClientProperties::of(&std::mem::take(&mut start_ok.client_properties));
    let broker = login(wire, broker, &config.sasl, &start_ok, &client).await?;

    wire.send(
        0,
        AMQPMethod::Tune(Tune {
            channel_max: CHANNEL_MAX,
            frame_max: FRAME_MAX,
            heartbeat: config.heartbeat_seconds,
        }),
    );
    let AMQPMethod::TuneOk(tuned) = next_method(wire).await? else {
        return Err(unexpected("tune-ok"));
    };
    check_tune(&tuned).map_err(|fault| fault.at((10, 31)))?;
    wire.tune(tuned.frame_max, tuned.heartbeat);

    let AMQPMethod::Open(open) = next_method(wire).await? else {
        return Err(unexpected("open"));
    };
    let name = client.name.as_deref().or(client.product.as_deref());
    let handshake = Handshake {
        protocol: None,
        auth_mechanism: start_ok.mechanism.to_string(),
        heartbeat: Duration::from_secs(tuned.heartbeat.into()),
        frame_max: tuned.frame_max,
        channel_max: tuned.channel_max,
        client_properties: client.json,
        container_id: String::new(),
    };
    let connected = connect(wire, &broker, open.virtual_host.as_str(), name, handshake);
    let handle = connected.await.map_err(|fault| fault.at((10, 40)))?;
    wire.send(0, AMQPMethod::OpenOk(OpenOk {}));
    let peer = Peer {
        channel_max: tuned.channel_max,
        understands_cancel: client.understands_cancel,
        understands_blocked: client.understands_blocked,
        qos_changes_consumers: client.product.as_deref() == Some("py-amqp"),
    };
    Ok(Opened { handle, peer })
}

/// Opens the broker's side of a connection, for the user of `broker`. `name` is the client's own name for it.
pub(crate) async fn connect(
    wire: &mut Wire,
    broker: &Broker,
    vhost: &str,
    name: Option<&str>,
    handshake: Handshake,
) -> Result<Handle> {
    // `amqp://host/` names the empty vhost, and people mean the default one.
    let vhost = match vhost {
        "" => VhostName::default(),
        name => VhostName::new(name).map_err(|error| Code::NotAllowed.because(error))?,
    };
    let name = short(name.unwrap_or_default()).into();
    let handle = match wire.during(Handle::open(broker, vhost, name)).await? {
        Err(error @ (BrokerError::AccessRefused(_) | BrokerError::Rejected(Rejection::VhostNotFound(_)))) => {
            return Err(Code::NotAllowed
                .because(error)
                .with_condition(UNAUTHORIZED_ACCESS));
        }
        Err(error @ BrokerError::Rejected(Rejection::LimitExceeded(_))) => {
            return Err(Code::NotAllowed.because(error));
        }
        connected => connected?,
    };
    handle.set_handshake(handshake);
    // A passive declare must find them.
    wire.during(broker.declare_standard_exchanges(&handle.client().vhost))
        .await??;
    Ok(handle)
}

/// Takes the header of 0-9-1, and leaves one of 1.0 in the input.
pub(crate) async fn read_protocol_header(wire: &mut Wire) -> Result<Version> {
    while wire.socket.input.len() < PROTOCOL_HEADER.len() {
        wire.step(true).await?;
    }
    if wire.socket.input.starts_with(PROTOCOL_HEADER) || wire.socket.input.starts_with(OLD_PROTOCOL_HEADER) {
        wire.socket.input.advance(PROTOCOL_HEADER.len());
        return Ok(Version::V091);
    }
    if let [b'A', b'M', b'Q', b'P', _, 1, 0, 0, ..] = wire.socket.input[..] {
        return Ok(Version::V1);
    }
    let starts_with = |starts: &[&str]| {
        starts
            .iter()
            .any(|start| wire.socket.input.starts_with(start.as_bytes()))
    };
    let what = match &wire.socket.input[..] {
        [0x16, 0x03, ..] => "a TLS handshake; this port is plain text, so use amqp:// and not amqps://",
        _ if starts_with(&["PRI * HT"]) => "HTTP/2; gRPC clients and the quorate command use the client port",
        _ if starts_with(&["GET ", "POST ", "PUT ", "HEAD ", "DELETE ", "OPTIONS "]) => {
            "an HTTP request; health and metrics are on the HTTP port"
        }
        _ if starts_with(&["AMQP"]) => "another version of AMQP; only 0-9-1 and 1.0 are served",
        _ => "bytes that are not AMQP",
    };
    tracing::warn!(client = %wire.address, "the AMQP port received {what}");
    wire.send_bytes(PROTOCOL_HEADER);
    Err(Fault::Broken("the protocol header is wrong"))
}

fn start(mechanisms: &str) -> Start {
    let capabilities = table(CAPABILITIES.map(|name| (name, AMQPValue::Boolean(true))));
    Start {
        version_major: 0,
        version_minor: 9,
        server_properties: table([
            ("product", string("Quorate")),
            ("version", string(env!("CARGO_PKG_VERSION"))),
            ("platform", string("Rust")),
            ("rabbitmq_compatibility", string("4.4")),
            ("capabilities", AMQPValue::FieldTable(capabilities)),
        ]),
        mechanisms: mechanisms.into(),
        locales: "en_US".into(),
    }
}

/// The handle of the user who logs in.
async fn login(
    wire: &mut Wire,
    broker: &Broker,
    sasl: &Sasl,
    start_ok: &StartOk,
    client: &ClientProperties,
) -> Result<Broker> {
    let (mechanism, response) = (start_ok.mechanism.as_str(), start_ok.response.as_bytes());
    let password = |parsed: Option<(String, Vec<u8>)>| {
        let (user, password) = parsed.ok_or_else(|| {
            Code::SyntaxError.because(format_args!("the {mechanism} response is malformed"))
        })?;
        Ok::<_, Fault>(Credentials::Password(user, Secret(password)))
    };
    let credentials = match (sasl.enabled(mechanism), broker.certificate_name()) {
        (Some(Mechanism::Plain), _) => password(plain(response))?,
        (Some(Mechanism::Amqplain), _) => password(amqplain(response))?,
        (Some(Mechanism::External), Some(name)) => Credentials::Certificate(name.to_owned()),
        (Some(Mechanism::External), None) => {
            return Err(Code::AccessRefused.because("EXTERNAL needs a client certificate with a common name"));
        }
        _ => {
            let offered = sasl.offered(None).join(" or ");
            return Err(Code::CommandInvalid
                .because(format_args!("there is no mechanism {mechanism:?}; use {offered}")));
        }
    };
    match wire.during(authenticate(broker, &credentials)).await? {
        Err(BrokerError::LoginRefused(why)) if client.understands_refusal => Err(Code::AccessRefused
            .because(format_args!(
                "Login was refused using authentication mechanism {mechanism}: {why}"
            ))),
        Err(BrokerError::LoginRefused(_)) => Err(Fault::Broken("the login was refused")),
        result => Ok(result?),
    }
}

/// Logs a user in, and counts the result.
pub(crate) async fn authenticate(broker: &Broker, credentials: &Credentials) -> Result<Broker, BrokerError> {
    let logged_in = broker.login(credentials).await;
    let logged_in = logged_in.and_then(|broker| match broker.user() {
        Some(_) => Ok(broker),
        None => Err(BrokerError::LoginRefused(
            "no user has the common name of the client certificate".into(),
        )),
    });
    let is_refused = matches!(logged_in, Err(BrokerError::LoginRefused(_)));
    broker
        .counter()
        .add(Count::LoginsAccepted, logged_in.is_ok().into());
    broker.counter().add(Count::LoginsRefused, is_refused.into());
    logged_in
}

/// RFC 4616: an identity to act as, which is ignored, the user and the password.
pub(crate) fn plain(response: &[u8]) -> Option<(String, Vec<u8>)> {
    let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
    Some((
        str::from_utf8(parts.next()?).ok()?.to_owned(),
        parts.next()?.to_vec(),
    ))
}

fn amqplain(response: &[u8]) -> Option<(String, Vec<u8>)> {
    let fields = crate::properties::parse_table(response, 0).ok()?;
    let password = field(&fields, "PASSWORD")?.as_long_string()?;
    Some((
        as_str(field(&fields, "LOGIN")?)?.to_owned(),
        password.as_bytes().to_vec(),
    ))
}

fn check_tune(
    TuneOk {
        channel_max,
        frame_max,
        ..
    }: &TuneOk,
) -> Result<()> {
    if !(FRAME_MIN..=FRAME_MAX).contains(frame_max) {
        return Err(Code::NotAllowed.because(format_args!(
            "frame_max is {FRAME_MIN} to {FRAME_MAX}, not {frame_max}"
        )));
    }
    if !(1..=CHANNEL_MAX).contains(channel_max) {
        return Err(Code::NotAllowed.because(format_args!(
            "channel_max is 1 to {CHANNEL_MAX}, not {channel_max}"
        )));
    }
    Ok(())
}

impl ClientProperties {
    fn of(properties: &FieldTable) -> Self {
        let text = |name| field(properties, name).and_then(as_str).map(str::to_owned);
        Self {
            json: serde_json::Value::from(json_object(properties)).to_string(),
            name: text("connection_name"),
            product: text("product"),
            understands_cancel: has_capability(properties, "consumer_cancel_notify"),
            understands_blocked: has_capability(properties, "connection.blocked"),
            understands_refusal: has_capability(properties, "authentication_failure_close"),
        }
    }
}

fn has_capability(properties: &FieldTable, name: &str) -> bool {
    let capabilities = field(properties, "capabilities").and_then(AMQPValue::as_field_table);
    capabilities.and_then(|all| field(all, name)) == Some(&AMQPValue::Boolean(true))
}

/// No method of the handshake exceeds the smallest frame, whatever was negotiated, except for the token in `start-ok`.
fn is_short(method: &[u8]) -> bool {
    let tables_bytes = match *method {
        [0, 10, 0, 11, a, b, c, d, ..] => u32::from_be_bytes([a, b, c, d]) as usize,
        _ => method.len(),
    };
    tables_bytes <= FRAME_MIN as usize && method.len() <= LOGIN_BYTES_MAX
}

/// A refused frame stays in the input.
fn audit_if_oversized(wire: &Wire) {
    if let [1, 0, 0, a, b, c, d, ..] = wire.socket.input[..]
        && u32::from_be_bytes([a, b, c, d]) as usize > LOGIN_BYTES_MAX
    {
        audit_oversized_login(wire.socket.control().origin());
    }
}

async fn next_method(wire: &mut Wire) -> Result<AMQPMethod> {
    loop {
        let frame = wire.next_frame().await?;
        let method = match (frame.channel, frame.payload) {
            (0, Payload::Heartbeat) => continue,
            (0, Payload::Method(method)) if is_short(&method) => Some(frame::method(&method)?),
            _ => None,
        };
        return match method {
            Some(AMQPClass::Connection(AMQPMethod::Close(_))) => Err(Fault::ClosedByClient),
            Some(AMQPClass::Connection(method)) => Ok(method),
            _ => Err(Code::CommandInvalid.because("the connection is not open yet")),
        };
    }
}

fn unexpected(expected: &str) -> Fault {
    Code::CommandInvalid.because(format_args!("expected connection.{expected}"))
}
