//! The interface that a layer implements so that schedules can run on its cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::control::NodeControl;
use crate::schedule::Fault;

/// The outcome of one step of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Effect {
    /// When it began, in milliseconds since the load began.
    pub from_ms: u64,
    /// When it was undone or finished.
    pub until_ms: Option<u64>,
    /// The fault.
    pub fault: Fault,
    /// The target nodes, numbered from 0.
    pub nodes: Vec<usize>,
    /// Whether the step was executed.
    pub state: Done,
    /// Counters of its effects: bytes blocked, pages lost, calls failed, clients cut off. If all are zero, the
    /// fault had no effect and the run proves nothing about it.
    pub counters: BTreeMap<String, u64>,
}

#[cfg(test)]
impl Effect {
    /// That of a step that was executed.
    pub(crate) fn of(fault: Fault, nodes: &[usize], from_ms: u64, until_ms: u64) -> Self {
        Self {
            from_ms,
            until_ms: Some(until_ms),
            fault,
            nodes: nodes.to_vec(),
            state: Done::Yes,
            counters: BTreeMap::new(),
        }
    }
}

/// Whether a step was executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Done {
    /// It was executed.
    Yes,
    /// It was skipped, for this reason: unsafe for this target, or unsupported on this layer.
    Skipped(String),
    /// The outcome is unknown, for this reason.
    Unknown(String),
}

/// A cluster that faults can be injected into. Nodes are numbered from 0, in start order.
#[allow(async_fn_in_trait)] // the simulator's futures do not leave their thread
pub trait Cluster: NodeControl {
    /// How many nodes there are, running or not.
    fn node_count(&self) -> usize;

    /// The running nodes, according to the layer's own state.
    fn running(&self) -> Vec<usize>;

    /// The node that claims leadership with the highest term; `None` if no node claims it.
    async fn leader(&mut self) -> Option<usize>;

    /// The running node with the longest log among the given ones.
    async fn newest(&mut self, of: &[usize]) -> Option<usize>;

    /// For a `shrink` whose outcome was unknown: repeats the removal until it ends, and returns
    /// whether these nodes have left.
    async fn finish_removal(&mut self, _nodes: &[usize]) -> bool {
        false
    }

    /// Injects a fault into nodes. Returns the counters that are known immediately.
    ///
    /// # Errors
    ///
    /// When the harness itself failed; a fault that cannot be done here is [`Done::Skipped`].
    async fn inflict(
        &mut self,
        fault: &Fault,
        nodes: &[usize],
        seed: u64,
    ) -> anyhow::Result<(Done, BTreeMap<String, u64>)>;

    /// Undoes a fault and returns all its counters.
    ///
    /// # Errors
    ///
    /// When the harness itself failed.
    async fn undo(&mut self, fault: &Fault, nodes: &[usize]) -> anyhow::Result<BTreeMap<String, u64>>;

    /// Undoes all remaining faults: resumes processes, reconnects, resets clocks, repairs disks, starts nodes and
    /// restores the voters. Idempotent.
    ///
    /// # Errors
    ///
    /// When the harness itself failed.
    async fn heal(&mut self) -> anyhow::Result<()>;
}
