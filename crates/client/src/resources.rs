//! The limits, alarms and listeners of a node.

use std::net::SocketAddr;

use quorate_proto::v1;

use crate::cluster::Cluster;
use crate::config::bare;
use crate::error::Result;

/// The limits, alarms and listeners of a node. A value that the node cannot measure is 0 or `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeResources {
    /// The process id.
    pub pid: u32,
    /// The processors that the process may use.
    pub processors: u32,
    /// Tasks in the global queue of the runtime.
    pub run_queue: u64,
    /// Open file descriptors, including sockets.
    pub open_files: u64,
    /// The limit of open file descriptors.
    pub open_files_max: Option<u64>,
    /// Resident memory.
    pub resident_bytes: u64,
    /// The memory watermark.
    pub memory_max_bytes: Option<u64>,
    /// Whether this node has a memory alarm.
    pub memory_alarm: bool,
    /// Free disk space, less what the next snapshot needs.
    pub disk_free_bytes: u64,
    /// The disk watermark.
    pub disk_free_min_bytes: u64,
    /// The disk has not been measured, so its two figures mean nothing.
    pub disk_unknown: bool,
    /// Whether this node has a disk alarm.
    pub disk_alarm: bool,
    /// Whether the node is shutting down.
    pub draining: bool,
    /// The largest body that the node accepts.
    pub body_bytes_max: u64,
    /// The ports for clients.
    pub listeners: Vec<ListenerInfo>,
}

/// A port of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListenerInfo {
    /// `grpc`, `health`, `amqp`, `web`, `line`, `redis`, `zmq_in` or `zmq_out`. Later releases may add protocols.
    pub protocol: String,
    /// The bound address.
    pub address: SocketAddr,
    /// Whether the port accepts TLS.
    pub tls: bool,
}

impl Cluster {
    /// Returns the limits, alarms and listeners of the node at `endpoint` (`host:port`).
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `ACCESS_REFUSED` without the role `monitor`.
    /// [`Unreachable`](crate::Error::Unreachable) if the node does not respond within the client's timeout.
    pub async fn resources_of(&self, endpoint: &str) -> Result<NodeResources> {
        let caller = &self.client.caller;
        let wire = caller
            .call_node(bare(endpoint), v1::ResourcesRequest {}, self.client.timeout())
            .await?;
        let listeners = wire.listeners.into_iter().filter_map(|wire| {
            Some(ListenerInfo {
                protocol: wire.protocol,
                address: wire.address.parse().ok()?,
                tls: wire.tls,
            })
        });
        Ok(NodeResources {
            pid: wire.pid,
            processors: wire.processors,
            run_queue: wire.run_queue,
            open_files: wire.open_files,
            open_files_max: wire.open_files_max,
            resident_bytes: wire.resident_bytes,
            memory_max_bytes: wire.memory_max_bytes,
            memory_alarm: wire.memory_alarm,
            disk_free_bytes: wire.disk_free_bytes,
            disk_free_min_bytes: wire.disk_free_min_bytes,
            disk_unknown: wire.disk_unknown,
            disk_alarm: wire.disk_alarm,
            draining: wire.draining,
            body_bytes_max: wire.body_bytes_max,
            listeners: listeners.collect(),
        })
    }
}
