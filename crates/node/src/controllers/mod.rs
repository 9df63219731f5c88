//! One background duty each, with its state.
//!
//! A module uses only the modules below it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | `replicas` | opens, supervises and deletes this node's replicas |
//! | `recovery` | recovers a running cluster from lost nodes |
//! | `sites` | zones, standbys and the switch to them |
//! | `step_check` | whether a stop, a removal, a switch, a move or a rebalance is safe |
//! | `placed` | decides which nodes hold each shard |
//! | `moves` | moves queues to another placement |
//! | `summaries` | adds up the counts of a queue's partitions |
//! | [`schedule`] | computes the times of schedules, and proposes their occurrences |
//! | `dead_letters` | reads the contents that the route of a dead letter needs |
//! | `streams` | packs streams into blocks, and trims histories when disk space runs short |
//! | [`issuers`] | fetches the keys of identity providers |
//! | `watermarks` | raises an alarm when disk or memory run short |

pub(crate) mod dead_letters;
pub mod issuers;
pub(crate) mod moves;
pub(crate) mod placed;
pub(crate) mod recovery;
pub(crate) mod replicas;
pub mod schedule;
pub(crate) mod sites;
pub(crate) mod step_check;
pub(crate) mod streams;
pub(crate) mod summaries;
pub(crate) mod watermarks;
