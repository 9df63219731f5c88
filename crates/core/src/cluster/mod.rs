//! What the state records about the cluster: its nodes, leaders, clocks and recoveries.

pub mod fork;
pub(crate) mod leadership;
pub mod recovery;
pub mod sites;
pub(crate) mod wall_time;
