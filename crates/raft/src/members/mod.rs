//! The members of a Raft group: who they are, and what each knows of the others.
//!
//! | file | purpose |
//! |---|---|
//! | `addresses` | tracks members whose addresses have changed |
//! | `bootstrap` | forms a cluster, or joins one |
//! | `identity` | checks the cluster and node ids of every request |
//! | `membership` | adds and removes nodes |
//! | `monitor` | surveys the members once a second, for `addresses`, `second_cluster` and divergence |
//! | `redundancy` | finds the voters of a group that have caught up |
//! | `second_cluster` | detects a second cluster at the members' addresses |
//! | `standby` | finds the learners that are standbys, and measures their lag |
//! | `survey` | queries the other members, for `versions` and `monitor` |
//! | `transition` | the time in which a cluster of release 0.6.0 gets its secret |
//! | `versions` | keeps the machine version within what every member supports |

pub(crate) mod addresses;
pub(crate) mod bootstrap;
pub(crate) mod identity;
pub(crate) mod membership;
pub(crate) mod monitor;
pub(crate) mod redundancy;
pub(crate) mod second_cluster;
pub(crate) mod standby;
pub(crate) mod survey;
pub(crate) mod transition;
pub(crate) mod versions;
