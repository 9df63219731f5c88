//! What a node adds to a dedup id, for all protocols: the origin of a delivery, and the [marks](DedupMarks) of a publish.
//!
//! Frameworks retry a message by publishing it with all its headers. So a delivery carries [`DEDUP_ORIGIN_HEADER`], and a publish
//! that brings it back is a new attempt with the age of the first.

use quorate_core::command::{DEDUP_ORIGIN_HEADER, DedupMarks, Origin};
use quorate_core::effect::Leased;
use quorate_core::limits::LABEL_BYTES_MAX;
use quorate_core::placement::ATTEMPT_SEPARATOR;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Content;

/// The header that has the dedup id of an AMQP message.
pub const DEDUP_ID_HEADER: &str = "x-dedup-id";
/// The header that has a message's key for RabbitMQ's deduplication plugin.
pub const DEDUPLICATION_HEADER: &str = "x-deduplication-header";

/// The headers that tell a retry without an origin: Celery's, Spring's, MassTransit's, and those of a dead letter.
const RETRY_HEADERS: [&str; 6] = [
    "retries",
    "retry_count",
    "retry-count",
    "x-exception-stacktrace",
    "MT-Redelivery-Count",
    "x-death",
];

impl Content {
    /// Adds the header of a delivery, if a consumer could publish the message again with a dedup id.
    #[inline]
    pub(crate) fn add_origin(&mut self, leased: &Leased) {
        if let Some(dedup_id) = self.delivered_dedup_id() {
            let is_retry = || self.is_of_amqp() && !self.retry_counters().is_empty();
            let inherited = (self.origin(dedup_id)).or_else(|| is_retry().then_some(Origin::OF_UNKNOWN_AGE));
            let header = Origin::of(leased, inherited).to_header(dedup_id);
            self.headers.insert(DEDUP_ORIGIN_HEADER.to_owned(), header);
        }
    }

    /// Keeps the age of a message that the broker publishes again, for a consumer's retry of it.
    pub(crate) fn keep_age(&mut self, age: Origin) {
        if let Some(dedup_id) = self.delivered_dedup_id().filter(|id| self.origin(id).is_none()) {
            let header = age.to_header(dedup_id);
            self.headers.insert(DEDUP_ORIGIN_HEADER.to_owned(), header);
        }
    }

    /// Makes the dedup id of a command from that of this content. `given` has the marks of the gateway, and is None under a machine
    /// version without marks.
    pub(crate) fn mark_dedup_id(&self, dedup_id: &mut String, given: Option<DedupMarks>) {
        let mut marks = given.map_or_default(|given| self.dedup_marks(given));
        let has_age = marks.is_retry() && marks.origin.is_some_and(Origin::has_age);
        // A cancel must name the id of its messages.
        let keeps_id = has_age || self.is_cancel();
        let own_id = if keeps_id { None } else { self.dedup_id_of_retry() };
        match own_id {
            // That id would count in every queue.
            Some(_) if marks.is_of_plugin => marks.origin = Some(Origin::OF_UNKNOWN_AGE),
            Some(own_id) => (*dedup_id, marks) = (own_id, DedupMarks::default()),
            None => marks.origin = marks.origin.filter(|origin| origin.has_age()),
        }
        marks.append_to(dedup_id);
    }

    /// The marks that follow from the headers, added to those that a gateway has given.
    fn dedup_marks(&self, given: DedupMarks) -> DedupMarks {
        let has = |name| self.header(name).is_some();
        let marks = DedupMarks {
            is_of_plugin: self.is_of_amqp() && has(DEDUPLICATION_HEADER) && !has(DEDUP_ID_HEADER),
            origin: self.origin(&self.dedup_id),
            ..given
        };
        // A consumer may publish several different messages with the headers of one delivery. A stream delivers the origin that
        // it has stored, so only their counters tell its readers' retries apart.
        match marks.is_retry() {
            true => marks.with_body(
                Some(&self.body),
                xxh3_64(self.retry_counters().join(",").as_bytes()),
            ),
            false => marks,
        }
    }

    /// The dedup id of an AMQP consumer's retry whose age is unknown, as it is under machine version 6. The framework's
    /// headers and the body make the id one of its own, so the retry is no duplicate and replaces nothing.
    fn dedup_id_of_retry(&self) -> Option<String> {
        let mut attempt = self.retry_counters();
        let is_known_retry = self
            .origin(&self.dedup_id)
            .is_some_and(|origin| !origin.has_age());
        if !is_known_retry && (attempt.is_empty() || !self.is_of_amqp()) {
            return None;
        }
        attempt.extend(
            ["id", DEDUP_ORIGIN_HEADER]
                .into_iter()
                .filter_map(|name| self.header(name)),
        );
        attempt.push(&self.dedup_id);
        let digest = xxh3_64_with_seed(&self.body, xxh3_64(attempt.join(",").as_bytes()));
        let suffix = format!("{ATTEMPT_SEPARATOR}{digest:x}");
        let end = self.dedup_id.floor_char_boundary(LABEL_BYTES_MAX - suffix.len());
        Some([&self.dedup_id[..end], &suffix].concat())
    }

    fn retry_counters(&self) -> Vec<&str> {
        let is_counted = |name: &str| name != "retries" || self.headers.contains_key("task");
        let counters = RETRY_HEADERS.into_iter().filter(|name| is_counted(name));
        Vec::from_iter(counters.filter_map(|name| self.header(name).filter(|it| *it != "0")))
    }

    /// A replayed or imported message has its id only in a header, and a retry that release 0.6.0 has stored has a longer one.
    #[inline]
    fn delivered_dedup_id(&self) -> Option<&str> {
        let stored = Some(&*self.dedup_id).filter(|id| !id.is_empty());
        if !self.is_of_amqp() || stored.is_some_and(|id| !id.contains(ATTEMPT_SEPARATOR)) {
            return stored;
        }
        (self.header(DEDUP_ID_HEADER)).or_else(|| self.header(DEDUPLICATION_HEADER))
    }

    fn origin(&self, dedup_id: &str) -> Option<Origin> {
        Origin::from_header(self.header(DEDUP_ORIGIN_HEADER)?, dedup_id)
    }

    fn header(&self, name: &str) -> Option<&str> {
        (self.headers.get(name).map(String::as_str)).filter(|value| !value.is_empty())
    }

    fn is_of_amqp(&self) -> bool {
        !self.amqp_properties.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn of_amqp(headers: &[(&str, &str)]) -> Content {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Content {
            dedup_id: "order-1".to_owned(),
            headers: headers.iter().map(owned).collect(),
            amqp_properties: Bytes::from_static(&[0, 0]),
            ..Content::default()
        }
    }

    #[test]
    fn only_the_header_of_the_plugin_makes_a_key_of_the_plugin() {
        let is_of_plugin = |headers| of_amqp(headers).dedup_marks(DedupMarks::default()).is_of_plugin;
        assert!(is_of_plugin(&[(DEDUPLICATION_HEADER, "order-1")]));
        assert!(!is_of_plugin(&[
            (DEDUPLICATION_HEADER, "a"),
            (DEDUP_ID_HEADER, "order-1")
        ]));
    }

    #[test]
    fn retries_that_share_a_stored_origin_differ_by_their_counters() {
        let origin = format!("3e8-11-2-ff-{:x}", xxh3_64(b"order-1"));
        let marks = |count| {
            of_amqp(&[(DEDUP_ORIGIN_HEADER, &origin), ("retry_count", count)])
                .dedup_marks(DedupMarks::default())
        };
        assert!(marks("1").is_retry());
        assert_eq!(marks("1"), marks("1"));
        assert_ne!(marks("1"), marks("2"));
    }

    #[test]
    fn without_an_origin_each_attempt_of_a_framework_has_an_id_of_its_own() {
        let of_celery =
            |retries| of_amqp(&[("task", "mail"), ("id", "5b0e"), ("retries", retries)]).dedup_id_of_retry();
        assert_eq!(of_celery("0"), None);
        assert!(of_celery("1").is_some() && of_celery("1") != of_celery("2"));
        let with_body = |body: &'static str| {
            let content = Content {
                body: body.into(),
                ..of_amqp(&[("retry_count", "1")])
            };
            content.dedup_id_of_retry()
        };
        assert_ne!(with_body("edit 1"), with_body("edit 2"));
        let unknown = Origin::OF_UNKNOWN_AGE.to_header("order-1");
        assert!(
            of_amqp(&[(DEDUP_ORIGIN_HEADER, &unknown)])
                .dedup_id_of_retry()
                .is_some()
        );
        assert_eq!(of_amqp(&[("retries", "3")]).dedup_id_of_retry(), None);
        assert!(of_amqp(&[("retry_count", "1")]).dedup_id_of_retry().is_some());
    }
}
