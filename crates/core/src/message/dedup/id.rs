//! A dedup id as commands and records have it: the publisher's id, and *marks* that the proposing node has appended.
//!
//! The shape of a publish is frozen, so the marks are text behind [`ATTEMPT_SEPARATOR`], which partitioning ignores. They stay
//! with a message wherever its id goes. Views and events show the id without them.

use std::fmt;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::age::FirstPublish;
use crate::effect::Leased;
use crate::ids::{MessageId, Timestamp};
use crate::legacy::{OldRule, Rules};
use crate::machine::hash::encode_into;
use crate::placement::ATTEMPT_SEPARATOR;

/// A delivery of a message with a dedup id has this header. A consumer that publishes the message again passes it back.
pub const DEDUP_ORIGIN_HEADER: &str = "x-dedup-origin";

/// The marks begin with one of these: for an id that counts in every queue, and for one of the deduplication plugin.
pub(crate) const OWN_MARK: &str = "id";
pub(crate) const PLUGIN_MARK: &str = "plugin";

/// What a node knows about a published message beyond its dedup id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DedupMarks {
    /// The id is a key of RabbitMQ's deduplication plugin, and acts only in a queue that has a `dedup_header`.
    pub is_of_plugin: bool,
    /// A digest of the request's idempotency key, which tells a repeated request from a newer message with the same key.
    pub request: Option<u64>,
    /// A digest of the body, if only a message with the same id and the same body is a duplicate.
    pub body: Option<u64>,
    /// Set if the message is older than its publish.
    pub origin: Option<Origin>,
}

/// The delivery that a message was published from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub(super) first_publish: FirstPublish,
    /// A digest of the delivered copy. A redelivery has the same one. Zero = the origin gives only an age.
    copy: u64,
}

/// A parsed dedup id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DedupId<'a> {
    /// With the marks.
    pub(crate) text: &'a str,
    /// The publisher's id.
    pub(crate) key: &'a str,
    pub(crate) marks: DedupMarks,
}

impl DedupMarks {
    /// Sets [`request`](Self::request) from an idempotency key.
    #[must_use]
    pub fn with_request(self, idempotency_key: Option<&str>) -> Self {
        let request = idempotency_key.map(|key| xxh3_64(key.as_bytes()));
        Self { request, ..self }
    }

    /// Sets [`body`](Self::body). Two bodies differ if their `variant` does.
    #[must_use]
    pub fn with_body(self, body: Option<&[u8]>, variant: u64) -> Self {
        let body = body.map(|body| xxh3_64_with_seed(body, variant));
        Self { body, ..self }
    }

    /// Whether a consumer has published the message again.
    #[must_use]
    pub fn is_retry(self) -> bool {
        self.origin.is_some_and(|origin| origin.copy != 0)
    }

    /// Appends the marks to a dedup id, if there are any.
    pub fn append_to(self, dedup_id: &mut String) {
        if self == Self::default() {
            return;
        }
        dedup_id.push_str(ATTEMPT_SEPARATOR);
        dedup_id.push_str(if self.is_of_plugin { PLUGIN_MARK } else { OWN_MARK });
        dedup_id.extend(self.request.map(|request| format!(",request={request:x}")));
        dedup_id.extend(self.body.map(|body| format!(",body={body:x}")));
        dedup_id.extend(self.origin.map(|origin| format!(",origin={origin}")));
    }

    fn parse(text: &str) -> Option<Self> {
        let is_of_plugin = text.starts_with(PLUGIN_MARK);
        let value = |name: &str| text.split(',').find_map(|mark| mark.strip_prefix(name));
        (is_of_plugin || text.starts_with(OWN_MARK)).then(|| Self {
            is_of_plugin,
            request: value("request=").and_then(hexadecimal),
            body: value("body=").and_then(hexadecimal),
            origin: value("origin=").and_then(Origin::parse),
        })
    }
}

impl Origin {
    /// That of a retry that has come without one. Its own retries inherit it.
    pub const OF_UNKNOWN_AGE: Self = Self {
        first_publish: FirstPublish {
            at: Timestamp(0),
            message: MessageId { index: 0, number: 0 },
        },
        copy: 1,
    };

    /// Whether its first publish is known.
    #[must_use]
    pub fn has_age(self) -> bool {
        self.first_publish != Self::OF_UNKNOWN_AGE.first_publish
    }

    /// The origin of a delivery. `inherited` is the one that its message was published with.
    #[must_use]
    pub fn of(leased: &Leased, inherited: Option<Self>) -> Self {
        let own = FirstPublish {
            at: leased.published_at,
            message: leased.message.unmarked(),
        };
        let died_at = leased.dead_letter.as_ref().map(|letter| letter.at);
        let mut copy = Vec::new();
        encode_into(&(own.message, &leased.queue, died_at), &mut copy);
        Self {
            first_publish: inherited.map_or(own, |origin| own.or_earlier(origin.first_publish)),
            copy: xxh3_64(&copy),
        }
    }

    /// The origin of a message that the broker publishes late, or again. `at` is cluster time.
    #[must_use]
    pub fn of_age(at: Timestamp, message: MessageId) -> Self {
        let message = message.unmarked();
        Self {
            first_publish: FirstPublish { at, message },
            copy: 0,
        }
    }

    /// The value of [`DEDUP_ORIGIN_HEADER`] for a message with this dedup id.
    #[must_use]
    pub fn to_header(self, dedup_id: &str) -> String {
        format!("{self}-{:x}", xxh3_64(dedup_id.as_bytes()))
    }

    /// Reads that header. None if it was made for another dedup id, as when a consumer copies its headers to a new message.
    #[must_use]
    pub fn from_header(value: &str, dedup_id: &str) -> Option<Self> {
        let (origin, digest) = value.rsplit_once('-')?;
        Self::parse(origin).filter(|_| hexadecimal(digest) == Some(xxh3_64(dedup_id.as_bytes())))
    }

    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('-').map(hexadecimal);
        let at = Timestamp(numbers.next()??);
        let message = MessageId {
            index: numbers.next()??,
            number: numbers.next()??.try_into().ok()?,
        };
        Some(Self {
            first_publish: FirstPublish { at, message },
            copy: numbers.next()??,
        })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FirstPublish {
            at,
            message: MessageId { index, number },
        } = self.first_publish;
        write!(f, "{:x}-{index:x}-{number:x}-{:x}", at.0, self.copy)
    }
}

impl<'a> DedupId<'a> {
    /// Text that does not end in marks is a key as a whole.
    pub(crate) fn parse(text: &'a str) -> Self {
        let parts = text.contains('#').then(|| text.split_once(ATTEMPT_SEPARATOR));
        let marked = (parts.flatten()).and_then(|(key, marks)| Some((key, DedupMarks::parse(marks)?)));
        let (key, marks) = marked.unwrap_or((text, DedupMarks::default()));
        Self { text, key, marks }
    }

    /// As apply reads it.
    pub(crate) fn under(rules: Rules, text: &'a str) -> Self {
        match rules.has(OldRule::DedupIdsWithoutMarks) {
            true => Self {
                text,
                key: text,
                marks: DedupMarks::default(),
            },
            false => Self::parse(text),
        }
    }

    /// The text by which a window recognises a repeat of the message. `is_key` says that different messages share the id.
    pub(crate) fn identity(self, is_key: bool) -> Option<&'a str> {
        match self.marks {
            DedupMarks {
                is_of_plugin: true, ..
            } => None,
            marks if marks.is_retry() => Some(self.text),
            DedupMarks { request, .. } if is_key => request.map(|_| self.text),
            DedupMarks { body: Some(_), .. } => Some(self.text),
            DedupMarks { .. } => Some(self.key),
        }
    }

    /// The key under which the message replaces others, and is replaced.
    pub(crate) fn replacement_key(self) -> Option<&'a str> {
        (!self.marks.is_of_plugin).then_some(self.key)
    }
}

/// The publisher's id in a dedup id of a command.
#[must_use]
pub fn dedup_id_without_marks(dedup_id: &str) -> &str {
    DedupId::parse(dedup_id).key
}

fn hexadecimal(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::DEDUP_MARKS_BYTES_MAX;

    const LARGEST: Origin = Origin {
        first_publish: FirstPublish {
            at: Timestamp::NEVER,
            message: MessageId::MAX,
        },
        copy: u64::MAX,
    };

    #[test]
    fn marks_come_back_and_fit_their_limit() {
        let marks = DedupMarks {
            is_of_plugin: true,
            request: Some(u64::MAX),
            body: Some(u64::MAX),
            origin: Some(LARGEST),
        };
        let mut text = "order#7".to_owned();
        marks.append_to(&mut text);
        let id = DedupId::parse(&text);
        assert_eq!((id.key, id.marks), ("order#7", marks));
        assert!(text.len() - id.key.len() <= DEDUP_MARKS_BYTES_MAX);
    }

    #[test]
    fn marks_have_these_exact_bytes() {
        let mut text = "a".to_owned();
        let marks = DedupMarks {
            is_of_plugin: false,
            request: Some(10),
            body: Some(11),
            origin: Origin::parse("3e8-11-2-ff"),
        };
        marks.append_to(&mut text);
        assert_eq!(text, "a#quorate-attempt:id,request=a,body=b,origin=3e8-11-2-ff");
    }

    #[test]
    fn the_retry_of_an_earlier_release_is_a_key_as_a_whole() {
        let text = "order-1#quorate-attempt:task=5b0e,retries=1";
        assert_eq!(dedup_id_without_marks(text), text);
    }

    #[test]
    fn a_header_holds_only_for_its_own_dedup_id() {
        let header = LARGEST.to_header("order-1");
        assert_eq!(Origin::from_header(&header, "order-1"), Some(LARGEST));
        assert_eq!(Origin::from_header(&header, "order-2"), None);
        for other in ["", "-", "1-2", "x-y-z"] {
            assert_eq!(Origin::from_header(other, "order-1"), None);
        }
    }
}
