//! JSON objects whose fields stay in the order in which they are given. `serde_json::Map` would sort them.

use std::fmt::Display;

use serde::{Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

#[derive(Default)]
pub(super) struct Object(Vec<(&'static str, Box<RawValue>)>);

/// Builds an [`Object`] of the fields that are not null.
macro_rules! object {
    ($($name:ident: $value:expr),* $(,)?) => {
        $crate::common::audit::json::Object::default()$(.with(stringify!($name), $value))*
    };
}
pub(super) use object;

/// A string. Random 64-bit ids are strings too, because some readers round numbers.
pub(super) fn text(value: impl Display) -> String {
    value.to_string()
}

pub(super) fn list<T>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    Vec::from_iter(items)
}

/// Null instead of zero, false, or an empty string or list.
pub(super) fn unless_empty(value: impl Serialize) -> Option<Box<RawValue>> {
    Some(encode(value)).filter(|value| !matches!(value.get(), "0" | "false" | "\"\"" | "[]"))
}

pub(super) fn encode(value: impl Serialize) -> Box<RawValue> {
    to_raw_value(&value).expect("the keys of a record are strings")
}

impl Object {
    pub(super) fn with(mut self, name: &'static str, value: impl Serialize) -> Self {
        let value = encode(value);
        if value.get() != "null" {
            self.0.push((name, value));
        }
        self
    }

    /// Appends the fields of another.
    pub(super) fn and(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}
