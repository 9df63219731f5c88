//! `quorate cluster history`, `quorate queue history` and `quorate cluster events`.

use clap::Args;
use clap::builder::PossibleValuesParser;
use quorate_client::monitoring::{EVENT_KINDS, Event, History, Range, Sample};

use crate::body::escaped_line;
use crate::exit::Failure;
use crate::options::Context;
use crate::status::silence_text;
use crate::table::{Align, table};
use crate::timestamp::timestamp_text;

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// How far back: 10m, 1h or 1d
    #[arg(long, default_value = "10m")]
    range: Range,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Only events of these kinds
    #[arg(long, value_name = "KIND,…", value_delimiter = ',', value_parser = PossibleValuesParser::new(EVENT_KINDS))]
    kind: Vec<String>,
    /// Maximum number of events
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
}

pub(crate) async fn history(
    queue: Option<&str>,
    args: HistoryArgs,
    context: &Context,
) -> Result<(), Failure> {
    let history = context.client.history(queue, args.range).await;
    let history = match queue {
        Some(queue) => history.map_err(Failure::of_queue(queue))?,
        None => history?,
    };
    context.output.show(|| &history, || history_text(&history))
}

fn history_text(history: &History) -> String {
    if history.samples.is_empty() {
        return "no samples yet; a node takes one every 5 seconds while there is a leader\n".to_owned();
    }
    let mut columns = [
        "TIME",
        "IN/S",
        "OUT/S",
        "ACKED/S",
        "REDELIVERED/S",
        "READY",
        "DELAYED",
        "LEASED",
        "DEAD",
        "UNROUTABLE/S",
    ]
    .map(|title| (title, Align::Right));
    columns[0].1 = Align::Left;
    let row = |sample: &Sample| {
        [
            timestamp_text(sample.at_ms),
            format!("{:.1}", sample.in_per_second),
            format!("{:.1}", sample.out_per_second),
            format!("{:.1}", sample.acked_per_second),
            format!("{:.1}", sample.redelivered_per_second),
            sample.ready.to_string(),
            sample.delayed.to_string(),
            sample.leased.to_string(),
            sample.dead.to_string(),
            (sample.unroutable_per_second).map_or_else(|| "-".to_owned(), |rate| format!("{rate:.1}")),
        ]
    };
    table(columns, &history.samples.iter().map(row).collect::<Vec<_>>())
}

pub(crate) async fn events(args: EventsArgs, context: &Context) -> Result<(), Failure> {
    let all = context.client.events(&args.kind, args.limit).await?;
    let columns = ["TIME", "SEEN BY", "KIND", "EVENT"].map(|title| (title, Align::Left));
    let row = |event: &Event| {
        [
            timestamp_text(event.at_ms),
            event.node_name.clone(),
            event.kind.clone(),
            event.message.clone(),
        ]
    };
    context.output.show(
        || &all,
        || {
            let mut text = table(columns, &all.events.iter().map(row).collect::<Vec<_>>());
            text.extend(
                all.failed
                    .iter()
                    .map(|(address, error)| escaped_line(&silence_text(address, error)) + "\n"),
            );
            text
        },
    )
}
