//! Measures the resident memory that each further queued message takes on a node, for several kinds of message.
//!
//! ```text
//! just measure message-memory
//! ```
//!
//! Each kind gets a new node. The figure is the growth between a third of the messages and all of them, which leaves out the
//! log's and the caches' fixed memory.

use std::time::Duration;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Binding, ExchangeKind, Message};
use quorate_test_cluster::Cluster;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// How many messages, in thousands
    #[arg(long, default_value_t = 3_000, value_parser = clap::value_parser!(u64).range(3..))]
    thousands: u64,
    /// Storage engine for the Raft log
    #[arg(long, default_value = "sled", value_parser = ["sled", "segments"])]
    log_engine: String,
    /// The kinds to measure; all by default
    #[arg(value_enum)]
    kinds: Vec<Kind>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// A body and nothing else
    Plain,
    /// 19 headers, as a Celery task has, in a queue with a dead-letter exchange
    Task,
    /// One of ten priorities
    Priority,
    /// A delay of a day
    Delay,
    /// One of 1,000 groups
    SharedGroup,
    /// A group of its own
    OwnGroup,
    /// A dedup id
    DedupId,
}

/// Messages in one request.
const BATCH: u64 = 1_000;

#[tokio::main]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let is_wanted = |kind: &&Kind| arguments.kinds.is_empty() || arguments.kinds.contains(kind);
    for kind in Kind::value_variants().iter().filter(is_wanted) {
        println!("{kind:?}: {} bytes", measure(*kind, &arguments).await?);
    }
    Ok(())
}

async fn measure(kind: Kind, arguments: &Arguments) -> Result<u64> {
    let cluster = Cluster::builder(1)
        .default_threads()
        .log_engine(&arguments.log_engine)
        .start()
        .await?;
    let client = cluster.client().await?;
    client
        .declare_exchange("failed", ExchangeKind::Direct)
        .send()
        .await?;
    client.declare_queue("dead").send().await?;
    client
        .bind(Binding::new("failed", "dead").routing_key("jobs"))
        .await?;
    match kind {
        Kind::Task => client.declare_queue("jobs").dead_letter_exchange("failed"),
        _ => client.declare_queue("jobs"),
    }
    .send()
    .await?;
    let resident_after = async |batches| {
        let publish = |batch: u64| {
            client.publish_all(
                "jobs",
                (batch * BATCH..(batch + 1) * BATCH).map(move |it| kind.message(it)),
            )
        };
        let published = stream::iter(batches).map(publish).buffer_unordered(2);
        published.try_for_each(async |_| Ok(())).await?;
        anyhow::Ok(cluster.usage().await?[0].resident_bytes)
    };
    let (third, all) = (arguments.thousands / 3, arguments.thousands);
    let before = resident_after(0..third).await?;
    Ok(resident_after(third..all).await?.saturating_sub(before) / ((all - third) * BATCH))
}

impl Kind {
    /// Groups and ids have the 36 bytes of a UUID.
    fn message(self, number: u64) -> Message {
        let (message, label) = (Message::new(vec![b'x'; 100]), |of: u64| format!("{of:036}"));
        match self {
            Self::Plain => message,
            Self::Task => (0..18).fold(
                message.routing_key("jobs").header("id", label(number)),
                |message, field| message.header(format!("field_{field}"), "v".repeat(3 + 2 * field)),
            ),
            Self::Priority => message.priority((number % 10) as u32),
            Self::Delay => message.delay(Duration::from_secs(24 * 60 * 60)),
            Self::SharedGroup => message.group(label(number % 1_000)),
            Self::OwnGroup => message.group(label(number)),
            Self::DedupId => message.dedup_id(label(number)),
        }
    }
}
