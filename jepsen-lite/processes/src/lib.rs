//! Fault injection for clusters of real processes.
//!
//! The shipped binary runs unmodified. Faults are injected into its environment, and need no root. [Proxies](proxy)
//! between every two nodes, and between clients and nodes, block, slow down or break traffic in each direction
//! separately. Each node has a [disk](disks) that can lose unsynced writes, fail or fill up, and
//! [clocks](wrong_clock) that can be skewed at run time. Signals pause, throttle and kill the process.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`machines`] | layer b: a cluster of local processes that supports every fault |
//! | [`network`] | all proxies of a cluster, and its connectivity |
//! | [`proxy`] | a TCP proxy that injects faults |
//! | [`link`] | one direction of traffic between two hosts |
//! | [`disks`] | disks that lose unsynced writes, fail or fill up |
//! | [`services`] | a log reader and a name server that can be slow |
//! | [`damage`] | corrupts the files of a stopped node |
//! | [`wrong_clock`] | clock jumps and drift |
//! | [`process`] | process statistics from the kernel |
//! | [`samples`] | periodic samples of node status and resource usage |
//! | [`doctor`] | probes this machine's capabilities |
//! | [`containers`] | layer c: a cluster of containers that run the shipped image |

#![forbid(unsafe_code)]

pub mod containers;
pub mod damage;
pub mod disks;
pub mod doctor;
pub mod link;
pub mod machines;
pub mod network;
pub mod process;
pub mod proxy;
pub mod samples;
pub mod services;
pub mod wrong_clock;
