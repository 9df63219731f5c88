//! What an operator watches: queues and nodes that need attention, the last day's rates and depths, and cluster events.
//!
//! With [`metrics`] it is the highest layer, and only reads the others. Nothing is written to the log or the
//! disk, so a node that restarts has no history.
//!
//! | file | purpose |
//! | --- | --- |
//! | `queues` | joins the findings and the history of the root and the shards |
//! | `losses` | the rules by which an exchange or a schedule loses work |
//! | `node_findings` | the rules by which a node needs attention |
//! | `changes` | records elections, alarms and changes of members as events |
//! | `dropped_lines` | counts the log lines that the program has dropped |
//! | `resources` | this node's limits and alarms |

mod changes;
mod dropped_lines;
mod losses;
pub mod metrics;
mod node_findings;
mod queues;
mod resources;

pub(crate) use self::changes::watch_cluster;
pub use self::dropped_lines::count_dropped_log_line;
pub(crate) use self::dropped_lines::dropped_log_lines;
pub(crate) use self::losses::all_losses;
pub use self::losses::{Loss, LossKind, losses};
pub(crate) use self::node_findings::clock_offset_ms;
pub use self::node_findings::{NodeFinding, NodeFindingKind, node_findings};
pub use self::queues::{findings, history};
pub(crate) use self::queues::{record_history, with_partitions};
pub(crate) use self::resources::measure_resources;
pub use self::resources::{Resources, resources};
pub use crate::controllers::watermarks::Levels;
pub use crate::services::events::{ClusterEvent, EventKind};
pub use crate::shard::stats::{FindingKind, QueueFinding, Range, Sample};
