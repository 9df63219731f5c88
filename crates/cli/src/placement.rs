//! `quorate placement …`

pub(crate) mod moves;
pub(crate) mod progress;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use quorate_client::Client;
use quorate_client::placement::{Placement, Replica, Shard};
use serde_json::json;

use self::progress::Progress;
use crate::body::escaped_line;
use crate::exit::{Class, Failure, quoted};
use crate::json;
use crate::json::monitoring::Extended;
use crate::options::{Context, Options};
use crate::table::{Align, pairs, table, wrapped};
use crate::values::bytes;

/// Arguments of `placement`.
#[derive(Debug, Args)]
pub struct PlacementArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: PlacementCommand,
}

#[derive(Debug, Subcommand)]
enum PlacementCommand {
    /// Create a placement, unless it exists, and wait until queues can be declared in it
    #[command(after_help = "Example:\n  quorate placement create orders --partitions 6")]
    Create {
        /// Name of the placement: 1 to 255 bytes
        name: String,
        /// Number of partitions, each a Raft group: 1 to 64; for another number later, move the queues to another placement
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = partitions)]
        partitions: u32,
        /// Replicas of each partition: 3 survive the loss of one node, and 5 that of two [default: 3]
        #[arg(long, value_name = "N", value_parser = PossibleValuesParser::new(["3", "5"]).try_map(|it| it.parse::<u32>()))]
        replicas: Option<u32>,
    },
    /// List all placements
    #[command(after_help = "Example:\n  quorate placement list")]
    List,
    /// Show the shards of a placement and their replicas
    #[command(after_help = "Example:\n  quorate placement show orders")]
    Show {
        /// Name of the placement
        name: String,
    },
    /// Delete a placement that no queue, exchange, policy or vhost uses
    #[command(after_help = "Example:\n  quorate placement delete orders")]
    Delete {
        /// Name of the placement
        name: String,
    },
    /// Move queues, with all that is linked to them, to another placement while their clients stay connected
    #[command(
        after_help = "Examples:\n  quorate placement move jobs --to orders --dry-run\n  \
                      quorate placement move jobs --to orders --max-pause 30s\n  \
                      quorate placement move --all --to orders --vhost shop\n  quorate placement move --cancel"
    )]
    Move(moves::MoveArgs),
    /// Set the placement of the queues and exchanges that are declared in the vhost without one; existing ones stay
    #[command(
        after_help = "Examples:\n  quorate placement default orders --vhost shop\n  quorate placement default root"
    )]
    Default {
        /// Name of the placement, or root for none
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
}

/// How long `create` waits for the shards, unless `--timeout` is given.
const READY_WITHIN: Duration = Duration::from_secs(30);

pub(crate) async fn run(args: PlacementArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        PlacementCommand::Create {
            name,
            partitions,
            replicas,
        } => create(&name, partitions, replicas, context).await,
        PlacementCommand::List => list(context).await,
        PlacementCommand::Show { name } => {
            let all = context.client.cluster().placements().await?;
            let placement = all.get(&name).ok_or_else(|| not_found(&name))?;
            let running = all.running_move.as_ref();
            let more = running.map(|it| json!({ "running_move": it }));
            let moving = running.map(|it| format!("\n{}\n", moves::running_text(it)));
            context.output.show(
                || Extended {
                    base: placement,
                    more,
                },
                || show_text(placement) + &wrapped(&moving.unwrap_or_default()),
            )
        }
        PlacementCommand::Delete { name } => {
            context.client.cluster().delete_placement(&name).await?;
            context.output.show(
                || json::PlacementDeleted { name: name.clone() },
                || format!("placement {name} deleted\n"),
            )
        }
        PlacementCommand::Move(args) => moves::run(args, context).await,
        PlacementCommand::Default { name } => set_default(name, context).await,
    }
}

/// A paragraph for each problem, with its shards and its repair. Unavailable shards come first.
pub(crate) fn problems_text<'a>(shards: impl IntoIterator<Item = &'a Shard>) -> String {
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for shard in shards {
        let Shard {
            placement,
            state,
            repair,
            ..
        } = shard;
        if let Some(problem) = &shard.problem {
            let key = (state != "unavailable", placement, state, problem, repair);
            groups.entry(key).or_default().push(shard.id.to_string());
        }
    }
    let paragraphs = groups
        .into_iter()
        .map(|((_, placement, state, problem, repair), ids)| {
            let text = match &ids[..] {
                [id] => format!("Shard {id} of placement {placement} is {state}: it {problem}."),
                ids => format!(
                    "Shards {} of placement {placement} are {state}: each {problem}.",
                    ids.join(", ")
                ),
            };
            let repair = repair.as_ref().map(|repair| format!(" Repair: {repair}."));
            format!("\n{}\n", escaped_line(&(text + &repair.unwrap_or_default())))
        });
    paragraphs.collect()
}

/// Whether a queue is known to have several partitions. Only a monitor may ask.
pub(crate) async fn is_partitioned(queue: &str, context: &Context) -> bool {
    let partitions = async {
        let name = context
            .client
            .queue_details(queue)
            .await
            .ok()?
            .settings
            .placement?;
        Some(
            context
                .client
                .cluster()
                .placements()
                .await
                .ok()?
                .get(&name)?
                .shards
                .len(),
        )
    };
    partitions.await > Some(1)
}

async fn create(
    name: &str,
    partitions: u32,
    replicas: Option<u32>,
    context: &Context,
) -> Result<(), Failure> {
    let mut progress = Progress::new(context, Some(READY_WITHIN));
    let mut created = context
        .client
        .cluster()
        .create_placement_with_replicas(name, partitions, replicas.unwrap_or(0))
        .await?;
    while !created.placement.ready {
        let Some(all) = progress.poll().await? else {
            return Err(Failure::Partly {
                class: Class::Unknown,
                message: format!(
                    "placement {name} exists, but is not ready yet; repeat the command to wait again\n{}",
                    shards_text(&created.placement).trim_end()
                ),
            });
        };
        // A follower may not know it yet.
        if let Some(placement) = all.get(name) {
            created.placement.clone_from(placement);
        }
    }
    let has = created
        .placement
        .shards
        .iter()
        .map(|it| it.replicas.len())
        .min()
        .unwrap_or(0);
    if replicas.is_some_and(|asked| has < asked as usize) {
        note!("its shards have {has} replicas, and get the others when more nodes run");
    }
    let done = if created.created {
        "created"
    } else {
        "already exists"
    };
    let noun = if partitions == 1 {
        "partition"
    } else {
        "partitions"
    };
    context.output.show(
        || &created,
        || format!("placement {name} {done} with {partitions} {noun}\n"),
    )
}

async fn list(context: &Context) -> Result<(), Failure> {
    let all = context.client.cluster().placements().await?;
    if all.placements.is_empty() && !context.output.is_json() {
        note!("no placements; create one with `quorate placement create NAME`");
        return Ok(());
    }
    let columns = [
        ("PLACEMENT", Align::Left),
        ("PARTITIONS", Align::Right),
        ("STATE", Align::Left),
        ("QUEUES", Align::Right),
        ("EXCHANGES", Align::Right),
        ("MESSAGES", Align::Right),
        ("SIZE", Align::Right),
        ("DEFAULT OF", Align::Left),
    ];
    let row = |placement: &Placement| {
        let [messages, size] = held(&placement.shards);
        [
            placement.name.clone(),
            placement.shards.len().to_string(),
            worst_state(placement).to_owned(),
            placement.queues.to_string(),
            placement.exchanges.to_string(),
            messages,
            size,
            placement.default_of.join(", "),
        ]
    };
    context.output.list(&all.placements, Clone::clone, columns, row)?;
    if all.moves_left > 0 && !context.output.is_json() {
        note!("{}", progress::moves_text(&all));
    }
    if let Some(running) = all.running_move.filter(|_| !context.output.is_json()) {
        note!("{}", moves::running_text(&running));
    }
    Ok(())
}

fn worst_state(placement: &Placement) -> &str {
    let rank = |state: &&str| {
        ["ok", "moving", "starting", "degraded", "unavailable"]
            .iter()
            .position(|known| known == state)
    };
    let states = placement.shards.iter().map(|shard| shard.state.as_str());
    states.max_by_key(rank).unwrap_or("-")
}

fn show_text(placement: &Placement) -> String {
    let mut about = vec![
        ("placement", placement.name.clone()),
        ("ready", placement.ready.to_string()),
        ("replicas", placement.replicas.to_string()),
        ("queues", placement.queues.to_string()),
        ("exchanges", placement.exchanges.to_string()),
    ];
    about.extend(
        placement
            .default_of
            .iter()
            .map(|vhost| ("default of", format!("vhost {vhost}"))),
    );
    pairs(&about) + "\n" + &shards_text(placement)
}

fn shards_text(placement: &Placement) -> String {
    let columns = [
        ("PARTITION", Align::Right),
        ("SHARD", Align::Right),
        ("STATE", Align::Left),
        ("MESSAGES", Align::Right),
        ("SIZE", Align::Right),
        ("REPLICAS", Align::Left),
    ];
    let rows = placement.shards.iter().map(|shard| {
        let [messages, size] = held(std::slice::from_ref(shard));
        [
            shard.partition.to_string(),
            shard.id.to_string(),
            shard.state.clone(),
            messages,
            size,
            replicas_text(shard),
        ]
    });
    table(columns, &rows.collect::<Vec<_>>()) + &wrapped(&problems_text(&placement.shards))
}

/// The nodes of a shard, with the role of each that is not a follower.
fn replicas_text(shard: &Shard) -> String {
    let text = |replica: &Replica| {
        let node = node_text(replica);
        match replica.role.as_str() {
            "follower" => node,
            role => format!("{node} ({role})"),
        }
    };
    let of_standby = |replica: &Replica| match replica.role.as_str() {
        "standby" => text(replica),
        role => format!("{} (standby, {role})", node_text(replica)),
    };
    (shard.replicas.iter().map(text))
        .chain(shard.standbys.iter().map(of_standby))
        .collect::<Vec<_>>()
        .join(", ")
}

fn node_text(replica: &Replica) -> String {
    replica
        .node_name
        .clone()
        .unwrap_or_else(|| replica.node_id.to_string())
}

/// Prints the shards that a command is about to wait for. Returns whether there are any.
pub(crate) async fn note_unavailable(client: &Client) -> bool {
    let Ok(all) = client.cluster().placements().await else {
        return false;
    };
    let text = problems_text(all.shards().filter(|shard| shard.state == "unavailable"));
    if !text.is_empty() {
        note!("{}", wrapped(&text).trim());
    }
    !text.is_empty()
}

fn not_found(name: &str) -> Failure {
    Failure::NotFound {
        message: format!("there is no placement {name}"),
        advice: match name {
            "root" => {
                "The name root stands for no placement. `quorate cluster status` shows the nodes of the root."
                    .to_owned()
            }
            _ => format!(
                "Create it with `quorate placement create {}`, or list the placements with `quorate placement list`.",
                quoted(name)
            ),
        },
    }
}

async fn set_default(placement: String, context: &Context) -> Result<(), Failure> {
    let vhost = context.vhost.as_deref().unwrap_or("/").to_owned();
    context
        .client
        .cluster()
        .set_default_placement(&vhost, &placement)
        .await?;
    let text = match placement.as_str() {
        "root" => format!("vhost {vhost} has no default placement\n"),
        name => format!("new queues and exchanges of vhost {vhost} get placement {name}\n"),
    } + &context.hint(&format!(
        "existing ones stay where they are, and new ones that are linked to them join them; \
         `quorate placement move --all --to {}` moves them\n",
        quoted(&placement)
    ));
    context
        .output
        .show(|| json::DefaultPlacement { vhost, placement }, || text)
}

/// The messages of these shards and their size, unless one is unavailable.
fn held(shards: &[Shard]) -> [String; 2] {
    let sum = |of: fn(&Shard) -> u64| shards.iter().map(of).sum::<u64>();
    match shards.iter().any(|it| it.state == "unavailable") {
        true => ["?"; 2].map(str::to_owned),
        false => [sum(|it| it.messages).to_string(), bytes(sum(|it| it.bytes))],
    }
}

/// The broker checks the upper bound.
fn partitions(text: &str) -> Result<u32, &'static str> {
    text.parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or("must be a number from 1 to 64")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Shard 3 of `orders`, which lacks a replica.
    pub(crate) fn sick_shard(state: &str) -> Shard {
        let replica = |node_id, name: Option<&str>, role: &str| {
            let mut replica = Replica::default();
            (replica.node_id, replica.node_name, replica.role) =
                (node_id, name.map(str::to_owned), role.to_owned());
            replica
        };
        let mut shard = Shard::default();
        (shard.id, shard.placement, shard.state) = (3, "orders".to_owned(), state.to_owned());
        (shard.problem, shard.repair) = (Some("lacks a replica".to_owned()), Some("start it".to_owned()));
        shard.replicas = vec![
            replica(11, Some("a"), "leader"),
            replica(22, Some("b"), "follower"),
            replica(33, None, "down"),
        ];
        shard
    }

    #[test]
    fn a_placement_is_shown_with_its_replicas_and_repairs() {
        let mut placement = Placement::default();
        (placement.name, placement.ready, placement.replicas) = ("orders".to_owned(), true, 3);
        (placement.default_of, placement.shards) = (vec!["shop".to_owned()], vec![sick_shard("degraded")]);
        let expected = "\
placement   orders
ready       true
replicas    3
queues      0
exchanges   0
default of  vhost shop

PARTITION  SHARD  STATE     MESSAGES  SIZE  REPLICAS
        0      3  degraded         0   0 B  a (leader), b, 33 (down)

Shard 3 of placement orders is degraded: it lacks a replica. Repair: start it.
";
        assert_eq!(show_text(&placement), expected);
        placement
            .shards
            .extend(["unavailable", "degraded"].map(sick_shard));
        placement.shards[2].id = 4;
        let problems = problems_text(&placement.shards);
        assert!(
            problems.starts_with("\nShard 3 of placement orders is unavailable"),
            "{problems}"
        );
        assert!(
            problems.contains("\nShards 3, 4 of placement orders are degraded: each lacks"),
            "{problems}"
        );
        assert_eq!(worst_state(&placement), "unavailable");
    }
}
