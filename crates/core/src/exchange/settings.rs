//! Validation of exchange settings and bindings.

use super::hash;
use crate::command::{Binding, Destination, ExchangeKind, ExchangeSettings, ExchangeSettingsPatch};
use crate::limits;
use crate::message::dedup::Span;
use crate::outcome::Rejection;
use crate::placement;
use crate::queue::{check_label, invalid};

impl ExchangeSettings {
    /// `name: is X, asked Y` for each difference between an exchange of `kind` with these settings and a declare. As in
    /// RabbitMQ, `hash_header` is not compared.
    #[must_use]
    pub fn conflicts(
        &self,
        kind: ExchangeKind,
        asked: ExchangeKind,
        patch: &ExchangeSettingsPatch,
    ) -> Vec<String> {
        let hash_header = self.hash_header.clone();
        let declared = self.declared();
        let mut differing = declared.differing(&Self {
            hash_header,
            ..declared.patched(patch)
        });
        differing.extend(placement::differing(
            (self.placement.as_ref(), self.placed_by),
            patch.placement.as_ref(),
        ));
        if asked != kind {
            differing.insert(0, format!("kind: is {}, asked {}", kind.name(), asked.name()));
        }
        differing
    }

    /// Every field is within its bounds.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        check_label("hash_header", self.hash_header.as_deref().unwrap_or_default())?;
        self.dedup().check()
    }

    /// How long dedup ids are known.
    pub(crate) fn dedup(&self) -> Span {
        Span {
            time: self.dedup_window,
            count_max: self.dedup_count_max,
        }
    }
}

impl ExchangeKind {
    /// Every one.
    pub const ALL: [Self; 7] = [
        Self::Direct,
        Self::Fanout,
        Self::Topic,
        Self::Headers,
        Self::ConsistentHash,
        Self::ModulusHash,
        Self::LocalRandom,
    ];
    /// As in the public API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::LocalRandom => "x-local-random",
        }
    }
}

impl Binding {
    /// Every field is within its bounds.
    pub fn check(&self) -> Result<(), Rejection> {
        check_routing_key("routing_key", &self.routing_key)?;
        let Some(wanted) = &self.headers else {
            return Ok(());
        };
        if wanted.headers.len() > limits::BINDING_HEADERS_MAX {
            let (max, count) = (limits::BINDING_HEADERS_MAX, wanted.headers.len());
            return Err(invalid("headers", format!("at most {max}, not {count}")));
        }
        let bytes =
            |(name, value): (&String, &Option<String>)| name.len() + value.as_ref().map_or(0, String::len);
        let bytes: usize = wanted.headers.iter().map(bytes).sum();
        check_header_bytes(bytes, limits::HEADER_BYTES_MAX)
    }

    /// The key and the destination suit an exchange of this kind.
    pub(super) fn check_for(&self, kind: ExchangeKind) -> Result<(), Rejection> {
        let key = &self.routing_key;
        match kind {
            ExchangeKind::ConsistentHash if hash::weight(self).is_none() => {
                let max = u32::MAX;
                let problem =
                    format!("a consistent-hash exchange takes a weight from 1 to {max}, not {key:?}");
                Err(invalid("routing_key", problem))
            }
            ExchangeKind::LocalRandom if !key.is_empty() => {
                let problem = format!("a local random exchange takes only the empty key, not {key:?}");
                Err(invalid("routing_key", problem))
            }
            ExchangeKind::LocalRandom if matches!(self.destination, Destination::Exchange(_)) => {
                Err(invalid(
                    "destination",
                    "a local random exchange routes only to queues".to_owned(),
                ))
            }
            _ => Ok(()),
        }
    }
}

/// A routing key is within its bound.
pub(crate) fn check_routing_key(field: &str, key: &str) -> Result<(), Rejection> {
    if key.len() > limits::ROUTING_KEY_BYTES_MAX {
        let (max, bytes) = (limits::ROUTING_KEY_BYTES_MAX, key.len());
        return Err(invalid(field, format!("at most {max} bytes, not {bytes}")));
    }
    Ok(())
}

/// Headers, names and values together, are within their bound.
pub(crate) fn check_header_bytes(bytes: usize, max: usize) -> Result<(), Rejection> {
    if bytes > max {
        return Err(invalid("headers", format!("at most {max} bytes, not {bytes}")));
    }
    Ok(())
}
