//! SASL PLAIN, `open` and `begin`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Buf as _;
use fe2o3_amqp_types::definitions::{Fields, Handle};
use fe2o3_amqp_types::performatives::{Begin, ChannelMax, MaxFrameSize, Open, Performative};
use fe2o3_amqp_types::sasl::{SaslCode, SaslInit, SaslMechanisms, SaslOutcome};
use serde::de::DeserializeOwned;

use super::Refusal;
use super::frame::{self, NotAmqp};
use crate::socket::Socket;
use crate::{PRODUCT, Url};

/// The client's session windows, in transfers. Each flow renews them, and link credit limits the deliveries.
pub(super) const WINDOW: u32 = 1 << 30;

const SASL_HEADER: &[u8] = b"AMQP\x03\x01\x00\x00";
const AMQP_HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";
/// The least max-frame-size that the protocol allows.
const FRAME_BYTES_MIN: u32 = 512;

pub(super) async fn log_in(socket: &mut Socket, url: &Url) -> Result<()> {
    exchange_headers(socket, SASL_HEADER).await?;
    receive::<SaslMechanisms>(socket).await?;
    let login = &url.0.authority.userinfo;
    let response = format!("\0{}\0{}", login.username, login.password);
    let init = SaslInit {
        mechanism: "PLAIN".into(),
        initial_response: Some(response.into_bytes().into()),
        hostname: None,
    };
    frame::put(&mut socket.output, frame::SASL, &init, &[]);
    let SaslOutcome { code, .. } = receive(socket).await?;
    ensure!(
        code == SaslCode::Ok,
        "the broker refuses the login with the code {code:?}"
    );
    exchange_headers(socket, AMQP_HEADER).await
}

/// Opens the connection and its session, and returns the broker's answers.
pub(super) async fn open(socket: &mut Socket, url: &Url) -> Result<(Open, Begin)> {
    let open = Open {
        container_id: PRODUCT.to_owned(),
        hostname: Some(format!("vhost:{}", url.0.vhost)),
        max_frame_size: MaxFrameSize(frame::BYTES_MAX as u32),
        channel_max: ChannelMax::default(),
        idle_time_out: None,
        outgoing_locales: None,
        incoming_locales: None,
        offered_capabilities: None,
        desired_capabilities: None,
        properties: Some(Fields::from_iter([("product".into(), PRODUCT.into())])),
    };
    let Performative::Open(open) = call(socket, Performative::Open(open)).await? else {
        bail!(NotAmqp);
    };
    ensure!(open.max_frame_size.0 >= FRAME_BYTES_MIN, NotAmqp);
    let silence_max = Duration::from_millis(open.idle_time_out.unwrap_or(0).into());
    socket.start_heartbeats(silence_max, frame::HEARTBEAT);
    let begin = Begin {
        remote_channel: None,
        next_outgoing_id: 0,
        incoming_window: WINDOW,
        outgoing_window: WINDOW,
        handle_max: Handle::default(),
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    };
    let Performative::Begin(begin) = call(socket, Performative::Begin(begin)).await? else {
        bail!(NotAmqp);
    };
    Ok((open, begin))
}

async fn exchange_headers(socket: &mut Socket, header: &[u8]) -> Result<()> {
    socket.output.extend_from_slice(header);
    while socket.input.len() < header.len() {
        let read = socket.exchange().await;
        read.context("no AMQP greeting came: check the port, and that the broker runs")?;
    }
    ensure!(socket.input.starts_with(header), NotAmqp);
    socket.input.advance(header.len());
    Ok(())
}

async fn call(socket: &mut Socket, performative: Performative) -> Result<Performative> {
    frame::put(&mut socket.output, frame::AMQP, &performative, &[]);
    match receive(socket).await? {
        Performative::Close(close) => bail!(Refusal::of(close.error)),
        answer => Ok(answer),
    }
}

async fn receive<T: DeserializeOwned>(socket: &mut Socket) -> Result<T> {
    loop {
        match frame::take(&mut socket.input)? {
            Some((performative, _)) => return Ok(performative),
            None => socket.exchange().await?,
        }
    }
}
