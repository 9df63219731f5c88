//! Copies the W3C trace context of a request into the messages that it publishes, so that consumers continue its trace.

use std::collections::BTreeMap;

use axum::http::HeaderMap;
use serde_json::{Map, Value};

const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";
/// Most bytes of either header, each of which is copied into every message of a batch. The standard asks for 512.
const BYTES_MAX: usize = 512;

/// Empty if the request has no valid `traceparent`.
pub(crate) struct TraceContext(Vec<(&'static str, String)>);

impl TraceContext {
    pub(crate) fn of(request: &HeaderMap) -> Self {
        let values = |name| {
            request
                .get_all(name)
                .iter()
                .map(|value| value.to_str().unwrap_or_default())
        };
        let [parent] = Vec::from_iter(values(PARENT))[..] else {
            return Self(Vec::new());
        };
        if !is_valid(parent) {
            return Self(Vec::new());
        }
        let mut state = String::new();
        let entries = values(STATE).flat_map(|value| value.split(',')).map(str::trim);
        for entry in entries.filter(|entry| !entry.is_empty()) {
            let separator = if state.is_empty() { "" } else { "," };
            if state.len() + separator.len() + entry.len() > BYTES_MAX {
                break;
            }
            state.extend([separator, entry]);
        }
        let headers = [(PARENT, parent.to_owned()), (STATE, state)];
        Self(
            headers
                .into_iter()
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        )
    }

    /// Adds it to the text headers of a message, which may also have `typed` ones.
    pub(crate) fn add_to(&self, headers: &mut BTreeMap<String, String>, typed: Option<&Map<String, Value>>) {
        let own = headers.keys().chain(typed.into_iter().flat_map(Map::keys));
        let missing = self.missing(&Vec::from_iter(own));
        headers.extend(missing);
    }

    /// Adds it to the AMQP properties of a message.
    pub(crate) fn add_to_properties(&self, properties: &mut Map<String, Value>) {
        if self.0.is_empty() {
            return;
        }
        let headers = properties.entry("headers").or_insert(Value::Null);
        if headers.is_null() {
            *headers = Map::new().into();
        }
        if let Value::Object(headers) = headers {
            let missing = self.missing(&Vec::from_iter(headers.keys()));
            headers.extend(missing.into_iter().map(|(name, value)| (name, value.into())));
        }
    }

    /// A message with its own `traceparent` belongs to another trace, so it does not get the `tracestate` either.
    fn missing(&self, own: &[&String]) -> Vec<(String, String)> {
        let has = |name: &str| own.iter().any(|own| own.eq_ignore_ascii_case(name));
        let missing = self.0.iter().filter(|(name, _)| !has(PARENT) && !has(name));
        missing
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect()
    }
}

/// `version-trace-parent-flags` in lowercase hexadecimal. Versions after 00 may have further fields.
fn is_valid(parent: &str) -> bool {
    let fields = Vec::from_iter(parent.splitn(5, '-'));
    let [version, trace, span, flags, ref rest @ ..] = fields[..] else {
        return false;
    };
    let is_hex =
        |text: &str, len| text.len() == len && text.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let is_id = |text: &str, len| is_hex(text, len) && text.bytes().any(|it| it != b'0');
    let is_known = is_hex(version, 2) && version != "ff" && (version != "00" || rest.is_empty());
    is_known && is_id(trace, 32) && is_id(span, 16) && is_hex(flags, 2) && parent.len() <= BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn copied(request: &[(&'static str, &str)]) -> Vec<String> {
        let mut headers = HeaderMap::new();
        for (name, value) in request {
            headers.append(*name, value.parse().unwrap());
        }
        let values = TraceContext::of(&headers).0.into_iter().map(|(_, value)| value);
        values.collect()
    }

    #[test]
    fn an_invalid_or_repeated_parent_is_ignored_with_its_state() {
        for parent in [
            String::new(),
            VALID.to_uppercase(),
            format!("{VALID}-more"),
            VALID.replacen("00", "ff", 1),
            VALID.replace("b7ad6b7169203331", "0000000000000000"),
        ] {
            assert_eq!(copied(&[(PARENT, &parent), (STATE, "a=1")]), [""; 0], "{parent}");
        }
        assert_eq!(copied(&[(PARENT, VALID), (PARENT, VALID)]), [""; 0]);
        let later = format!("{}-more", VALID.replacen("00", "01", 1));
        assert_eq!(copied(&[(PARENT, &later)]), [later.as_str()]);
    }

    #[test]
    fn states_are_joined_and_cut_after_a_whole_entry() {
        let long = format!("c={}", "x".repeat(BYTES_MAX));
        let request = [(PARENT, VALID), (STATE, "a=1, "), (STATE, "b=2"), (STATE, &long)];
        assert_eq!(copied(&request), [VALID, "a=1,b=2"]);
    }
}
