//! `quorate exchange …`

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use futures_util::StreamExt as _;
use quorate_client::{ExchangeInfo, ExchangeKind, ExchangeSettings};
use serde_json::json;

use crate::binding;
use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};
use crate::policy;
use crate::table::{Align, indented, pairs, table};
use crate::values::{duration, header, span};

/// Arguments of `exchange`.
#[derive(Debug, Args)]
pub struct ExchangeArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: ExchangeCommand,
}

#[derive(Debug, Subcommand)]
enum ExchangeCommand {
    /// Create an exchange, or check that the existing one has this kind and these settings
    #[command(after_help = "Example:\n  quorate exchange declare orders --kind topic --dedup-window 5m")]
    Declare {
        /// Name of the exchange: 1 to 255 bytes
        exchange: String,
        /// How messages are matched to bindings
        #[arg(long)]
        kind: KindArg,
        /// Placement in which it routes, root = none; `placement move` changes it [new exchange: that of its links, policy or vhost]
        #[arg(long, value_name = "NAME")]
        placement: Option<String>,
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// List all exchanges with their routing counts
    #[command(after_help = "Example:\n  quorate exchange list")]
    List,
    /// Show settings, counts and bindings of an exchange
    #[command(after_help = "Example:\n  quorate exchange show orders")]
    Show {
        /// Name of the exchange
        exchange: String,
    },
    /// List the queues that a message would reach, without publishing it
    #[command(after_help = "Example:\n  quorate exchange route orders order.placed.eu")]
    Route {
        /// Name of the exchange
        exchange: String,
        /// Routing key of the message
        #[arg(default_value = "")]
        routing_key: String,
        /// Header of the message; may be repeated
        #[arg(long, value_name = "NAME=VALUE", value_parser = header)]
        header: Vec<(String, String)>,
    },
    /// Change settings of an exchange
    #[command(
        mut_group("SettingsArgs", |settings| settings.required(true)),
        after_help = "Example:\n  quorate exchange update orders --alternate unrouted",
    )]
    Update {
        /// Name of the exchange
        exchange: String,
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// Delete an exchange and all bindings from and to it
    #[command(after_help = "Example:\n  quorate exchange delete orders --if-unused")]
    Delete {
        /// Name of the exchange
        exchange: String,
        /// Refuse if the exchange is the source or destination of a binding
        #[arg(long)]
        if_unused: bool,
    },
}

#[derive(Debug, Args)]
struct SettingsArgs {
    /// Exchange that receives unroutable messages; '' = none [new exchange: '']
    #[arg(long, value_name = "EXCHANGE")]
    alternate: Option<String>,
    /// How long dedup ids are kept; 0s = no deduplication [new exchange: 0s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    dedup_window: Option<Duration>,
    /// Maximum number of dedup ids kept, oldest evicted first: 1 to 1,000,000 [new exchange: 100,000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    dedup_max_ids: Option<u32>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KindArg {
    /// Route to bindings whose key equals the routing key
    Direct,
    /// Route to all bindings
    Fanout,
    /// Route to bindings whose pattern matches the routing key: * is one word, # any number of words
    Topic,
    /// Route to bindings that match the message's headers
    Headers,
    /// Route to one binding by a hash of the routing key; a binding's key is its weight
    #[value(name = "x-consistent-hash", alias = "consistent-hash")]
    ConsistentHash,
    /// Route to one binding: the hash of the routing key, modulo the number of bindings
    #[value(name = "x-modulus-hash", alias = "modulus-hash")]
    ModulusHash,
    /// Route to one of the bound queues, at random
    #[value(name = "x-local-random", alias = "local-random")]
    LocalRandom,
}

pub(crate) async fn run(args: ExchangeArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        ExchangeCommand::Declare {
            exchange,
            kind,
            placement,
            settings,
        } => declare(&exchange, kind.into(), placement, settings.into(), context).await,
        ExchangeCommand::List => list(context).await,
        ExchangeCommand::Show { exchange } => show(&exchange, context).await,
        ExchangeCommand::Route {
            exchange,
            routing_key,
            header,
        } => {
            let route = context
                .client
                .preview_route(&exchange, &routing_key, header.into_iter().collect());
            let route = route.await.map_err(Failure::of_exchange(&exchange))?;
            context.output.show(
                || &route,
                || match route.queues.is_empty() {
                    true => "no queue would get the message\n".to_owned(),
                    false => route.queues.join("\n") + "\n",
                },
            )
        }
        ExchangeCommand::Update { exchange, settings } => update(&exchange, settings.into(), context).await,
        ExchangeCommand::Delete { exchange, if_unused } => delete(&exchange, if_unused, context).await,
    }
}

async fn declare(
    exchange: &str,
    kind: ExchangeKind,
    placement: Option<String>,
    settings: ExchangeSettings,
    context: &Context,
) -> Result<(), Failure> {
    let mut call = context.client.declare_exchange(exchange, kind).settings(settings);
    if let Some(placement) = placement {
        call = call.placement(placement);
    }
    let declared = call.send().await.map_err(Failure::of_exchange(exchange))?;
    context.output.show(
        || {
            json::with_commit(
                json!({ "exchange": exchange, "created": declared.created }),
                &declared.commit,
            )
        },
        || match declared.created {
            true => format!("exchange {exchange} created\n"),
            false => format!("exchange {exchange} already exists with this kind and these settings\n"),
        },
    )
}

async fn list(context: &Context) -> Result<(), Failure> {
    let mut exchanges = context.client.list_exchange_details();
    let mut rows = Vec::new();
    while let Some(exchange) = exchanges.next().await {
        let exchange = exchange?;
        if context.output.is_json() {
            context.output.line(&json::exchange_details(&exchange))?;
        } else {
            rows.push(row(&exchange.info, exchange.policies.policy));
        }
    }
    if context.output.is_json() {
        return Ok(());
    }
    if rows.is_empty() {
        let hint =
            context.hint("no exchanges; create one with `quorate exchange declare NAME --kind direct`");
        note!("{hint}");
        return Ok(());
    }
    context.output.text(&list_text(&rows))
}

fn row(exchange: &ExchangeInfo, policy: Option<String>) -> [String; 7] {
    [
        exchange.name.clone(),
        kind_text(exchange).to_owned(),
        exchange.bindings.len().to_string(),
        exchange.received.to_string(),
        exchange.unroutable.to_string(),
        exchange.duplicates.to_string(),
        policy.unwrap_or_default(),
    ]
}

fn list_text(rows: &[[String; 7]]) -> String {
    let columns = [
        ("EXCHANGE", Align::Left),
        ("KIND", Align::Left),
        ("BINDINGS", Align::Right),
        ("RECEIVED", Align::Right),
        ("UNROUTABLE", Align::Right),
        ("DUPLICATES", Align::Right),
        ("POLICY", Align::Left),
    ];
    table(columns, rows)
}

fn kind_text(exchange: &ExchangeInfo) -> &'static str {
    exchange.kind.map_or("unknown", ExchangeKind::as_str)
}

async fn show(exchange: &str, context: &Context) -> Result<(), Failure> {
    let call = context.client.exchange_details(exchange);
    let details = call.await.map_err(Failure::of_exchange(exchange))?;
    context.output.show(
        || json::exchange_details(&details),
        || show_text(&details.info, details.placement.as_deref()) + &policy::sources_text(&details.policies),
    )
}

fn show_text(exchange: &ExchangeInfo, placement: Option<&str>) -> String {
    let settings = &exchange.settings;
    let alternate = settings.alternate_exchange.as_deref();
    let mut about = vec![
        ("exchange", exchange.name.clone()),
        ("kind", kind_text(exchange).to_owned()),
        (
            "alternate",
            match alternate.filter(|name| !name.is_empty()) {
                Some(name) => format!("exchange {name}"),
                None => "none".to_owned(),
            },
        ),
        ("dedup", dedup_text(settings.dedup_window, settings.dedup_max_ids)),
        ("received", exchange.received.to_string()),
        ("unroutable", exchange.unroutable.to_string()),
        ("duplicates", exchange.duplicates.to_string()),
    ];
    about.extend(placement.map(|name| ("placement", name.to_owned())));
    let about = pairs(&about);
    if exchange.bindings.is_empty() {
        return format!("{about}\nno bindings\n");
    }
    format!(
        "{about}\nbindings\n{}",
        indented(&binding::list_text(&exchange.bindings))
    )
}

/// Formats the deduplication settings.
pub(crate) fn dedup_text(window: Option<Duration>, max_ids: Option<u32>) -> String {
    match (window, max_ids) {
        (None | Some(Duration::ZERO), _) => "off".to_owned(),
        (Some(window), None) => span(window),
        (Some(window), Some(max_ids)) => format!("{}, up to {max_ids} ids", span(window)),
    }
}

async fn update(exchange: &str, settings: ExchangeSettings, context: &Context) -> Result<(), Failure> {
    let call = context.client.update_exchange(exchange).settings(settings);
    let commit = call.send().await.map_err(Failure::of_exchange(exchange))?;
    context.output.show(
        || json::with_commit(json!({ "exchange": exchange }), &commit),
        || format!("exchange {exchange} updated\n"),
    )
}

async fn delete(exchange: &str, if_unused: bool, context: &Context) -> Result<(), Failure> {
    let mut call = context.client.delete_exchange(exchange);
    if if_unused {
        call = call.if_unused();
    }
    let commit = call.send().await.map_err(Failure::of_exchange(exchange))?;
    context.output.show(
        || json::with_commit(json!({ "exchange": exchange }), &commit),
        || format!("exchange {exchange} deleted\n"),
    )
}

impl From<KindArg> for ExchangeKind {
    fn from(kind: KindArg) -> Self {
        match kind {
            KindArg::Direct => Self::Direct,
            KindArg::Fanout => Self::Fanout,
            KindArg::Topic => Self::Topic,
            KindArg::Headers => Self::Headers,
            KindArg::ConsistentHash => Self::ConsistentHash,
            KindArg::ModulusHash => Self::ModulusHash,
            KindArg::LocalRandom => Self::LocalRandom,
        }
    }
}

impl From<SettingsArgs> for ExchangeSettings {
    fn from(args: SettingsArgs) -> Self {
        Self {
            alternate_exchange: args.alternate,
            dedup_window: args.dedup_window,
            dedup_max_ids: args.dedup_max_ids,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::{Binding, Destination, HeaderMatch};

    use super::*;
    use crate::test_views::view;

    fn orders() -> ExchangeInfo {
        view!(ExchangeInfo {
            name: "orders".to_owned(),
            kind: Some(ExchangeKind::Topic),
            settings: ExchangeSettings {
                alternate_exchange: Some("unrouted".to_owned()),
                dedup_window: Some(Duration::from_secs(300)),
                dedup_max_ids: Some(1_000),
            },
            received: 7,
            unroutable: 1,
            duplicates: 2,
            bindings: vec![
                Binding::new("orders", "invoices").routing_key("*.paid"),
                Binding::new("orders", Destination::exchange("audit"))
                    .headers(HeaderMatch::any().header("eu", "yes").present("vat")),
            ],
        })
    }

    #[test]
    fn an_exchange_is_listed_on_a_line() {
        let expected = "\
EXCHANGE  KIND   BINDINGS  RECEIVED  UNROUTABLE  DUPLICATES  POLICY
orders    topic         2         7           1           2  spare
";
        assert_eq!(list_text(&[row(&orders(), Some("spare".to_owned()))]), expected);
    }

    #[test]
    fn an_exchange_is_shown_with_its_bindings() {
        let expected = "\
exchange    orders
kind        topic
alternate   exchange unrouted
dedup       5m, up to 1000 ids
received    7
unroutable  1
duplicates  2

bindings
  TO              KEY     HEADERS
  queue invoices  *.paid
  exchange audit          any of: eu=yes, vat present
";
        assert_eq!(show_text(&orders(), None), expected);
        let text = show_text(&ExchangeInfo::default(), Some("shop"));
        assert!(text.ends_with("\nplacement   shop\n\nno bindings\n"), "{text}");
    }

    #[test]
    fn an_exchange_in_json() {
        let value = json!(json::exchange(&orders()));
        assert_eq!(value["kind"], "topic");
        assert_eq!(value["settings"]["dedup_window_ms"], 300_000);
        assert_eq!(
            value["bindings"][0],
            json!({
                "source": "orders", "destination": "queue", "name": "invoices", "routing_key": "*.paid", "headers": null,
            })
        );
        assert_eq!(
            value["bindings"][1]["headers"],
            json!({ "any": true, "headers": { "eu": "yes" }, "present": ["vat"] })
        );
    }
}
