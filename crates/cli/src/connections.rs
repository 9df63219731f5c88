//! `quorate connections` and `quorate queue consumers`.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{ChannelInfo, ConnectionInfo, ConsumerInfo, Consumers};
use serde_json::json;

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
    /// Also show the channels of AMQP connections, and with --json their client properties
    #[arg(long)]
    details: bool,
    #[command(subcommand)]
    command: Option<ConnectionsCommand>,
}

#[derive(Debug, Subcommand)]
enum ConnectionsCommand {
    /// Close connections, and requeue the messages that their consumers hold
    #[command(after_help = "Example:\n  quorate connections close 5f0c9a1e7b3d2c48 --reason 'stuck worker'")]
    Close {
        /// Ids of the connections, as `quorate connections` lists them
        #[arg(value_name = "ID", required = true)]
        ids: Vec<String>,
        /// Text for the clients and the audit log: up to 1,024 bytes
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

pub(crate) async fn run(args: ConnectionsArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        None => list(args.details, context).await,
        Some(ConnectionsCommand::Close { ids, reason }) => {
            close(ids, &reason.unwrap_or_default(), context).await
        }
    }
}

async fn close(mut ids: Vec<String>, reason: &str, context: &Context) -> Result<(), Failure> {
    let closed = context.client.close_connections(&ids, reason).await?;
    for id in &closed {
        context.output.show(
            || json!({ "id": id, "closed": true }),
            || format!("connection {id} closed\n"),
        )?;
    }
    ids.retain(|id| !closed.contains(id));
    if ids.is_empty() {
        return Ok(());
    }
    Err(Failure::NotFound {
        message: format!("no connection has the id {}", ids.join(" or ")),
        advice: "`quorate connections` lists the open connections".to_owned(),
    })
}

async fn list(with_details: bool, context: &Context) -> Result<(), Failure> {
    let all = match with_details {
        true => context.client.list_connection_details().await?,
        false => context.client.list_connections().await?,
    };
    context.output.show(
        || json::ConnectionList::from(&all),
        || {
            let mut text = connections_text(&all.connections, now_ms()) + &omitted_text(all.omitted);
            for (address, error) in &all.failed {
                text.push_str(&format!("{}\n", escaped_line(&silence_text(address, error))));
            }
            text + &channels_text(&all.connections)
        },
    )
}

fn connections_text(connections: &[ConnectionInfo], now_ms: u64) -> String {
    if connections.is_empty() {
        return "no connections\n".to_owned();
    }
    let columns = [
        ("ID", Align::Left),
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
            connection.id.clone(),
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

fn channels_text(connections: &[ConnectionInfo]) -> String {
    let columns = [
        ("CONNECTION", Align::Left),
        ("CHANNEL", Align::Right),
        ("MODE", Align::Left),
        ("PREFETCH", Align::Right),
        ("LEASED", Align::Right),
        ("UNCONFIRMED", Align::Right),
        ("CONSUMES", Align::Left),
    ];
    let rows: Vec<_> = connections
        .iter()
        .flat_map(|of| {
            of.channel_details
                .iter()
                .map(|channel| channel_row(&of.id, channel))
        })
        .collect();
    if rows.is_empty() {
        return String::new();
    }
    format!("\n{}", table(columns, &rows))
}

fn channel_row(connection: &str, channel: &ChannelInfo) -> [String; 7] {
    let mode = match (channel.confirm, channel.transactional) {
        (true, _) => "confirm",
        (_, true) => "transaction",
        _ => "-",
    };
    let queues: Vec<_> = channel.consumers.iter().map(|it| it.queue.as_str()).collect();
    [
        connection.to_owned(),
        channel.number.to_string(),
        mode.to_owned(),
        channel.prefetch.to_string(),
        channel.unacked.to_string(),
        channel.unconfirmed.to_string(),
        queues.join(", "),
    ]
}

pub(crate) async fn consumers(queue: &str, context: &Context) -> Result<(), Failure> {
    let all = context
        .client
        .list_consumers(queue)
        .await
        .map_err(Failure::of_queue(queue))?;
    context.output.show(
        || json::consumers(queue, &all),
        || consumers_text(&all, now_ms()) + &omitted_text(all.omitted),
    )
}

fn consumers_text(all: &Consumers, now_ms: u64) -> String {
    if all.consumers.is_empty() && all.other_holders.is_empty() {
        return "no consumers\n".to_owned();
    }
    let columns = [
        ("NAME", Align::Left),
        ("NODE", Align::Left),
        ("PREFETCH", Align::Right),
        ("LEASED", Align::Right),
        ("HELD FOR", Align::Right),
        ("SESSION", Align::Left),
        ("LEASE", Align::Left),
        ("CONNECTION", Align::Left),
        ("USER", Align::Left),
        ("ADDRESS", Align::Left),
        ("CONNECTION NAME", Align::Left),
    ];
    let row = |consumer: &ConsumerInfo, is_consumer: bool| {
        let lease = consumer.lease.map_or_else(|| "no timeout".to_owned(), rough);
        let (name, prefetch, lease) = match (is_consumer, consumer.consumer) {
            (true, _) => (
                consumer.name.as_deref().unwrap_or("-"),
                consumer.credit.to_string(),
                lease,
            ),
            (false, 0) => ("(basic.get)", "-".to_owned(), lease),
            (false, _) => ("(cancelled)", "-".to_owned(), "-".to_owned()),
        };
        let held_for = |since| rough(Duration::from_secs(now_ms.saturating_sub(since) / 1000));
        let cell = |of: fn(&ConnectionInfo) -> &str| consumer.connection.as_ref().map_or("-", of).to_owned();
        [
            name.to_owned(),
            node_text(
                consumer.node_id,
                consumer.node_name.as_deref().unwrap_or_default(),
            ),
            prefetch,
            consumer.in_flight.to_string(),
            consumer.held_since_ms.map_or_else(|| "-".to_owned(), held_for),
            consumer.session.to_string(),
            lease,
            cell(|it| &it.id),
            cell(|it| &it.user),
            cell(|it| &it.address),
            cell(|it| it.name.as_deref().unwrap_or("-")),
        ]
    };
    let consumers = all.consumers.iter().map(|it| row(it, true));
    let others = all.other_holders.iter().map(|it| row(it, false));
    table(columns, &consumers.chain(others).collect::<Vec<_>>())
}

pub(crate) fn node_text(node_id: u64, name: &str) -> String {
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
