//! The `x-` arguments of queues, exchanges, bindings and consumers, as the broker's settings.
//!
//! An argument that is not known here is ignored, as RabbitMQ ignores it. One that is known and cannot be honoured is refused.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use amq_protocol::types::{AMQPValue, FieldTable};
use quorate_node::content::dedup::DEDUPLICATION_HEADER;
use quorate_node::types::{
    DELIVERIES_MAX, DedupMode, DelayedRetry, DelayedReturns, ExchangeKind, ExchangeSettingsPatch,
    HeaderMatch, Millis, Overflow, PlacementName, QueueType, RATE_COUNT_MAX, Rate, SPAN_MAX, Settings,
    SettingsPatch, VhostName, parse_max_age,
};

use crate::table::{as_integer, as_str, field, text, typed_text};
use crate::{declared, exchanges, streams};

/// An argument of a queue or of a consumer.
pub const CONSUMER_TIMEOUT: &str = "x-consumer-timeout";
/// An exchange hashes a property as a header with this prefix and the property's name.
pub const PROPERTY_PREFIX: &str = "x-hash-property-";
/// The properties that an exchange can hash.
pub const HASHED_PROPERTIES: [&str; 3] = ["correlation_id", "message_id", "timestamp"];
/// An argument of a queue or of an exchange. A redeclare is compared with the placement itself, which may also come from a
/// policy or a vhost.
pub(crate) const PLACEMENT: &str = "x-placement";
pub(crate) const DELIVERY_LIMIT: &str = "x-delivery-limit";
pub(crate) const DEAD_LETTER_STRATEGY: &str = "x-dead-letter-strategy";
pub(crate) const DEDUP_WINDOW: &str = "x-dedup-window";
pub(crate) const MAX_AGE: &str = "x-max-age";
pub(crate) const MAX_BYTES: &str = "x-max-length-bytes";
pub(crate) const QUEUE_TYPE: &str = "x-queue-type";
const SPANS: RangeInclusive<i64> = 0..=SPAN_MAX.0.cast_signed();
const COUNTS: RangeInclusive<i64> = 0..=i64::MAX;
const BURSTS: RangeInclusive<i64> = 0..=RATE_COUNT_MAX as i64;

/// The arguments of a queue that are read, but neither kept nor compared on a redeclare.
pub(crate) const NOT_COMPARED: [&str; 9] = [
    streams::INITIAL_OFFSET,
    PLACEMENT,
    DEAD_LETTER_STRATEGY,
    QUEUE_TYPE,
    "x-queue-mode",
    "x-message-deduplication",
    "x-delayed-retry-type",
    "x-delayed-retry-min",
    "x-delayed-retry-max",
];

/// Why a name or an argument is refused, in RabbitMQ's words where clients match on them.
#[derive(Clone, Debug)]
pub struct Invalid(pub String);

/// A value, or why its arguments are refused.
pub type Result<T> = std::result::Result<T, Invalid>;

/// Reads arguments, and keeps those that it has read.
pub(crate) struct Reader<'a> {
    table: &'a FieldTable,
    pub(crate) read: BTreeMap<String, String>,
}

/// The flags of a queue declaration.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs, reason = "named as in AMQP")]
pub struct QueueFlags {
    pub durable: bool,
    pub exclusive: bool,
    pub auto_delete: bool,
    pub is_server_named: bool,
}

/// The settings that a declare asks for, apart from an owner. `default_type` is that of the vhost.
pub fn declare(
    vhost: &VhostName,
    table: &FieldTable,
    flags: QueueFlags,
    default_type: Option<QueueType>,
    existing: Option<&Settings>,
) -> Result<SettingsPatch> {
    let patch = import(vhost, table, flags, default_type, existing)?;
    if existing.is_none() && patch.max_age.is_none() && table.contains_key(MAX_AGE) {
        let problem = "only a stream has it; use x-message-ttl, or declare a stream with x-queue-type";
        return Err(invalid(MAX_AGE, problem));
    }
    Ok(patch)
}

/// [`declare`] for a file of definitions. That may have `x-max-age` on any queue, and its import names the argument as ignored.
pub(crate) fn import(
    vhost: &VhostName,
    table: &FieldTable,
    flags: QueueFlags,
    default_type: Option<QueueType>,
    existing: Option<&Settings>,
) -> Result<SettingsPatch> {
    let is_stream = asked_type(table, flags, default_type) == Some(QueueType::Stream);
    let unfit = [
        (flags.auto_delete, "auto-delete"),
        (flags.exclusive, "exclusive-owner"),
        (!flags.durable, "non-durable"),
        (flags.is_server_named, "server-named"),
    ];
    if let Some((_, property)) = unfit
        .iter()
        .find(|(is_set, _)| *is_set && is_stream && existing.is_none())
    {
        return Err(Invalid(format!(
            "invalid property '{property}': a stream is durable, has a name, and is neither exclusive nor auto-delete"
        )));
    }
    let mut patch = match is_stream {
        true => streams::settings(vhost, table, existing.is_none())?,
        false => queue_settings(vhost, table)?,
    };
    match existing {
        Some(existing) if is_stream => {
            streams::keep_spelling(&mut patch, existing);
            streams::fit_to_native(&mut patch, existing)?;
        }
        Some(existing) => keep_consumer_timeout(&mut patch, existing),
        None => {}
    }
    (patch.transient, patch.auto_delete) = (Some(!flags.durable), Some(flags.auto_delete));
    Ok(patch)
}

/// The type that a declare names, or else the default type if the flags allow it.
#[must_use]
pub fn asked_type(
    table: &FieldTable,
    flags: QueueFlags,
    default_type: Option<QueueType>,
) -> Option<QueueType> {
    match field(table, QUEUE_TYPE) {
        Some(named) => QueueType::ALL
            .into_iter()
            .find(|it| as_str(named) == Some(it.name())),
        None => default_type.filter(|_| flags.durable && !flags.exclusive && !flags.auto_delete),
    }
}

/// The settings of a queue that is declared over AMQP. Where no argument says otherwise they are RabbitMQ's defaults.
pub fn queue_settings(vhost: &VhostName, table: &FieldTable) -> Result<SettingsPatch> {
    let mut arguments = Reader::new(table);
    let is_quorum = match arguments.choice(QUEUE_TYPE, &QueueType::ALL.map(|it| (it.name(), it)))? {
        Some(QueueType::Stream) => return streams::settings(vhost, table, true),
        named => named.map(|it| it == QueueType::Quorum),
    };
    arguments.choice("x-queue-mode", &[("default", ()), ("lazy", ())])?;
    // The plugin also takes the text, which is what RabbitMQ's management page sends.
    let deduplicates = field(table, "x-message-deduplication").is_some_and(|value| text(value) == "true");
    // RabbitMQ and release 0.2.0 accept any value of these.
    let delayed_retry = arguments.delayed_retry().ok().flatten();
    let placement = arguments.placement()?;
    arguments.read.clear();

    if let Some(timeout) = consumer_timeout(table) {
        arguments
            .read
            .insert(CONSUMER_TIMEOUT.to_owned(), timeout.0.to_string());
    }
    if table.contains_key("x-dead-letter-routing-key") && !table.contains_key("x-dead-letter-exchange") {
        return Err(invalid(
            "x-dead-letter-routing-key",
            "it needs x-dead-letter-exchange",
        ));
    }
    let (given, defaults) = (arguments.shared_settings(vhost)?, SettingsPatch::amqp_defaults());
    let keeps_dead_letters = given.dead_letter_exchange.is_some()
        && given.overflow == Some(Overflow::Reject)
        && field(table, DEAD_LETTER_STRATEGY).and_then(as_str) == Some("at-least-once");
    Ok(SettingsPatch {
        deliveries_max: given.deliveries_max.or(defaults.deliveries_max),
        overflow: given.overflow.or(defaults.overflow),
        dead_letter_overflow: given.dead_letter_overflow.filter(|is_set| *is_set),
        discard_dead_letters: Some(!keeps_dead_letters),
        dead_letter_history: defaults.dead_letter_history,
        declared_arguments: Some(declared::stored(table)),
        two_priorities: is_quorum,
        placement,
        dedup_header: deduplicates.then(|| Some(DEDUPLICATION_HEADER.to_owned())),
        delayed_retry: delayed_retry.map(Some),
        priority_max: Some(match arguments.integer("x-max-priority", 0..=255) {
            // RabbitMQ does not read it when a quorum queue is redeclared.
            Err(_) if is_quorum == Some(true) => {
                arguments.read.remove("x-max-priority");
                0
            }
            max => max?.unwrap_or(0),
        }),
        arguments: Some(arguments.read),
        ..given
    })
}

/// What the generated name of a queue begins with.
pub fn name_prefix(table: &FieldTable) -> Result<String> {
    const NAME: &str = "x-name-prefix";
    const DEFAULT: &str = "amq.gen";
    const BYTES_MAX: usize = 64;
    let given = field(table, NAME)
        .and_then(as_str)
        .filter(|prefix| !prefix.is_empty());
    match given.unwrap_or(DEFAULT).replace(['\r', '\n'], "") {
        prefix if prefix.len() > BYTES_MAX => {
            Err(invalid(NAME, &format!("it has at most {BYTES_MAX} bytes")))
        }
        prefix if prefix.starts_with(exchanges::RESERVED_PREFIX) && prefix != DEFAULT => Err(invalid(
            NAME,
            &format!("the prefix {} is reserved", exchanges::RESERVED_PREFIX),
        )),
        prefix => Ok(format!("{prefix}-")),
    }
}

/// The default queue type of a vhost.
pub fn default_queue_type(text: &str) -> Result<Option<QueueType>> {
    match text {
        "" | "undefined" => Ok(None),
        "classic" => Ok(Some(QueueType::Classic)),
        "quorum" => Ok(Some(QueueType::Quorum)),
        "stream" => Ok(Some(QueueType::Stream)),
        _ => Err(Invalid(format!(
            "default_queue_type must be classic, quorum or stream, not {text}"
        ))),
    }
}

/// A TTL of 0 lets a message go to a consumer that is waiting, and no later. To the broker 0 is no TTL.
pub fn ttl(span: Millis) -> Millis {
    span.max(Millis(1))
}

/// The kind of an exchange of this type.
pub fn exchange_kind(kind: &str, table: &FieldTable) -> Result<ExchangeKind> {
    let kinds = ExchangeKind::ALL.map(|kind| (kind.name(), kind));
    // It routes by the type in its argument.
    if kind == "x-delayed-message" {
        let routed_as = Reader::new(table).choice("x-delayed-type", &kinds)?;
        return routed_as.ok_or_else(|| invalid("x-delayed-type", "an x-delayed-message exchange needs it"));
    }
    let known = kinds
        .iter()
        .find(|(name, _)| *name == kind)
        .map(|(_, kind)| *kind);
    known.ok_or_else(|| {
        let known = kinds.map(|(name, _)| name).join(", ");
        Invalid(format!(
            "unknown exchange type '{kind}'; there are {known} and x-delayed-message"
        ))
    })
}

/// The flags of an exchange declaration.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "named as in AMQP")]
pub struct ExchangeFlags {
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
}

/// The settings of an exchange that is declared over AMQP.
pub fn exchange_settings(
    vhost: &VhostName,
    kind: ExchangeKind,
    flags: ExchangeFlags,
    table: &FieldTable,
) -> Result<ExchangeSettingsPatch> {
    let mut arguments = Reader::new(table);
    let alternate = arguments.string("alternate-exchange")?;
    let hash_header = if kind == ExchangeKind::ConsistentHash {
        arguments.hash_header()?
    } else {
        None
    };
    Ok(ExchangeSettingsPatch {
        alternate: match alternate {
            // It means none. It is not compared, because 0.2.0 stored it as the default exchange.
            Some("") => None,
            name => Some(name.map(|name| exchanges::name(vhost, name)).transpose()?),
        },
        transient: Some(!flags.durable),
        auto_delete: Some(flags.auto_delete),
        internal: Some(flags.internal),
        hash_header: hash_header.map(Some),
        placement: arguments.placement()?,
        declared_arguments: Some(declared::stored(table)),
        ..ExchangeSettingsPatch::default()
    })
}

/// The arguments of a binding. An exchange of another kind than headers only tells bindings apart by them.
pub fn header_match(table: &FieldTable, kind: Option<ExchangeKind>) -> Result<Option<HeaderMatch>> {
    if table.inner().is_empty() {
        return Ok(None);
    }
    let modes = [
        ("all", (false, false)),
        ("any", (true, false)),
        ("all-with-x", (false, true)),
        ("any-with-x", (true, true)),
    ];
    let (any, with_x) = match kind {
        Some(ExchangeKind::Headers) => Reader::new(table).choice("x-match", &modes)?.unwrap_or_default(),
        _ => (false, true),
    };
    let compared = table
        .into_iter()
        .filter(|(name, _)| name.as_str() != "x-match" && (with_x || !name.as_str().starts_with("x-")));
    let wanted = |value: &AMQPValue| {
        (*value != AMQPValue::Void).then(|| typed_text(value).unwrap_or_else(|| text(value)))
    };
    let headers = compared
        .map(|(name, value)| (name.to_string(), wanted(value)))
        .collect();
    Ok(Some(HeaderMatch { any, headers }))
}

/// The priority and the timeout of a consumer whose queue is no stream.
pub fn consumer(table: &FieldTable) -> Result<(i32, Option<Millis>)> {
    if let Some(name) = streams::consumer_argument(table) {
        return Err(invalid(
            name,
            "the queue is no stream; declare it with x-queue-type stream",
        ));
    }
    let priority = Reader::new(table)
        .integer::<i64>("x-priority", i64::MIN..=i64::MAX)?
        .unwrap_or(0);
    let priority = i32::try_from(priority).unwrap_or(if priority < 0 { i32::MIN } else { i32::MAX });
    Ok((priority, consumer_timeout(table)))
}

/// RabbitMQ refuses no value of this argument.
fn consumer_timeout(table: &FieldTable) -> Option<Millis> {
    let timeout = field(table, CONSUMER_TIMEOUT).and_then(as_integer)?;
    Some(Millis(timeout.try_into().ok()?).min(SPAN_MAX))
}

/// Changes a redeclare so that `x-consumer-timeout` does not conflict: as in RabbitMQ, the first value stays.
fn keep_consumer_timeout(redeclare: &mut SettingsPatch, existing: &Settings) {
    if let Some(arguments) = &mut redeclare.arguments {
        arguments.remove(CONSUMER_TIMEOUT);
        let kept = existing.arguments.get_key_value(CONSUMER_TIMEOUT);
        arguments.extend(kept.map(|(name, value)| (name.clone(), value.clone())));
    }
}

impl<'a> Reader<'a> {
    pub(crate) fn new(table: &'a FieldTable) -> Self {
        Self {
            table,
            read: BTreeMap::new(),
        }
    }

    /// The settings that a declare and a policy give alike. What is absent stays unset.
    pub(crate) fn shared_settings(&mut self, vhost: &VhostName) -> Result<SettingsPatch> {
        let overflows = [
            ("drop-head", (Overflow::DropHead, false)),
            ("reject-publish", (Overflow::Reject, false)),
            ("reject-publish-dlx", (Overflow::Reject, true)),
        ];
        let exchange = self.string("x-dead-letter-exchange")?;
        let (overflow, dead_letter_overflow) = self.choice("x-overflow", &overflows)?.unzip();
        // The limit counts redeliveries. A negative one is none, and so is one that is higher than the broker counts.
        let deliveries = |limit: i64| {
            u32::try_from(limit)
                .ok()
                .filter(|max| *max < DELIVERIES_MAX)
                .map_or(0, |max| max + 1)
        };
        Ok(SettingsPatch {
            dead_letter_exchange: exchange
                .map(|name| exchanges::name(vhost, name).map(Some))
                .transpose()?,
            dead_letter_routing_key: self
                .string("x-dead-letter-routing-key")?
                .map(|key| Some(key.to_owned())),
            overflow,
            dead_letter_overflow,
            deliveries_max: self.integer(DELIVERY_LIMIT, i64::MIN..=i64::MAX)?.map(deliveries),
            ready_max: self.integer("x-max-length", COUNTS)?.map(Some),
            ready_bytes_max: self.integer(MAX_BYTES, COUNTS)?.map(Some),
            message_ttl: self.span("x-message-ttl")?.map(ttl),
            idle_ttl: self.integer("x-expires", 1..=*SPANS.end())?.map(Millis),
            single_active_consumer: self.boolean("x-single-active-consumer")?,
            backoff_initial: self.span("x-retry-backoff")?,
            backoff_max: self.span("x-retry-backoff-max")?,
            dedup_window: self.span(DEDUP_WINDOW)?,
            dedup_mode: self.get("x-dedup-mode", "drop or replace", |value| {
                DedupMode::named(as_str(value)?)
            })?,
            dedup_delay_max: self.span("x-dedup-delay-max")?,
            group_concurrency: self.integer("x-group-concurrency", 1..=u32::MAX.into())?,
            rate_limit: self.rate("x-rate-limit")?,
            rate_burst: self.integer("x-rate-burst", BURSTS)?,
            group_rate_limit: self.rate("x-group-rate-limit")?,
            group_rate_burst: self.integer("x-group-rate-burst", BURSTS)?,
            leased_max: self.integer("x-max-leased", 0..=u32::MAX.into())?,
            ..SettingsPatch::default()
        })
    }

    /// As in RabbitMQ, a type without a minimum delays nothing, and the maximum defaults to the minimum.
    pub(crate) fn delayed_retry(&mut self) -> Result<Option<DelayedRetry>> {
        let types = DelayedReturns::NAMED.map(|(name, of)| (name, Some(of)));
        let of = self.choice(
            "x-delayed-retry-type",
            &[&types[..], &[("disabled", None)]].concat(),
        )?;
        let [min, max] = [
            self.span("x-delayed-retry-min")?,
            self.span("x-delayed-retry-max")?,
        ]
        .map(|span| span.filter(|span| *span > Millis(0)));
        Ok(of.flatten().zip(min).map(|(of, min)| DelayedRetry {
            of,
            min,
            max: max.unwrap_or(min),
        }))
    }

    pub(crate) fn max_age(&mut self) -> Result<Option<Millis>> {
        let expected = "a number above 0 with one of the units Y, M, D, h, m and s, such as 7D";
        self.get(MAX_AGE, expected, |value| parse_max_age(as_str(value)?))
    }

    pub(crate) fn placement(&mut self) -> Result<Option<PlacementName>> {
        self.get(PLACEMENT, "the name of a placement, or root", |value| {
            PlacementName::new(as_str(value)?).ok()
        })
    }

    fn hash_header(&mut self) -> Result<Option<String>> {
        let property = self.choice("hash-property", &HASHED_PROPERTIES.map(|name| (name, name)))?;
        match (self.string("hash-header")?, property) {
            (Some(_), Some(_)) => Err(invalid("hash-property", "not together with hash-header")),
            (None, Some(property)) => Ok(Some(format!("{PROPERTY_PREFIX}{property}"))),
            (header, None) => Ok(header.map(str::to_owned)),
        }
    }

    pub(crate) fn get<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&'a AMQPValue) -> Option<T>,
    ) -> Result<Option<T>> {
        let Some(value) = field(self.table, name) else {
            return Ok(None);
        };
        self.read.insert(name.to_owned(), text(value));
        let given = || typed_text(value).unwrap_or_else(|| format!("{:?}", text(value)));
        let parsed =
            parse(value).ok_or_else(|| invalid(name, &format!("expected {expected}, got {}", given())))?;
        Ok(Some(parsed))
    }

    pub(crate) fn integer<T: TryFrom<i64>>(
        &mut self,
        name: &str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<T>> {
        let unit = if range.end() == SPANS.end() {
            " milliseconds"
        } else {
            ""
        };
        let expected = format!("an integer from {} to {}{unit}", range.start(), range.end());
        self.get(name, &expected, |value| {
            // Values from environment variables are strings.
            as_integer(value)
                .or_else(|| as_str(value)?.trim().parse().ok())
                .filter(|number| range.contains(number))?
                .try_into()
                .ok()
        })
    }

    pub(crate) fn span(&mut self, name: &str) -> Result<Option<Millis>> {
        Ok(self.integer(name, SPANS)?.map(Millis))
    }

    fn rate(&mut self, name: &str) -> Result<Option<Option<Rate>>> {
        let rate = self.get(name, Rate::EXPECTED, |value| Rate::parse(&text(value)))?;
        // A redeclare may spell it differently.
        if let Some(Some(rate)) = rate {
            self.read.insert(name.to_owned(), rate.to_string());
        }
        Ok(rate)
    }

    pub(crate) fn string(&mut self, name: &str) -> Result<Option<&'a str>> {
        self.get(name, "a string", as_str)
    }

    fn boolean(&mut self, name: &str) -> Result<Option<bool>> {
        self.get(name, "a boolean", AMQPValue::as_bool)
    }

    pub(crate) fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let expected = choices
            .iter()
            .map(|(word, _)| *word)
            .collect::<Vec<_>>()
            .join(" or ");
        self.get(name, &expected, |value| {
            choices
                .iter()
                .find(|(word, _)| Some(*word) == as_str(value))
                .map(|(_, choice)| *choice)
        })
    }
}

pub(crate) fn invalid(name: &str, problem: &str) -> Invalid {
    Invalid(format!("invalid arg '{name}': {problem}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::declared::implied;
    use crate::table::field_table;

    fn table(json: &str) -> FieldTable {
        field_table(&serde_json::from_str(json).unwrap())
    }

    /// The settings of a new queue with these arguments.
    pub(crate) fn declared(json: &str) -> Result<Settings> {
        queue_settings(&VhostName::default(), &table(json)).map(|patch| Settings::default().patched(&patch))
    }

    #[test]
    fn a_delivery_limit_counts_redeliveries_and_any_integer_is_accepted() {
        for (limit, attempts) in [
            (0, 1),
            (20, 21),
            (999, 1_000),
            (1_000, 0),
            (i64::MAX, 0),
            (-1, 0),
            (-7, 0),
        ] {
            let settings = declared(&format!(r#"{{"x-delivery-limit": {limit}}}"#)).unwrap();
            assert_eq!(settings.deliveries_max, attempts, "{limit}");
        }
    }

    #[test]
    fn an_integer_may_be_a_string() {
        assert_eq!(
            declared(r#"{"x-delivery-limit": "3"}"#).unwrap().deliveries_max,
            4
        );
        assert!(declared(r#"{"x-delivery-limit": "three"}"#).is_err());
    }

    #[test]
    fn only_a_quorum_queue_accepts_an_invalid_priority() {
        assert!(declared(r#"{"x-max-priority": 256}"#).is_err());
        let quorum = declared(r#"{"x-max-priority": 256, "x-queue-type": "quorum"}"#).unwrap();
        assert!(
            quorum
                .pairs()
                .eq(declared(r#"{"x-queue-type": "quorum"}"#).unwrap().pairs())
        );
    }

    #[test]
    fn arguments_that_the_last_release_ignored_are_not_compared_and_are_exported() {
        let json = r#"{"x-queue-type": "quorum", "x-message-deduplication": true,
            "x-delayed-retry-type": "all", "x-delayed-retry-min": 10, "x-delayed-retry-max": 30}"#;
        let settings = declared(json).unwrap();
        assert!(settings.arguments.is_empty());
        let implied = implied(&settings)
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value));
        assert_eq!(field_table(&implied.collect()), table(json));
        assert_eq!(
            crate::declared::implied(
                &declared(r#"{"x-queue-type": "classic", "x-message-deduplication": false}"#).unwrap()
            ),
            []
        );
    }

    #[test]
    fn any_consumer_timeout_and_priority_are_accepted_and_a_redeclare_keeps_the_first_timeout() {
        let of = |json| consumer(&table(json)).unwrap();
        assert_eq!(
            of(r#"{"x-priority": 4294967296, "x-consumer-timeout": "soon"}"#),
            (i32::MAX, None)
        );
        assert_eq!(
            of(r#"{"x-priority": -3, "x-consumer-timeout": 9223372036854775807}"#),
            (-3, Some(SPAN_MAX))
        );

        let declares = [
            "{}",
            r#"{"x-consumer-timeout": 1000}"#,
            r#"{"x-consumer-timeout": -1}"#,
            r#"{"x-consumer-timeout": 5}"#,
        ];
        for (first, second) in declares.into_iter().zip(declares.into_iter().rev()) {
            let existing = declared(first).unwrap();
            let mut redeclare = queue_settings(&VhostName::default(), &table(second)).unwrap();
            keep_consumer_timeout(&mut redeclare, &existing);
            assert!(existing.conflicts(&redeclare).is_empty(), "{first}, {second}");
        }
    }

    #[test]
    fn a_refusal_names_the_argument_and_what_it_takes() {
        for (json, expected) in [
            (
                r#"{"x-overflow": "drop"}"#,
                "'x-overflow': expected drop-head or reject-publish or reject-publish-dlx",
            ),
            (
                r#"{"x-max-length": "five"}"#,
                "'x-max-length': expected an integer from 0",
            ),
            (
                r#"{"x-dead-letter-routing-key": "a"}"#,
                "it needs x-dead-letter-exchange",
            ),
        ] {
            let Invalid(problem) = declared(json).unwrap_err();
            assert!(problem.contains(expected), "{problem}");
        }
    }

    fn exchange(kind: &str, json: &str) -> Result<ExchangeSettingsPatch> {
        let flags = ExchangeFlags {
            durable: true,
            auto_delete: false,
            internal: false,
        };
        exchange_settings(
            &VhostName::default(),
            exchange_kind(kind, &table(json))?,
            flags,
            &table(json),
        )
    }

    #[test]
    fn a_placement_is_read_and_exported_but_not_compared_as_an_argument() {
        let (json, orders) = (r#"{"x-placement": "orders"}"#, PlacementName::new("orders").ok());
        let queue = declared(json).unwrap();
        assert!(queue.placement == orders && queue.arguments.is_empty());
        assert_eq!(implied(&queue), [(PLACEMENT, "orders".into())]);
        assert_eq!(exchange("direct", json).unwrap().placement, orders);
        for json in [r#"{"x-placement": ""}"#, r#"{"x-placement": 6}"#] {
            let Invalid(problem) = declared(json).unwrap_err();
            assert!(problem.contains("'x-placement': expected the name"), "{problem}");
        }
    }

    #[test]
    fn an_empty_alternate_exchange_is_none() {
        assert_eq!(
            exchange("direct", r#"{"alternate-exchange": ""}"#)
                .unwrap()
                .alternate,
            None
        );
    }

    #[test]
    fn only_a_consistent_hash_exchange_hashes_a_header_or_a_property() {
        let hashed = |kind, json| exchange(kind, json).map(|patch| patch.hash_header.flatten());
        let of = |json| hashed("x-consistent-hash", json);
        assert_eq!(of(r#"{"hash-header": "user"}"#).unwrap().unwrap(), "user");
        assert_eq!(
            of(r#"{"hash-property": "message_id"}"#).unwrap().unwrap(),
            "x-hash-property-message_id"
        );
        assert!(of(r#"{"hash-property": "type"}"#).is_err());
        assert!(of(r#"{"hash-property": "timestamp", "hash-header": "user"}"#).is_err());
        assert_eq!(
            hashed("x-modulus-hash", r#"{"hash-header": "user"}"#).unwrap(),
            None
        );
    }
}
