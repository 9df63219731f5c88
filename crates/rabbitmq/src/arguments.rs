//! The `x-` arguments of queues, exchanges, bindings and consumers, as the broker's settings.
//!
//! An argument that is not known here is ignored, as RabbitMQ ignores it. One that is known and cannot be honoured is refused.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use amq_protocol::types::{AMQPValue, FieldTable};
use quorate_node::types::{
    DELIVERIES_MAX, ExchangeKind, ExchangeSettingsPatch, HeaderMatch, Millis, Overflow, SPAN_MAX,
    SettingsPatch, VhostName,
};

use crate::exchanges;
use crate::table::{as_integer, as_str, field, text, typed_text};

/// An argument of a queue or of a consumer.
pub const CONSUMER_TIMEOUT: &str = "x-consumer-timeout";
const SPANS: RangeInclusive<i64> = 0..=SPAN_MAX.0.cast_signed();
const COUNTS: RangeInclusive<i64> = 0..=i64::MAX;

/// The arguments of a queue that are accepted and have no effect.
pub(crate) const WITHOUT_EFFECT: [&str; 2] = ["x-queue-type", "x-queue-mode"];

/// Why a name or an argument is refused, in RabbitMQ's words where clients match on them.
#[derive(Clone, Debug)]
pub struct Invalid(pub String);

/// A value, or why its arguments are refused.
pub type Result<T> = std::result::Result<T, Invalid>;

/// Reads arguments, and keeps those that it has read.
struct Reader<'a> {
    table: &'a FieldTable,
    read: BTreeMap<String, String>,
}

/// The settings of a queue that is declared over AMQP. Where no argument says otherwise they are RabbitMQ's defaults.
pub fn queue_settings(vhost: &VhostName, table: &FieldTable) -> Result<SettingsPatch> {
    let mut arguments = Reader::new(table);
    // Both are names for the one kind of queue there is, so they are not compared on a redeclare.
    arguments.choice("x-queue-type", &[("classic", ()), ("quorum", ())])?;
    arguments.choice("x-queue-mode", &[("default", ()), ("lazy", ())])?;
    arguments.read.clear();

    arguments.span(CONSUMER_TIMEOUT)?;
    let dead_letter_exchange = arguments.string("x-dead-letter-exchange")?;
    let dead_letter_routing_key = arguments.string("x-dead-letter-routing-key")?;
    if dead_letter_routing_key.is_some() && dead_letter_exchange.is_none() {
        return Err(invalid(
            "x-dead-letter-routing-key",
            "it needs x-dead-letter-exchange",
        ));
    }
    let overflows = [
        ("drop-head", Overflow::DropHead),
        ("reject-publish", Overflow::Reject),
    ];
    // The limit counts redeliveries, and -1 is none.
    let redeliveries_max =
        arguments.integer::<i32>("x-delivery-limit", -1..=i64::from(DELIVERIES_MAX) - 1)?;
    Ok(SettingsPatch {
        deliveries_max: Some(redeliveries_max.map_or(0, |max| (max + 1).unsigned_abs())),
        dead_letter_exchange: Some(
            dead_letter_exchange
                .map(|name| exchanges::name(vhost, name))
                .transpose()?,
        ),
        dead_letter_routing_key: Some(dead_letter_routing_key.map(str::to_owned)),
        discard_dead_letters: Some(true),
        dead_letter_history: Some(true),
        ready_max: Some(arguments.integer("x-max-length", COUNTS)?),
        ready_bytes_max: Some(arguments.integer("x-max-length-bytes", COUNTS)?),
        overflow: Some(
            arguments
                .choice("x-overflow", &overflows)?
                .unwrap_or(Overflow::DropHead),
        ),
        message_ttl: arguments.span("x-message-ttl")?.map(ttl),
        idle_ttl: arguments.integer("x-expires", 1..=*SPANS.end())?.map(Millis),
        priority_max: Some(arguments.integer("x-max-priority", 0..=255)?.unwrap_or(0)),
        single_active_consumer: arguments.boolean("x-single-active-consumer")?,
        backoff_initial: arguments.span("x-retry-backoff")?,
        backoff_max: arguments.span("x-retry-backoff-max")?,
        dedup_window: arguments.span("x-dedup-window")?,
        group_concurrency: arguments.integer("x-group-concurrency", 1..=u32::MAX.into())?,
        arguments: Some(arguments.read),
        ..SettingsPatch::default()
    })
}

/// A TTL of 0 lets a message go to a consumer that is waiting, and no later. To the broker 0 is no TTL.
pub fn ttl(span: Millis) -> Millis {
    span.max(Millis(1))
}

/// The kind of an exchange of this type.
pub fn exchange_kind(kind: &str, table: &FieldTable) -> Result<ExchangeKind> {
    let kinds = [
        ("direct", ExchangeKind::Direct),
        ("fanout", ExchangeKind::Fanout),
        ("topic", ExchangeKind::Topic),
        ("headers", ExchangeKind::Headers),
    ];
    // Every exchange honours `x-delay`, so this type is that of its argument.
    if kind == "x-delayed-message" {
        let routed_as = Reader::new(table).choice("x-delayed-type", &kinds)?;
        return routed_as.ok_or_else(|| invalid("x-delayed-type", "an x-delayed-message exchange needs it"));
    }
    let known = kinds
        .iter()
        .find(|(name, _)| *name == kind)
        .map(|(_, kind)| *kind);
    known.ok_or_else(|| {
        Invalid(format!(
            "unknown exchange type '{kind}'; there are direct, fanout, topic, headers and x-delayed-message"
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
    flags: ExchangeFlags,
    table: &FieldTable,
) -> Result<ExchangeSettingsPatch> {
    let alternate = Reader::new(table).string("alternate-exchange")?;
    Ok(ExchangeSettingsPatch {
        alternate: Some(alternate.map(|name| exchanges::name(vhost, name)).transpose()?),
        transient: Some(!flags.durable),
        auto_delete: Some(flags.auto_delete),
        internal: Some(flags.internal),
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

/// The priority and the timeout of a consumer.
pub fn consumer(table: &FieldTable) -> Result<(i32, Option<Millis>)> {
    if table.contains_key("x-stream-offset") {
        return Err(invalid("x-stream-offset", "there are no streams"));
    }
    let mut arguments = Reader::new(table);
    let priority = arguments.integer("x-priority", i32::MIN.into()..=i32::MAX.into())?;
    Ok((priority.unwrap_or(0), arguments.span(CONSUMER_TIMEOUT)?))
}

impl<'a> Reader<'a> {
    fn new(table: &'a FieldTable) -> Self {
        Self {
            table,
            read: BTreeMap::new(),
        }
    }

    fn get<T>(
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

    fn integer<T: TryFrom<i64>>(&mut self, name: &str, range: RangeInclusive<i64>) -> Result<Option<T>> {
        let expected = format!("an integer from {} to {}", range.start(), range.end());
        self.get(name, &expected, |value| {
            as_integer(value)
                .filter(|number| range.contains(number))?
                .try_into()
                .ok()
        })
    }

    fn span(&mut self, name: &str) -> Result<Option<Millis>> {
        Ok(self.integer(name, SPANS)?.map(Millis))
    }

    fn string(&mut self, name: &str) -> Result<Option<&'a str>> {
        self.get(name, "a string", as_str)
    }

    fn boolean(&mut self, name: &str) -> Result<Option<bool>> {
        self.get(name, "a boolean", AMQPValue::as_bool)
    }

    fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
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

fn invalid(name: &str, problem: &str) -> Invalid {
    Invalid(format!("invalid arg '{name}': {problem}"))
}
