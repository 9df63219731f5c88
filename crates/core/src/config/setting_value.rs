//! The values of settings outside the broker: written for rejections and exports, and read for policies and imports.

use std::collections::BTreeMap;

use crate::command::{DedupMode, DelayedRetry, DelayedReturns, Overflow};
use crate::ids::{ExchangeName, Millis, PlacementName, QueueName, SessionId, UserName, VhostName};
use crate::rate_limit::Rate;

/// A value that a policy gives a setting.
#[derive(Clone, Debug)]
pub struct Given<'a> {
    /// The vhost of a queue or an exchange that it names.
    pub vhost: &'a VhostName,
    /// A single value. Empty = none.
    pub text: String,
    /// The parts of a value that has several.
    pub fields: BTreeMap<String, Given<'a>>,
}

/// The value of a setting, in the form in which it can be [given](Given) again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Literal {
    /// An optional setting that is not set.
    None,
    /// A count or milliseconds.
    Number(u64),
    /// A switch.
    Flag(bool),
    /// A name, a rate or a choice.
    Text(String),
    /// The parts of a value that has several.
    Fields(BTreeMap<String, Literal>),
}

pub(crate) trait Value: Sized {
    /// What [`parse`](Self::parse) takes.
    const EXPECTED: &'static str;
    /// The state hash covers these texts under `OldRule::RejectionTextsHashed`.
    fn text(&self) -> String;
    fn parse(given: &Given<'_>) -> Option<Self>;
    /// The inverse of [`parse`](Self::parse).
    fn literal(&self) -> Literal;
}

/// A row is `types: what they take, to text, from a given value, to a literal`.
macro_rules! values {
    ($($($type:ty),+: $expected:literal, $text:expr, $parse:expr, $literal:expr;)*) => {$($(
        impl Value for $type {
            const EXPECTED: &'static str = $expected;

            fn text(&self) -> String {
                let text: fn(&Self) -> String = $text;
                text(self)
            }

            fn parse(given: &Given<'_>) -> Option<Self> {
                let parse: fn(&Given<'_>) -> Option<Self> = $parse;
                parse(given)
            }

            fn literal(&self) -> Literal {
                let literal: fn(&Self) -> Literal = $literal;
                literal(self)
            }
        }
    )+)*};
}

values! {
    u8, u32, u64: "a whole number within the setting's bounds", ToString::to_string, |given| given.text.parse().ok(), number;
    bool: "true or false", ToString::to_string, |given| given.text.parse().ok(), |flag| Literal::Flag(*flag);
    String: "a string", Clone::clone, |given| given.fields.is_empty().then(|| given.text.clone()), text;
    QueueName, ExchangeName: "a name", ToString::to_string, |given| Self::in_vhost(given.vhost, &given.text).ok(), text;
    UserName, PlacementName: "a name", ToString::to_string, |given| Self::new(&given.text).ok(), text;
    Millis: "a whole number of milliseconds", |span| span.0.to_string(), |given| u64::parse(given).map(Self), |span| number(&span.0);
    SessionId: "a number", |id| id.0.to_string(), |given| u64::parse(given).map(Self), |id| number(&id.0);
    Overflow: "reject or drop-head", |overflow| overflow.name().to_owned(),
        |given| [Self::Reject, Self::DropHead].into_iter().find(|overflow| overflow.name() == given.text), text;
    DedupMode: "drop or replace", |mode| mode.name().to_owned(), |given| Self::named(&given.text), text;
    DelayedRetry: "an object with type (failed, returned or all), min_ms and max_ms",
        |retry| format!("{} {} to {} ms", retry.of.name(), retry.min.0, retry.max.0),
        |given| {
            let [of, min, max] = ["type", "min_ms", "max_ms"].map(|name| given.fields.get(name));
            let (_, of) = DelayedReturns::NAMED.into_iter().find(|(name, _)| of.is_some_and(|of| of.text == *name))?;
            Some(Self { of, min: Millis::parse(min?)?, max: Millis::parse(max.or(min)?)? })
        },
        |retry| Literal::Fields(BTreeMap::from([
            ("type".to_owned(), Literal::Text(retry.of.name().to_owned())),
            ("min_ms".to_owned(), retry.min.literal()),
            ("max_ms".to_owned(), retry.max.literal()),
        ]));
}

fn number<T: Copy + Into<u64>>(value: &T) -> Literal {
    Literal::Number((*value).into())
}

fn text<T: Value>(value: &T) -> Literal {
    Literal::Text(value.text())
}

impl<T: Value> Value for Option<T> {
    const EXPECTED: &'static str = T::EXPECTED;

    fn text(&self) -> String {
        self.as_ref().map_or_else(|| "none".to_owned(), T::text)
    }

    fn parse(given: &Given<'_>) -> Option<Self> {
        if given.text.is_empty() && given.fields.is_empty() {
            return Some(None);
        }
        T::parse(given).map(Some)
    }

    fn literal(&self) -> Literal {
        self.as_ref().map_or(Literal::None, T::literal)
    }
}

impl Value for Option<Rate> {
    const EXPECTED: &'static str = Rate::EXPECTED;

    fn text(&self) -> String {
        self.map(|rate| rate.to_string()).text()
    }

    fn parse(given: &Given<'_>) -> Option<Self> {
        Rate::parse(&String::parse(given)?)
    }

    fn literal(&self) -> Literal {
        self.map(|rate| rate.to_string()).literal()
    }
}

impl<T: Value> Value for BTreeMap<String, T> {
    const EXPECTED: &'static str = "an object with a value for each name";

    fn parse(given: &Given<'_>) -> Option<Self> {
        let entries = given
            .fields
            .iter()
            .map(|(name, value)| Some((name.clone(), T::parse(value)?)));
        given.text.is_empty().then(|| entries.collect())?
    }

    fn text(&self) -> String {
        let entries: Vec<_> = self
            .iter()
            .map(|(name, value)| format!("{name}={}", value.text()))
            .collect();
        entries.join(" ")
    }

    fn literal(&self) -> Literal {
        Literal::Fields(
            self.iter()
                .map(|(name, value)| (name.clone(), value.literal()))
                .collect(),
        )
    }
}
