//! The headers of a content as text.
//!
//! An AMQP message has its headers in its properties, and most are only ever delivered over AMQP. So the text of its headers is not stored,
//! and is derived when something reads it. The exception is the *extensions*, whose names begin with `x-`. The broker looks some of those up
//! for every delivery.
//!
//! Headers whose text is longer than the properties, such as many numbers, are stored in full. So the stored size of a message bounds the
//! size of its delivery, on which the limit of a lease's response depends.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;

use bytes::Bytes;
use prost::encoding::{btree_map, string};
use quorate_amqp_properties::{FieldTable, PropertyList, text_headers};
use serde::{Deserialize, Serialize, Serializer};

type Map = BTreeMap<String, String>;

/// A map of names and values. Those of a stored AMQP message are derived from its properties when they are first read.
#[derive(Clone, Deserialize)]
#[serde(from = "Map")]
pub struct Headers(Form);

#[derive(Clone)]
enum Form {
    /// `properties` is empty unless these may be derived from it.
    Known { all: Map, properties: Bytes },
    Derived {
        extensions: Map,
        properties: Bytes,
        all: OnceLock<Map>,
    },
}

impl Headers {
    /// Those of an AMQP message. `table` must be the headers in `properties`.
    #[must_use]
    pub fn of_properties(properties: &Bytes, table: &FieldTable) -> Self {
        let all = text_headers(table);
        let properties = if all.is_empty() || encoded_bytes(&all) > properties.len() {
            Bytes::new()
        } else {
            properties.clone()
        };
        Self(Form::Known { all, properties })
    }

    /// The value of one header. An extension needs no text of the others.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&String> {
        match &self.0 {
            Form::Derived { extensions, .. } if is_extension(name) => extensions.get(name),
            _ => (**self).get(name),
        }
    }

    /// Whether [`get`](Self::get) finds it.
    #[must_use]
    pub fn contains_key(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Those of a stored content that [derives](Self::are_derivable_from) them.
    pub(super) fn derived(extensions: Map, properties: Bytes) -> Self {
        let all = OnceLock::new();
        Self(Form::Derived {
            extensions,
            properties,
            all,
        })
    }

    /// Whether they are the headers of these stored properties, which sections of AMQP 1.0 may follow.
    pub(super) fn are_derivable_from(&self, stored: &[u8]) -> bool {
        let (Form::Known { properties, .. } | Form::Derived { properties, .. }) = &self.0;
        !properties.is_empty() && stored.starts_with(properties)
    }

    pub(super) fn into_extensions(self) -> Map {
        match self.0 {
            Form::Known { all, .. } => all.into_iter().filter(|(name, _)| is_extension(name)).collect(),
            Form::Derived { extensions, .. } => extensions,
        }
    }
}

fn is_extension(name: &str) -> bool {
    name.starts_with("x-")
}

/// As a map field of protobuf.
fn encoded_bytes(headers: &Map) -> usize {
    btree_map::encoded_len(string::encoded_len, string::encoded_len, 1, headers)
}

fn derive(properties: &[u8], extensions: &Map) -> Map {
    let table = PropertyList::parse_stored(properties).and_then(|(list, _)| list.headers());
    // Discarded: a gateway has parsed the same bytes, and storage verifies them.
    table.map_or_else(|_| extensions.clone(), |table| text_headers(&table))
}

impl Deref for Headers {
    type Target = Map;

    fn deref(&self) -> &Map {
        match &self.0 {
            Form::Known { all, .. } => all,
            Form::Derived {
                extensions,
                properties,
                all,
            } => all.get_or_init(|| derive(properties, extensions)),
        }
    }
}

/// Headers that may have been changed are stored in full.
impl DerefMut for Headers {
    fn deref_mut(&mut self) -> &mut Map {
        *self = Map::from(std::mem::take(self)).into();
        let (Form::Known { all, .. } | Form::Derived { extensions: all, .. }) = &mut self.0;
        all
    }
}

impl From<Map> for Headers {
    fn from(all: Map) -> Self {
        let properties = Bytes::new();
        Self(Form::Known { all, properties })
    }
}

impl From<Headers> for Map {
    fn from(headers: Headers) -> Self {
        match headers.0 {
            Form::Known { all, .. } => all,
            Form::Derived {
                extensions,
                properties,
                all,
            } => all
                .into_inner()
                .unwrap_or_else(|| derive(&properties, &extensions)),
        }
    }
}

impl FromIterator<(String, String)> for Headers {
    fn from_iter<T: IntoIterator<Item = (String, String)>>(headers: T) -> Self {
        Map::from_iter(headers).into()
    }
}

impl Default for Headers {
    fn default() -> Self {
        Map::new().into()
    }
}

impl PartialEq for Headers {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Headers {}

impl fmt::Debug for Headers {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(out)
    }
}

impl Serialize for Headers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use quorate_amqp_properties::table::{string, table};

    use super::*;
    use crate::common::content::Content;

    fn of_amqp() -> Content {
        let headers = table([("task", string("send-mail")), ("x-tenant", string("shop"))]);
        let mut list = PropertyList::default();
        list.change_headers(&[], &headers).unwrap();
        Content {
            headers: Headers::of_properties(&list.encode(), &headers),
            amqp_properties: list.encode(),
            ..Content::default()
        }
    }

    /// Also returns how often the value of `task` is stored.
    fn stored(content: Content, may_derive: bool) -> (Content, usize) {
        let bytes = content.encode_in(&mut BytesMut::new(), may_derive).unwrap();
        let count = bytes.windows(9).filter(|window| window == b"send-mail").count();
        (Content::decode(&bytes).unwrap(), count)
    }

    #[test]
    fn a_header_is_stored_once_and_read_as_it_was_published() {
        assert_eq!(stored(of_amqp(), false), (of_amqp(), 2));
        let (read, count) = stored(of_amqp(), true);
        assert_eq!(
            (read.headers.get("x-tenant").unwrap().as_str(), count),
            ("shop", 1)
        );
        assert!(matches!(&read.headers.0, Form::Derived { all, .. } if all.get().is_none()));
        assert_eq!(read.headers.get("task").unwrap(), "send-mail");
        assert_eq!(stored(read, true), (of_amqp(), 1));
    }

    #[test]
    fn headers_that_are_longer_as_text_are_stored_in_full() {
        let headers = table(["sent", "due"].map(|name| (name, i64::MAX.into())));
        let mut list = PropertyList::default();
        list.change_headers(&[], &headers).unwrap();
        let properties = list.encode();
        assert!(!Headers::of_properties(&properties, &headers).are_derivable_from(&properties));
    }

    #[test]
    fn headers_that_differ_from_the_properties_are_stored_in_full() {
        let changes: [fn(&mut Content); 3] = [
            |content| drop(content.headers.insert("added".to_owned(), String::new())),
            |content| drop(content.headers.remove("x-tenant")),
            |content| content.amqp_properties = PropertyList::default().encode(),
        ];
        for change in changes {
            for mut content in [of_amqp(), stored(of_amqp(), true).0] {
                change(&mut content);
                assert_eq!(stored(content.clone(), true).0, content);
            }
        }
    }
}
