//! JSON text whose fields stay in the order in which they are given.

use std::fmt::{self, Display, Write as _};

/// The text of one value.
pub(super) struct Json(String);

/// The fields of an object, each with a comma in front.
#[derive(Default)]
pub(super) struct Object(String);

/// Builds an [`Object`] of the fields that are not null.
macro_rules! object {
    ($($name:ident: $value:expr),* $(,)?) => {
        $crate::common::audit::json::Object::default()$(.with(stringify!($name), $value.into()))*
    };
}
pub(super) use object;

const NULL: &str = "null";

/// A string. Random 64-bit ids are strings too, because some readers round numbers.
pub(super) fn text(value: impl Display) -> Json {
    Json(serde_json::Value::String(value.to_string()).to_string())
}

pub(super) fn list<T: Into<Json>>(items: impl IntoIterator<Item = T>) -> Json {
    let items = Vec::from_iter(items.into_iter().map(|item| item.into().0));
    Json(format!("[{}]", items.join(",")))
}

/// Null instead of zero, false, or an empty string or list.
pub(super) fn unless_empty(value: impl Into<Json>) -> Option<Json> {
    Some(value.into()).filter(|value| !matches!(&value.0[..], "0" | "false" | "\"\"" | "[]"))
}

impl Object {
    pub(super) fn with(mut self, name: &str, Json(value): Json) -> Self {
        if value != NULL {
            write!(self.0, ",\"{name}\":{value}").expect("writing to a String cannot fail");
        }
        self
    }

    /// Appends the fields of another.
    pub(super) fn and(self, other: Self) -> Self {
        Self(self.0 + &other.0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{}}}", self.0.trim_start_matches(','))
    }
}

impl From<&str> for Json {
    fn from(value: &str) -> Self {
        text(value)
    }
}

impl<T: Into<Self>> From<Option<T>> for Json {
    fn from(value: Option<T>) -> Self {
        value.map_or_else(|| Self(NULL.to_owned()), Into::into)
    }
}

macro_rules! displayed_as_json {
    ($($type:ty),*) => {$(
        impl From<$type> for Json {
            fn from(value: $type) -> Self {
                Self(value.to_string())
            }
        }
    )*};
}
displayed_as_json!(bool, u8, u16, u32, u64, usize, i64, Object);
