//! Bindings, with the implicit ones of the default exchange.

use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_node::Reason;
use quorate_node::types::{Binding, Destination, ExchangeView, QueueView, VhostName};
use quorate_rabbitmq::arguments;
use quorate_rabbitmq::declared::{self, Arguments};
use quorate_rabbitmq::exchanges::{DEFAULT_EXCHANGE, name as exchange_name, shown};
use quorate_rabbitmq::table::field_table;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

use super::answer::{Answer, done, not_found};
use super::{Call, exchanges};
use crate::problem::{Problem, Result};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

pub(super) async fn list(call: &Call) -> Answer {
    let mut listing = call.listing()?;
    visit(call, |binding, arguments| {
        listing.add("", &|| json(&binding, &arguments));
    })
    .await?;
    listing.finish().await
}

pub(super) async fn show(call: &Call) -> Answer {
    let (binding, arguments) = with_key(call).await?;
    call.show(json(&binding, &arguments))
}

pub(super) async fn add(call: &Call) -> Answer {
    let vhost = call.vhost().await?;
    let missing = |problem: Problem, (kind, name): (&str, &str)| match problem.status {
        404 => {
            let reason = format!("no {kind} '{name}' in vhost '{vhost}'");
            Problem::with_status(StatusCode::NOT_FOUND, Reason::InvalidArgument, reason)
        }
        _ => problem,
    };
    let source = exchanges::one(call, &call.exchange(&vhost)?).await;
    let source = source.map_err(|problem| missing(problem, ("exchange", call.parameter("exchange"))))?;
    let table = field_table(&call.object("arguments")?);
    let binding = Binding {
        source: source.name,
        destination: destination(call, &vhost)?,
        routing_key: call.text("routing_key")?.unwrap_or_default().to_owned(),
        headers: arguments::header_match(&table, Some(source.kind))?,
    };
    // It is relative to the request's path.
    let location = format!(
        "{}/{}",
        escaped(end(&binding).1),
        escaped(&properties_key(&binding)).replace("%7E", "~")
    );
    exchanges::declare_standard(call, &vhost).await?;
    let bound = call
        .broker
        .execute(declared::bind(binding.clone(), source.kind, &table))
        .await;
    bound.map_err(|error| missing(error.into(), end(&binding)))?;
    Ok((StatusCode::CREATED, [(header::LOCATION, location)]).into_response())
}

pub(super) async fn delete(call: &Call) -> Answer {
    call.broker.unbind(None, with_key(call).await?.0).await?;
    done()
}

async fn with_key(call: &Call) -> Result<(Binding, Arguments)> {
    let (mut all, key) = (Vec::new(), call.parameter("key"));
    visit(call, |binding, arguments| all.push((binding, arguments))).await?;
    let exact = all.iter().position(|(binding, _)| properties_key(binding) == key);
    // Some tools give the routing key without escaping it twice.
    let plain = || {
        all.iter()
            .position(|(binding, _)| binding.headers.is_none() && binding.routing_key == key)
    };
    let place = exact.or_else(plain).ok_or_else(not_found)?;
    Ok(all.swap_remove(place))
}

/// Visits the bindings with the vhost, the source and the destination that the path names, each with its arguments.
async fn visit(call: &Call, mut each: impl FnMut(Binding, Arguments) + Send) -> Result<()> {
    let vhost = call.optional_vhost().await?.unwrap_or_default();
    let to = (call.has("queue") || call.has("to"))
        .then(|| destination(call, &vhost))
        .transpose()?;
    let source = call.has("exchange").then(|| call.exchange(&vhost)).transpose()?;
    if source
        .as_ref()
        .is_none_or(|name| name.as_str() == DEFAULT_EXCHANGE)
    {
        visit_implicit(call, to.as_ref(), &mut each).await?;
    }
    let mut of_source = |source: ExchangeView| {
        let is_selected = |binding: &Binding| to.as_ref().is_none_or(|to| *to == binding.destination);
        for binding in source.bindings.into_iter().filter(is_selected) {
            let stored = source.binding_arguments.get(&binding).map(AsRef::as_ref);
            let arguments = declared::binding_arguments(&binding, source.kind, stored);
            each(binding, arguments);
        }
    };
    match source {
        None => exchanges::visit(call, of_source).await,
        Some(name) => match exchanges::one(call, &name).await {
            Err(problem) if problem.status == 404 => Ok(()),
            source => source.map(&mut of_source),
        },
    }
}

async fn visit_implicit(
    call: &Call,
    to: Option<&Destination>,
    each: &mut (impl FnMut(Binding, Arguments) + Send),
) -> Result<()> {
    let mut bind = |queue: QueueView| {
        let vhost = VhostName::new(queue.name.vhost()).unwrap_or_default();
        if let Ok(source) = exchange_name(&vhost, "")
            && call.selects("vhost", vhost.as_str())
            && super::tags::lists_definitions(call, &vhost)
            && !queue.settings.is_internal()
        {
            let binding = Binding {
                source,
                routing_key: queue.name.to_string(),
                destination: Destination::Queue(queue.name),
                headers: None,
            };
            each(binding, Arguments::new());
        }
    };
    match to {
        Some(Destination::Queue(name)) => match call.broker.queue(name).await {
            Err(error) if error.reason() == Reason::QueueNotFound => {}
            found => bind(found?.1),
        },
        Some(Destination::Exchange(_)) => {}
        None => call.broker.visit_queues(bind).await?,
    }
    Ok(())
}

fn destination(call: &Call, vhost: &VhostName) -> Result<Destination> {
    Ok(match call.has("queue") {
        true => Destination::Queue(call.queue(vhost)?),
        false => Destination::Exchange(exchange_name(vhost, call.parameter("to"))?),
    })
}

/// The type and the name of the destination.
fn end(binding: &Binding) -> (&'static str, &str) {
    match &binding.destination {
        Destination::Queue(name) => ("queue", name.as_str()),
        Destination::Exchange(name) => ("exchange", name.as_str()),
    }
}

/// Distinguishes the bindings between two ends. Terraform stores it, so it must not change between releases.
fn properties_key(binding: &Binding) -> String {
    let key = escaped(&binding.routing_key).replace("%20", "+");
    match &binding.headers {
        None if key.is_empty() => "~".to_owned(),
        None => key,
        Some(wanted) => format!(
            "{key}~{:016x}",
            xxh3_64(json!([wanted.any, wanted.headers]).to_string().as_bytes())
        ),
    }
}

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn json(binding: &Binding, arguments: &Arguments) -> Value {
    let (destination_type, destination) = end(binding);
    json!({
        "vhost": binding.source.vhost(),
        "source": shown(binding.source.as_str()),
        "destination": destination,
        "destination_type": destination_type,
        "routing_key": binding.routing_key,
        "arguments": arguments,
        "properties_key": properties_key(binding),
    })
}
