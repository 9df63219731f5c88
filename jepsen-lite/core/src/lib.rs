//! The data types and checkers shared by all layers of jepsen-lite.
//!
//! A *run* puts a cluster under a workload while a *schedule* of faults executes. It records the *history* (client
//! requests and responses), the *audit log* (the entries that replicas applied) and the *effects* of the faults.
//! The *checkers* decide from these records alone which *invariants* held. A stored run can therefore be checked
//! again without the cluster, by an improved or an independent checker.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`schedule`] | faults with their times and targets; explicit, so that they can be stored, edited and shrunk |
//! | [`cluster`] | the interface that a layer implements to run schedules |
//! | [`control`] | the interface that a layer implements for runbooks |
//! | [`history`] | client requests and responses |
//! | [`audit`] | the entries that replicas applied |
//! | [`view`] | queue counts, browsed messages and traces |
//! | [`ids`] | identifiers assigned by the broker |
//! | [`body`] | self-verifying message bodies |
//! | [`check`] | the checkers of the invariants |
//! | [`resolve`] | resolves unknown outcomes from the audit log |
//! | [`wall_time`] | converts the times that clients were shown to cluster time |
//! | [`run`] | the files of a stored run |
//! | [`edn`] | export for Jepsen's checkers |
//! | [`model`] | a naive broker model that replays the audit log |
//! | [`judge`] | computes the verdict of a stored run |
//! | [`fuzz`] | injects synthetic bugs to test the checkers |
//! | [`shrink`] | minimizes a failing schedule |
//! | [`verdict`] | results per invariant, with evidence |
//!
//! This crate starts no tasks, reads no clocks and opens no connections.

#![forbid(unsafe_code)]

pub mod audit;
pub mod body;
pub mod check;
pub mod cluster;
pub mod control;
pub mod definition;
pub mod edn;
pub mod fuzz;
pub mod history;
pub mod ids;
pub mod judge;
mod lines;
pub mod model;
pub mod resolve;
pub mod run;
pub mod schedule;
pub mod shrink;
pub mod verdict;
pub mod view;
pub mod wall_time;
