//! Exchanges.
//!
//! A vhost gets RabbitMQ's standard exchanges with the first write that may need them. Reads show them before that too.

use quorate_node::Reason;
use quorate_node::types::{Command, ExchangeName, ExchangeSettings, ExchangeView, Policies, VhostName};
use quorate_rabbitmq::arguments::{self, ExchangeFlags};
use quorate_rabbitmq::declared;
use quorate_rabbitmq::exchanges::{RESERVED_PREFIX, shown, standard};
use quorate_rabbitmq::table::field_table;
use serde_json::{Value, json};

use super::Call;
use super::answer::{Answer, done, stored};
use crate::problem::{Problem, Result};

/// Exchanges that are copied from the state at a time.
const PAGE_SIZE: usize = 250;

pub(super) async fn list(call: &Call) -> Answer {
    let name = |exchange: &ExchangeView| shown(exchange.name.as_str()).to_owned();
    call.list_of(all(call).await?, name, json).await
}

pub(super) async fn show(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    call.show(json(&one(call, &vhost, &call.exchange(&vhost)?).await?))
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

/// The exchanges of the path's vhost, or of all vhosts.
pub(super) async fn all(call: &Call) -> Result<Vec<ExchangeView>> {
    let vhosts = match call.optional_vhost().await? {
        Some(vhost) => vec![vhost],
        None => call.broker.vhosts().await?.1,
    };
    let mut all = Vec::new();
    for vhost in vhosts {
        let (mut found, mut after) = (Vec::new(), None);
        loop {
            let (_, page) = call.broker.exchanges(&vhost, after.as_ref(), PAGE_SIZE).await?;
            after = page.get(PAGE_SIZE - 1).map(|last| last.name.clone());
            found.extend(page);
            if after.is_none() {
                break;
            }
        }
        found.extend(undeclared(&vhost));
        found.sort_by(|one, other| shown(one.name.as_str()).cmp(shown(other.name.as_str())));
        found.dedup_by(|one, other| one.name == other.name);
        all.append(&mut found);
    }
    Ok(all)
}

pub(super) async fn one(call: &Call, vhost: &VhostName, name: &ExchangeName) -> Result<ExchangeView> {
    match call.broker.exchange(name).await {
        Err(error) if error.reason() == Reason::ExchangeNotFound => Ok(undeclared(vhost)
            .find(|exchange| exchange.name == *name)
            .ok_or(error)?),
        found => Ok(found?.1),
    }
}

/// The standard exchanges before their first use.
fn undeclared(vhost: &VhostName) -> impl Iterator<Item = ExchangeView> {
    standard(vhost).map(|(name, kind, patch)| ExchangeView {
        name,
        kind,
        settings: ExchangeSettings::default().patched(&patch),
        policies: Policies::default(),
        received: 0,
        unroutable: 0,
        duplicates: 0,
        bindings: Vec::new(),
    })
}

fn json(exchange: &ExchangeView) -> Value {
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
        "message_stats": { "publish_in": exchange.received },
    })
}
