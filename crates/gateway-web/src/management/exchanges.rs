//! Exchanges.
//!
//! A vhost gets RabbitMQ's standard exchanges with the first write that may need them. Reads show them before that too.

use std::collections::BTreeMap;

use quorate_node::Reason;
use quorate_node::activity::{Count, Counts, Rows};
use quorate_node::broker::undeclared;
use quorate_node::types::{Command, ExchangeName, ExchangeView, VhostName};
use quorate_rabbitmq::arguments::{self, ExchangeFlags};
use quorate_rabbitmq::declared;
use quorate_rabbitmq::exchanges::{RESERVED_PREFIX, name as exchange_name, shown, standard};
use quorate_rabbitmq::table::field_table;
use serde_json::{Value, json};

use super::answer::{Answer, done, stored};
use super::{Call, stats};
use crate::problem::{Problem, Result};

/// Exchanges that are copied from the state at a time.
const PAGE_SIZE: usize = 250;

pub(super) async fn list(call: &Call) -> Answer {
    let mut listing = call.listing()?;
    let counts = call.broker.counts_of_cluster(Rows::Exchanges).await;
    visit(call, |it| {
        listing.add(shown(it.name.as_str()), &|| json(&it, counts.as_ref()));
    })
    .await?;
    listing.finish().await
}

pub(super) async fn show(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    let exchange = one(call, &call.exchange(&vhost)?).await?;
    let counts = call
        .broker
        .counts_of_cluster(Rows::Exchange(exchange.name.clone()))
        .await;
    call.show(json(&exchange, counts.as_ref()))
}

pub(super) async fn put(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    let (name, table) = (call.exchange(&vhost)?, field_table(&call.object("arguments")?));
    let kind = arguments::exchange_kind(call.text("type")?.unwrap_or("direct"), &table)?;
    let flags = ExchangeFlags {
        durable: call.flag("durable")?.unwrap_or(false),
        auto_delete: call.flag("auto_delete")?.unwrap_or(false),
        internal: call.flag("internal")?.unwrap_or(false),
    };
    let settings = arguments::exchange_settings(&vhost, kind, flags, &table)?;
    if name.as_str().starts_with(RESERVED_PREFIX) && standard(&vhost).all(|(known, ..)| known != name) {
        return Err(reserved(name.as_str()));
    }
    declare_standard(call, &vhost).await?;
    stored(call.broker.declare_exchange(None, name, kind, settings).await?.1)
}

pub(super) async fn delete(call: &Call) -> Answer {
    let name = call.exchange(&call.vhost().await?)?;
    if name.as_str().starts_with(RESERVED_PREFIX) {
        return Err(reserved(name.as_str()));
    }
    let command = match call.asks("if-unused") {
        true => Command::DeleteExchangeIfNoSource { name },
        if_unused => Command::DeleteExchange { name, if_unused },
    };
    call.broker.execute(command).await?;
    done()
}

pub(super) async fn declare_standard(call: &Call, vhost: &VhostName) -> Result<()> {
    Ok(call.broker.declare_standard_exchanges(vhost).await?)
}

pub(super) fn reserved(name: &str) -> Problem {
    Problem::new(
        Reason::AccessRefused,
        format!("name '{name}' contains reserved prefix '{RESERVED_PREFIX}*'"),
    )
}

/// Visits the exchanges of the path's vhost or of all, each vhost's by their shown names. It copies a page at a time.
pub(super) async fn visit(call: &Call, mut each: impl FnMut(ExchangeView)) -> Result<()> {
    let vhosts = match call.optional_vhost().await? {
        Some(vhost) => vec![vhost],
        None => call.broker.vhosts().await?.1,
    };
    for vhost in vhosts
        .into_iter()
        .filter(|vhost| super::tags::lists_definitions(call, vhost))
    {
        let views = standard(&vhost).filter_map(|(name, ..)| Some((name.clone(), undeclared(&name)?)));
        let mut standard = BTreeMap::from_iter(views);
        // Its shown name is empty, so it comes first.
        let default = exchange_name(&vhost, "")?;
        let found = match call.broker.may_inspect_exchange(&default) {
            true => match call.broker.exchange(&default).await {
                // The vhost has been deleted since it was listed.
                Err(error) if error.reason() == Reason::ExchangeNotFound => continue,
                found => Some(found?.1),
            },
            false => None,
        };
        found
            .or(standard.remove(&default))
            .into_iter()
            .for_each(&mut each);
        let mut after = None;
        loop {
            let (_, page) = call.broker.exchanges(&vhost, after.as_ref(), PAGE_SIZE).await?;
            after = page.get(PAGE_SIZE - 1).map(|last| last.name.clone());
            for exchange in page.into_iter().filter(|it| it.name != default) {
                standard.remove(&exchange.name);
                let later = standard.split_off(&exchange.name);
                std::mem::replace(&mut standard, later)
                    .into_values()
                    .for_each(&mut each);
                each(exchange);
            }
            if after.is_none() {
                break;
            }
        }
        standard.into_values().for_each(&mut each);
    }
    Ok(())
}

pub(super) async fn one(call: &Call, name: &ExchangeName) -> Result<ExchangeView> {
    Ok(call.broker.exchange(name).await?.1)
}

fn json(exchange: &ExchangeView, counts: Option<&Counts>) -> Value {
    let mut message_stats = json!({ "publish_in": 0 });
    if let Some(counts) = counts {
        let counted = counts.exchanges.get(&exchange.name).cloned().unwrap_or_default();
        message_stats = stats::fields(
            &counted,
            &[("publish_in", Count::Published), ("publish_out", Count::Routed)],
        );
    }
    // The state's count survives a restart, but leaves out what goes straight to a queue.
    stats::raise(&mut message_stats, "publish_in", exchange.received);
    let settings = &exchange.settings;
    json!({
        "name": shown(exchange.name.as_str()),
        "vhost": exchange.name.vhost(),
        "type": declared::exchange_type(exchange.kind, settings),
        "durable": !settings.transient,
        "auto_delete": settings.auto_delete,
        "internal": settings.internal,
        "arguments": declared::exchange_arguments(settings),
        "policy": exchange.policies.regular.as_ref().map(|policy| policy.id.name.as_str()),
        "placement": settings.placement.as_ref().map(ToString::to_string),
        "message_stats": message_stats,
    })
}
