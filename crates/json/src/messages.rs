//! Deliveries, and the results of publishes and settlements.
//!
//! The command line fills these types from the client's, and the HTTP API from the node's. Fields are in alphabetical
//! order, as in all other JSON.
#![allow(missing_docs)] // the fields are named as in the JSON

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_client::{DeadLetterInfo, Error, Settled};
use serde::Serialize;
use serde_json::{Value, json};

/// A leased message, with the token that settles it.
#[derive(Serialize)]
pub struct Delivery<'a> {
    pub attempt: u32,
    #[serde(flatten)]
    pub body: Body<'a>,
    pub dead_letter: Option<DeadLetter<'a>>,
    pub dedup_id: Option<&'a str>,
    pub exchange: Option<&'a str>,
    pub fence: u64,
    pub group: Option<&'a str>,
    pub headers: &'a BTreeMap<String, String>,
    pub last_error: Option<&'a str>,
    pub leased_until_ms: u64,
    pub message_id: &'a str,
    pub priority: u32,
    pub published_at_ms: u64,
    pub queue: &'a str,
    pub redelivered: bool,
    pub routing_key: Option<&'a str>,
    pub token: &'a str,
}

/// A body as text if it is UTF-8, and in base64 if not.
#[derive(Serialize)]
pub enum Body<'a> {
    #[serde(rename = "body")]
    Text(&'a str),
    #[serde(rename = "body_base64")]
    Base64(String),
}

/// Where a dead letter came from, and why.
#[derive(Serialize)]
pub struct DeadLetter<'a> {
    pub at_ms: u64,
    pub attempts: u32,
    pub first_error: Option<&'a str>,
    pub last_error: Option<&'a str>,
    pub origin_queue: &'a str,
    pub reason: &'a str,
}

/// The result of a publish, with the messages that were not taken as such.
#[derive(Serialize)]
pub struct Published<'a> {
    pub message_ids: &'a [String],
    pub unroutable: &'a [usize],
    pub duplicates: Vec<Duplicate>,
}

/// A message that was deduplicated, and the state of its original.
#[derive(Serialize)]
pub struct Duplicate {
    pub place: usize,
    pub state: &'static str,
}

impl<'a> From<&'a [u8]> for Body<'a> {
    fn from(body: &'a [u8]) -> Self {
        str::from_utf8(body).map_or_else(|_| Self::Base64(STANDARD.encode(body)), Self::Text)
    }
}

impl<'a> From<&'a DeadLetterInfo> for DeadLetter<'a> {
    fn from(info: &'a DeadLetterInfo) -> Self {
        Self {
            origin_queue: &info.origin_queue,
            reason: &info.reason,
            attempts: info.attempts,
            first_error: info.first_error.as_deref(),
            last_error: info.last_error.as_deref(),
            at_ms: info.at_ms,
        }
    }
}

/// The JSON of a [`Delivery`].
pub fn delivery(delivery: &quorate_client::Delivery) -> Value {
    let dead_letter = delivery.dead_letter_info();
    let delivery = Delivery {
        message_id: delivery.message_id(),
        queue: delivery.queue(),
        token: delivery.token(),
        fence: delivery.fence(),
        attempt: delivery.attempt(),
        redelivered: delivery.redelivered(),
        leased_until_ms: delivery.leased_until_ms(),
        published_at_ms: delivery.published_at_ms(),
        headers: delivery.headers(),
        exchange: delivery.exchange(),
        routing_key: delivery.routing_key(),
        priority: delivery.priority(),
        group: delivery.group(),
        dedup_id: delivery.dedup_id(),
        last_error: delivery.last_error(),

        dead_letter: dead_letter.as_ref().map(DeadLetter::from),
        body: delivery.body()[..].into(),
    };
    json!(delivery)
}

/// The JSON of a [`Published`].
pub fn published(published: &quorate_client::Published) -> Value {
    let duplicate = |duplicate: &quorate_client::Duplicate| Duplicate {
        place: duplicate.place,
        state: duplicate.state.as_str(),
    };
    let published = Published {
        message_ids: &published.message_ids,
        unroutable: &published.unroutable,
        duplicates: published.duplicates.iter().map(duplicate).collect(),
    };
    json!(published)
}

/// What came of settling one lease. `done` is the word for success, such as `acked`.
pub fn settlement(token: &str, done: &str, result: &Result<Settled, Error>) -> Value {
    match result {
        Ok(result) => settled(token, done, result.leased_until_ms),
        Err(error) => crate::with_error(json!({ "token": token }), error),
    }
}

/// A [`settlement`] that succeeded.
pub fn settled(token: &str, done: &str, leased_until_ms: Option<u64>) -> Value {
    json!({ "token": token, "result": done, "leased_until_ms": leased_until_ms })
}

/// A [`settlement`] that was refused.
pub fn refused(token: &str, reason: &str, message: &str) -> Value {
    json!({ "token": token, "result": "refused", "reason": reason, "message": format!("refused: {message} ({reason})") })
}
