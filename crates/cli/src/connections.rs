//! `quorate connections` and `quorate queue consumers`.

use std::time::Duration;

use clap::Args;
use quorate_client::{ConnectionInfo, ConsumerInfo, Member};

use crate::body::escaped_line;
use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};
use crate::status::silence_text;
use crate::table::{Align, table};
use crate::timestamp::{now_ms, rough};

/// Arguments of `connections`.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  quorate connections")]
pub struct ConnectionsArgs {
    #[command(flatten)]
    pub(crate) options: Options,
}

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let all = context.client.list_connections().await?;
    context.output.show(
        || json::connections(&all),
        || {
            let mut text = connections_text(&all.connections, now_ms()) + &omitted_text(all.omitted);
            for (address, error) in &all.failed {
                text.push_str(&format!("{}\n", escaped_line(&silence_text(address, error))));
            }
            text
        },
    )
}

fn connections_text(connections: &[ConnectionInfo], now_ms: u64) -> String {
    if connections.is_empty() {
        return "no connections\n".to_owned();
    }
    let columns = [
        ("NODE", Align::Left),
        ("PROTOCOL", Align::Left),
        ("USER", Align::Left),
        ("VHOST", Align::Left),
        ("ADDRESS", Align::Left),
        ("NAME", Align::Left),
        ("CHANNELS", Align::Right),
        ("AGE", Align::Right),
        ("STATE", Align::Left),
    ];
    let row = |connection: &ConnectionInfo| {
        [
            node_text(connection.node_id, &connection.node_name),
            connection.protocol.clone(),
            connection.user.clone(),
            connection.vhost.clone(),
            connection.address.clone(),
            connection.name.clone().unwrap_or_else(|| "-".to_owned()),
            connection.channels.to_string(),
            rough(Duration::from_millis(
                now_ms.saturating_sub(connection.connected_at_ms),
            )),
            match &connection.blocked {
                Some(why) => format!("blocked: {why}"),
                None => "open".to_owned(),
            },
        ]
    };
    table(columns, &connections.iter().map(row).collect::<Vec<_>>())
}

pub(crate) async fn consumers(queue: &str, context: &Context) -> Result<(), Failure> {
    let all = context
        .client
        .list_consumers(queue)
        .await
        .map_err(Failure::of_queue(queue))?;
    // Without the members, a node is shown by its id.
    let members = context
        .client
        .cluster()
        .status()
        .await
        .unwrap_or_default()
        .members;
    context.output.show(
        || json::consumers(queue, &all),
        || consumers_text(&all.consumers, &members) + &omitted_text(all.omitted),
    )
}

fn consumers_text(consumers: &[ConsumerInfo], members: &[Member]) -> String {
    if consumers.is_empty() {
        return "no consumers\n".to_owned();
    }
    let columns = [
        ("NAME", Align::Left),
        ("NODE", Align::Left),
        ("CREDIT", Align::Right),
        ("IN FLIGHT", Align::Right),
        ("SESSION", Align::Left),
    ];
    let row = |consumer: &ConsumerInfo| {
        let member = members.iter().find(|member| member.node_id == consumer.node_id);
        [
            consumer.name.clone().unwrap_or_else(|| "-".to_owned()),
            node_text(consumer.node_id, member.map_or("", |member| &member.name)),
            consumer.credit.to_string(),
            consumer.in_flight.to_string(),
            consumer.session.to_string(),
        ]
    };
    table(columns, &consumers.iter().map(row).collect::<Vec<_>>())
}

fn node_text(node_id: u64, name: &str) -> String {
    match name {
        "" => node_id.to_string(),
        name => name.to_owned(),
    }
}

fn omitted_text(count: u64) -> String {
    match count {
        0 => String::new(),
        count => format!("and {count} more, which are not shown\n"),
    }
}
