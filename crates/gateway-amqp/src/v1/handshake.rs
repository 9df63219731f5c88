//! The handshake: SASL, and then `open`.

use std::time::Duration;

use bytes::Buf as _;
use fe2o3_amqp_types::definitions::Fields;
use fe2o3_amqp_types::performatives::{ChannelMax, MaxFrameSize, Open};
use fe2o3_amqp_types::sasl::{SaslChallenge, SaslCode, SaslInit, SaslMechanisms, SaslOutcome, SaslResponse};
use quorate_node::access::{Credentials, LOGIN_BYTES_MAX, audit_oversized_login};
use quorate_node::connection::{Connection as Handle, Handshake, SoleName};
use quorate_node::types::Secret;
use quorate_node::{Broker, BrokerError};
use quorate_rabbitmq::amqp1::{text, to_table};
use quorate_rabbitmq::table::json_object;
use quorate_rabbitmq::{DEFAULT_CLUSTER_NAME, RABBITMQ_VERSION};
use serde::Serialize;
use serde_amqp::Value;
use serde_amqp::primitives::{Array, Symbol};

use super::error::{INVALID_FIELD, UNAUTHORIZED_ACCESS, violation};
use super::frame::{self, Layer};
use super::sole;
use crate::error::{Fault, Result};
use crate::handshake::{authenticate, connect, plain};
use crate::sasl::{Mechanism, Sasl};
use crate::wire::{FRAME_MAX, Wire};

const SASL_HEADER: &[u8; 8] = b"AMQP\x03\x01\x00\x00";
const AMQP_HEADER: &[u8; 8] = b"AMQP\x00\x01\x00\x00";
/// The name in listings.
const PROTOCOL: &str = "amqp1";
/// The name of every node, in `open` and in a queue's description. Every node serves every queue, so a client that looks for a
/// queue's leader keeps its first connection.
pub(super) const NODE_NAME: &str = DEFAULT_CLUSTER_NAME;

/// A client that takes EXTERNAL never sends its password, and some take it whenever it is offered. So these are offered only for a user who
/// has no password. Proton looks only at the first name that contains `EXTERNAL`, so with this order it sends a password if it has one. Otherwise
/// it takes ANONYMOUS, which uses the certificate too.
const CERTIFICATE_MECHANISMS: [&str; 2] = ["EXTERNAL-TLS", "EXTERNAL"];

/// The highest channel number of a session.
pub(super) const CHANNEL_MAX: u16 = 2046;
/// The least max-frame-size that the protocol allows.
const FRAME_MIN: u32 = 512;
/// The most values of a SASL frame, and of `open`.
const SASL_VALUES_MAX: usize = 8;
const OPEN_VALUES_MAX: usize = 256;
/// The least idle timeout that a client may ask for.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// A heartbeat follows a tick without output, so this many ticks in a client's idle timeout leave half of that to spare.
const TICKS_PER_IDLE_TIMEOUT: u32 = 4;

/// A connection whose handshake is done.
pub(super) struct Opened {
    pub(super) handle: Handle,
    /// The largest frame that is sent.
    pub(super) frame_max: usize,
    pub(super) channel_max: u16,
    /// Set if it is the [sole](sole) connection of its container.
    pub(super) sole_name: Option<SoleName>,
}

/// Returns the handle of the user, and the mechanism.
pub(super) async fn log_in(wire: &mut Wire, broker: &Broker, sasl: &Sasl) -> Result<(Broker, String)> {
    exchange_headers(wire, SASL_HEADER).await?;
    let certificate = broker.certificate_name();
    let is_enabled = |mechanism: Mechanism| !sasl.disabled.contains(&mechanism);
    let has_password = wire.during(broker.certificate_user_has_password()).await?;
    // Some if the certificate can log in.
    let has_password = has_password.filter(|_| is_enabled(Mechanism::External));
    let takes_passwords = is_enabled(Mechanism::Plain);
    let offers_external = sasl.offers_external(has_password);
    let mut mechanisms = Vec::new();
    if takes_passwords {
        mechanisms.push(Mechanism::Plain.name());
    }
    if has_password.is_some() || is_enabled(Mechanism::Anonymous) {
        mechanisms.push(Mechanism::Anonymous.name());
    }
    if offers_external {
        mechanisms.extend(CERTIFICATE_MECHANISMS);
    }
    // The list must not be empty. This login is then refused, with the reason.
    if mechanisms.is_empty() {
        mechanisms.push(Mechanism::External.name());
    }
    let by_certificate = certificate
        .filter(|_| is_enabled(Mechanism::External))
        .map(|name| Credentials::Certificate(name.to_owned()));
    send(
        wire,
        &SaslMechanisms {
            sasl_server_mechanisms: symbols(mechanisms),
        },
    );
    let init: SaslInit = receive(wire).await?;
    let password = |(user, password)| Credentials::Password(user, Secret(password));
    let name = init.mechanism.as_str();
    let credentials = match (sasl.enabled(name), init.initial_response) {
        (Some(Mechanism::Plain), Some(response)) => plain(&response).map(password),
        (Some(Mechanism::Plain), None) => {
            send(
                wire,
                &SaslChallenge {
                    challenge: Vec::new().into(),
                },
            );
            plain(&receive::<SaslResponse>(wire).await?.response).map(password)
        }
        _ if name == Mechanism::Anonymous.name() && has_password.is_some() => by_certificate,
        (Some(Mechanism::Anonymous), _) => Some(sasl.anonymous_credentials()),
        _ if CERTIFICATE_MECHANISMS.contains(&name) => by_certificate,
        _ => None,
    };
    let logged_in = match credentials {
        Some(credentials) => wire.during(authenticate(broker, &credentials)).await?,
        None => Err(BrokerError::LoginRefused(
            "the mechanism is not offered, or its response is malformed".into(),
        )),
    };
    let code = match &logged_in {
        Ok(_) => SaslCode::Ok,
        Err(BrokerError::LoginRefused(_)) => SaslCode::Auth,
        Err(_) => SaslCode::SysTemp,
    };
    send(
        wire,
        &SaslOutcome {
            code,
            additional_data: None,
        },
    );
    let broker = logged_in?;
    exchange_headers(wire, AMQP_HEADER).await?;
    Ok((broker, init.mechanism.0))
}

/// Sends `open` also before a refusal, because a close must follow one. It waits for the broker first, so that a client sees the refusal
/// as it connects.
pub(super) async fn open(
    wire: &mut Wire,
    broker: &Broker,
    mechanism: String,
    heartbeat_seconds: u16,
) -> Result<Opened> {
    let heartbeat = Duration::from_secs(heartbeat_seconds.into());
    let opened = accept(wire, broker, mechanism, heartbeat).await;
    // RabbitMQ only closes the socket then. After a close frame its Python client would connect again for ever, and report nothing.
    if let Err(Fault::Refused(refusal)) = &opened
        && refusal.condition == Some(UNAUTHORIZED_ACCESS)
    {
        tracing::warn!(client = %wire.address, reason = ?refusal.text, "refusing the vhost of an AMQP 1.0 connection");
        return Err(Fault::Broken("its vhost was refused"));
    }
    // RabbitMQ's clients refuse another product or a missing node, and choose their features by the version.
    let properties = [
        ("node", NODE_NAME),
        ("product", "RabbitMQ"),
        ("version", RABBITMQ_VERSION),
        ("platform", "Quorate"),
        ("quorate_version", env!("CARGO_PKG_VERSION")),
    ];
    let mut properties = Fields::from_iter(properties.map(|(name, value)| (name.into(), value.into())));
    properties.insert(sole::WEAK_DETECTION.0.into(), sole::WEAK_DETECTION.1);
    if opened.is_err() {
        properties.insert("amqp:connection-establishment-failed".into(), Value::Bool(true));
    }
    let open = Open {
        container_id: DEFAULT_CLUSTER_NAME.to_owned(),
        hostname: None,
        max_frame_size: MaxFrameSize(FRAME_MAX),
        channel_max: ChannelMax(CHANNEL_MAX),
        idle_time_out: (heartbeat_seconds > 0).then_some(heartbeat.as_millis() as u32 / 2),
        outgoing_locales: None,
        incoming_locales: None,
        offered_capabilities: Some(symbols(
            ["LINK_PAIR_V1_0", "ANONYMOUS-RELAY", "DELAYED_DELIVERY"]
                .into_iter()
                .chain(sole::capability(broker)),
        )),
        desired_capabilities: None,
        properties: Some(properties),
    };
    frame::send(wire, 0, &open);
    opened
}

pub(super) fn symbols<'a>(names: impl IntoIterator<Item = &'a str>) -> Array<Symbol> {
    names.into_iter().map(Symbol::from).collect()
}

async fn accept(wire: &mut Wire, broker: &Broker, mechanism: String, heartbeat: Duration) -> Result<Opened> {
    let (open, _): (Open, _) = frame::next(wire, Layer::Amqp).await?.decode(OPEN_VALUES_MAX)?;
    let idle_timeout = open.idle_time_out.filter(|millis| *millis > 0);
    let idle_timeout = idle_timeout.map(|millis| Duration::from_millis(millis.into()));
    if open.max_frame_size.0 < FRAME_MIN || idle_timeout.is_some_and(|timeout| timeout < IDLE_TIMEOUT_MIN) {
        let problem = format!(
            "max-frame-size is at least {FRAME_MIN}, and idle-time-out at least {IDLE_TIMEOUT_MIN:?}"
        );
        return Err(violation(INVALID_FIELD, problem));
    }
    let (frame_max, channel_max) = (
        open.max_frame_size.0.min(FRAME_MAX),
        open.channel_max.0.min(CHANNEL_MAX),
    );
    let sole_policy = sole::Policy::of(&open, broker);
    let properties = open.properties.unwrap_or_default().into_iter();
    let properties = Vec::from_iter(properties.map(|(name, value)| (Value::Symbol(name), value)));
    let named = properties
        .iter()
        .find(|(name, _)| text(name) == Some("connection_name"));
    let name = named
        .and_then(|(_, value)| text(value))
        .unwrap_or(&open.container_id);
    let client_properties = json_object(&to_table(properties.iter().map(|(name, value)| (name, value))));
    let handshake = Handshake {
        protocol: Some(PROTOCOL),
        auth_mechanism: mechanism,
        heartbeat,
        frame_max,
        channel_max,
        client_properties: serde_json::Value::from(client_properties).to_string(),
        container_id: open.container_id.clone(),
    };
    let vhost = open
        .hostname
        .as_deref()
        .and_then(|name| name.strip_prefix("vhost:"));
    let handle = connect(wire, broker, vhost.unwrap_or_default(), Some(name), handshake).await?;
    let sole_name = match sole_policy {
        Some(policy) => Some(wire.during(policy.enforce(&handle, &open.container_id)).await??),
        None => None,
    };
    wire.frame_max = FRAME_MAX as usize;
    start_heartbeats(wire, heartbeat, idle_timeout);
    Ok(Opened {
        handle,
        frame_max: frame_max as usize,
        channel_max,
        sole_name,
    })
}

/// As in 0-9-1, a client may be silent for two heartbeat intervals. A zero `heartbeat` lets it be silent for ever.
fn start_heartbeats(wire: &mut Wire, heartbeat: Duration, idle_timeout: Option<Duration>) {
    let own = (!heartbeat.is_zero()).then(|| heartbeat / 2);
    let ticks = own
        .into_iter()
        .chain(idle_timeout.map(|timeout| timeout / TICKS_PER_IDLE_TIMEOUT));
    if let Some(tick) = ticks.min() {
        let silent_ticks = (2 * heartbeat).as_millis().div_ceil(tick.as_millis()) as u32;
        wire.start_heartbeats(tick, own.map(|_| silent_ticks));
    }
}

/// Answers the client's header with the expected one, as the protocol asks also if they differ.
async fn exchange_headers(wire: &mut Wire, expected: &[u8; 8]) -> Result<()> {
    while wire.socket.input.len() < expected.len() {
        wire.step(true).await?;
    }
    wire.send_bytes(expected);
    if !wire.socket.input.starts_with(expected) {
        tracing::warn!(client = %wire.address, "an AMQP 1.0 client must log in with SASL, and then send the protocol header");
        return Err(Fault::Broken("the protocol header is wrong"));
    }
    wire.socket.input.advance(expected.len());
    Ok(())
}

fn send(wire: &mut Wire, body: &impl Serialize) {
    frame::put(&mut wire.socket.output, Layer::Sasl, 0, body, &[]);
}

async fn receive<T: serde::de::DeserializeOwned>(wire: &mut Wire) -> Result<T> {
    let frame = frame::next(wire, Layer::Sasl).await.inspect_err(|_| {
        // A refused frame stays in the input.
        if (&wire.socket.input[..])
            .try_get_u32()
            .is_ok_and(|size| size as usize > LOGIN_BYTES_MAX)
        {
            audit_oversized_login(wire.socket.control().origin());
        }
    })?;
    Ok(frame.decode(SASL_VALUES_MAX)?.0)
}
