//! Fields of a request that people write in several ways. Their schemas name the plain one, so that generated clients keep their types.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_values::Rate;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// A caller that gave up during a longer pause would not learn what its request has done.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The text of a string, or any other value exactly as it is written.
struct Text(String);

/// A [`Text`] that is no object, list or null.
struct Scalar(String);

/// Any JSON value.
pub(super) fn body<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::deserialize(from)?.map(|Text(text)| text))
}

/// A string, a number or a boolean.
pub(super) fn label<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Option::deserialize(from)?.map(|Scalar(text)| text))
}

/// An object of [labels](label).
pub(super) fn headers<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, String>, D::Error> {
    let headers = BTreeMap::<String, Scalar>::deserialize(from)?.into_iter();
    Ok(headers.map(|(name, Scalar(text))| (name, text)).collect())
}

/// A list of [labels](label).
pub(super) fn labels<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Vec::deserialize(from)?
        .into_iter()
        .map(|Scalar(text)| text)
        .collect())
}

/// Messages per second, or a text such as `10/min`.
pub(super) fn rate<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Rate>, D::Error> {
    label(from)?.map(|text| parse_rate(&text)).transpose()
}

/// A [`rate`] for a redrive, where 0 stands for 1.
pub(super) fn redrive_rate<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Rate>, D::Error> {
    label(from)?
        .map(|text| parse_rate(if text == "0" { "1" } else { &text }))
        .transpose()
}

fn parse_rate<E: Error>(text: &str) -> Result<Rate, E> {
    let rate: Rate = text.parse().map_err(E::custom)?;
    if rate.time_for(1) > PAUSE_MAX {
        return Err(E::custom(format_args!(
            "a request waits at most {PAUSE_MAX:?} between messages; use the command line for a lower rate"
        )));
    }
    Ok(rate)
}

impl Text {
    fn of<E: Error>(value: &RawValue) -> Result<Self, E> {
        match value.get() {
            string if string.starts_with('"') => serde_json::from_str(string).map(Self).map_err(E::custom),
            other => Ok(Self(other.to_owned())),
        }
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::of(<&RawValue>::deserialize(from)?)
    }
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let value = <&RawValue>::deserialize(from)?;
        if value.get().starts_with(['{', '[', 'n']) {
            return Err(Error::custom("expected a string, a number or a boolean"));
        }
        Text::of(value).map(|Text(text)| Self(text))
    }
}
