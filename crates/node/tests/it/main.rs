//! Runs nodes in one process on loopback, with real stores and connections, and calls their
//! [`Broker`](quorate_node::Broker).

mod browse;
mod findings;
mod journal;
mod metrics;
mod nodes;
mod operate;
mod queues;
mod routing;
