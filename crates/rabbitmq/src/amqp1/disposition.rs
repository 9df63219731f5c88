//! Reads the dispositions of consumers.
//!
//! An outcome is never refused for its details, because its message would then come back for ever. A detail that cannot be kept is
//! shortened or left out, and a note says so.

use bytes::Bytes;
use quorate_node::types::{
    ANNOTATIONS_BYTES_MAX, ANNOTATIONS_MAX, Annotations, DEFERRAL_TOKEN, Timestamp, keep_shortest,
};
use serde_amqp::Value;

use super::inbound::delivery_time;
use super::scan::Kind;
use super::value::{put, text, to_field};
use super::{DELIVERY_TIME, Item, Malformed};
use crate::table;

/// The most values of one annotation, and of an error's `info`.
const VALUES_MAX: usize = 2_048;
/// A longer text is cut, so that it leaves room for the other annotations.
const TEXT_BYTES_MAX: usize = ANNOTATIONS_BYTES_MAX * 3 / 4;
/// The most bytes of a deferral token.
pub const TOKEN_BYTES_MAX: usize = 256;
/// A note names so many annotations.
const NAMED_MAX: usize = 3;

/// The state of a range of deliveries.
#[derive(Debug)]
pub struct Disposition {
    /// Otherwise it is about the client's own publishes.
    pub is_of_receiver: bool,
    /// A delivery id.
    pub first: u32,
    /// A delivery id, which is a serial number.
    pub last: u32,
    /// The client expects no answer.
    pub is_settled: bool,
    /// None if the state is absent, or not terminal.
    pub outcome: Option<Outcome>,
    /// What comes with the outcome.
    pub details: Details,
}

/// What a consumer says of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named as in AMQP")]
pub enum Outcome {
    Accepted,
    Rejected,
    Released,
    Modified {
        has_failed: bool,
        is_undeliverable: bool,
    },
    Transactional,
}

/// The details of an outcome.
#[derive(Clone, Debug, Default)]
pub struct Details {
    /// The error of a rejection, and the notes on details that were not kept.
    pub reason: String,
    /// They are within the broker's limits.
    pub annotations: Annotations,
    /// The wall time of the next delivery.
    pub deliver_at: Option<Timestamp>,
}

impl Disposition {
    /// None if the performative is no disposition.
    pub fn parse(performative: Item<'_>) -> Result<Option<Self>, Malformed> {
        if !performative.has_descriptor(0x15, "amqp:disposition:list") {
            return Ok(None);
        }
        let incomplete = Malformed("a disposition needs a role and a first delivery id");
        let is_of_receiver = performative.field(0).and_then(Item::flag).ok_or(incomplete)?;
        let first = performative.field(1).and_then(Item::uint).ok_or(incomplete)?;
        let last = match performative.field(2).filter(|last| last.kind() != Kind::Null) {
            Some(last) => last.uint().ok_or(Malformed("a delivery id is a uint"))?,
            None => first,
        };
        let mut details = Details::default();
        let state = performative.field(4);
        Ok(Some(Self {
            is_of_receiver,
            first,
            last,
            is_settled: performative.field(3).and_then(Item::flag) == Some(true),
            outcome: state.and_then(|state| Outcome::parse(state, &mut details)),
            details,
        }))
    }
}

impl Outcome {
    fn parse(state: Item<'_>, details: &mut Details) -> Option<Self> {
        let is_set = |place| state.field(place).and_then(Item::flag) == Some(true);
        let is = |code, name| state.has_descriptor(code, name);
        if is(0x24, "amqp:accepted:list") {
            Some(Self::Accepted)
        } else if is(0x25, "amqp:rejected:list") {
            details.reason = state.field(0).map_or_default(describe);
            Some(Self::Rejected)
        } else if is(0x26, "amqp:released:list") {
            Some(Self::Released)
        } else if is(0x27, "amqp:modified:list") {
            state.field(2).inspect(|map| details.annotate(*map));
            Some(Self::Modified {
                has_failed: is_set(0),
                is_undeliverable: is_set(1),
            })
        } else {
            (is(0x33, "amqp:declared:list") || is(0x34, "amqp:transactional-state:list"))
                .then_some(Self::Transactional)
        }
    }
}

impl Details {
    /// Keeps the shortest annotations, up to these bytes. `why` completes the note on the others.
    pub fn shorten(&mut self, bytes_max: usize, why: &str) {
        let left_out = keep_shortest(&mut self.annotations, ANNOTATIONS_MAX, bytes_max);
        self.note(&left_out, &format!("left out {why}"));
    }

    fn annotate(&mut self, map: Item<'_>) {
        let items = Vec::from_iter(map.elements().into_iter().flatten().map_while(Result::ok));
        let (mut invalid, mut cut) = (Vec::new(), Vec::new());
        for [key, item] in items.as_chunks().0 {
            let name = String::from_utf8_lossy(key.text().unwrap_or(b"without a name")).into_owned();
            // No consumer could decode it otherwise.
            let value = decoded(*item).filter(|_| name.starts_with("x-") && name.len() <= u8::MAX.into());
            let mut encoded = Vec::new();
            match (name.as_str(), &value) {
                (DELIVERY_TIME, Some(at)) if let Ok(at) = delivery_time(at) => {
                    self.deliver_at = Some(at);
                    item.put(&mut encoded);
                }
                (DEFERRAL_TOKEN, Some(token))
                    if let Some(token) = text(token).filter(|it| it.len() <= TOKEN_BYTES_MAX) =>
                {
                    encoded = deferral_token(token).into();
                }
                (DELIVERY_TIME | DEFERRAL_TOKEN, _) | (_, None) => {
                    invalid.push(name);
                    continue;
                }
                (_, Some(Value::String(long))) if long.len() > TEXT_BYTES_MAX => {
                    put(
                        &mut encoded,
                        &long[..long.floor_char_boundary(TEXT_BYTES_MAX)].into(),
                    );
                    cut.push(name.clone());
                }
                (_, Some(_)) => item.put(&mut encoded),
            }
            self.annotations.insert(name, encoded.into());
        }
        self.note(&invalid, "left out for an invalid name or value");
        self.note(&cut, &format!("cut to {TEXT_BYTES_MAX} bytes"));
        self.shorten(ANNOTATIONS_BYTES_MAX, "at the limit for one message");
    }

    fn note(&mut self, names: &[String], what: &str) {
        if !names.is_empty() {
            let named = Vec::from_iter(names.iter().take(NAMED_MAX).map(|name| format!("{name:.64}")));
            let more = if names.len() > NAMED_MAX { " and more" } else { "" };
            let separator = if self.reason.is_empty() { "" } else { "; " };
            self.reason += &format!("{separator}annotations {what}: {}{more}", named.join(", "));
        }
    }
}

/// A deferral token as the annotations of a message have it. Clients may encode one text in several ways.
#[must_use]
pub fn deferral_token(token: &str) -> Bytes {
    let mut encoded = Vec::new();
    put(&mut encoded, &token.into());
    encoded.into()
}

/// The condition, the description and the `info` of an error.
fn describe(error: Item<'_>) -> String {
    let texts = [0, 1].map(|place| Some(String::from_utf8_lossy(error.field(place)?.text()?).into_owned()));
    let info = error.field(2).and_then(decoded);
    let info = info.filter(|info| matches!(info, Value::Map(entries) if !entries.is_empty()));
    let info = info.and_then(|info| Some(table::text(&to_field(&info)?)));
    Vec::from_iter(texts.into_iter().chain([info]).flatten()).join(": ")
}

fn decoded(item: Item<'_>) -> Option<Value> {
    item.scan(VALUES_MAX).and_then(|_| item.value()).ok()
}

#[cfg(test)]
mod tests {
    use serde_amqp::primitives::OrderedMap;

    use super::super::value::{put_elements, symbol};
    use super::*;

    fn described(code: u8, fields: &[Vec<u8>]) -> Vec<u8> {
        let mut output = vec![0x00, 0x53, code, 0xd0];
        put_elements(&mut output, |output| {
            output.extend(fields.concat());
            fields.len()
        });
        output
    }

    fn encoded(value: &Value) -> Vec<u8> {
        let mut output = Vec::new();
        put(&mut output, value);
        output
    }

    fn map<const N: usize>(entries: [(Value, Value); N]) -> Vec<u8> {
        encoded(&Value::Map(OrderedMap::from_iter(entries)))
    }

    fn parse(state: Vec<u8>) -> Disposition {
        let bytes = described(
            0x15,
            &[vec![0x41], vec![0x52, 5], vec![0x40], vec![0x56, 1], state],
        );
        Disposition::parse(Item::take(&mut &bytes[..]).unwrap())
            .unwrap()
            .unwrap()
    }

    #[test]
    fn a_rejection_keeps_details_with_any_keys() {
        let info = map([("field".into(), "customer".into())]);
        let error = described(
            0x1d,
            &[
                encoded(&symbol("app:invalid")),
                encoded(&"no customer".into()),
                info,
            ],
        );
        let rejection = parse(described(0x25, &[error]));
        assert_eq!(
            (rejection.first, rejection.last, rejection.is_settled),
            (5, 5, true)
        );
        assert_eq!(rejection.outcome, Some(Outcome::Rejected));
        assert_eq!(
            rejection.details.reason,
            "app:invalid: no customer: {field: customer}"
        );
    }

    #[test]
    fn an_annotation_that_cannot_be_kept_is_named_and_the_outcome_stands() {
        let annotations = map([
            (symbol("x-trace"), "é".repeat(20_000).into()),
            (symbol("x-dump"), Value::Binary(vec![0; 20_000].into())),
            (symbol("plain"), Value::Int(1)),
            (symbol(DELIVERY_TIME), "soon".into()),
            ("x-kind".into(), "transient".into()),
        ]);
        let Disposition { outcome, details, .. } =
            parse(described(0x27, &[vec![0x41], vec![0x41], annotations]));
        let (has_failed, is_undeliverable) = (true, true);
        assert_eq!(
            outcome,
            Some(Outcome::Modified {
                has_failed,
                is_undeliverable
            })
        );
        assert_eq!(Vec::from_iter(details.annotations.keys()), ["x-kind", "x-trace"]);
        assert_eq!(
            details.reason,
            "annotations left out for an invalid name or value: plain, x-opt-delivery-time; annotations cut to 12288 bytes: \
             x-trace; annotations left out at the limit for one message: x-dump"
        );
    }
}
