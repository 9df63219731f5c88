//! Maps RabbitMQ's queues, exchanges and bindings to the broker's.
//!
//! The AMQP gateway and the import of definitions share this mapping, so an imported queue is the same as one that an
//! AMQP client declares.
//!
//! | module | content |
//! | --- | --- |
//! | [`arguments`] | `x-` arguments as settings |
//! | [`declared`] | the arguments that a queue, an exchange or a binding was declared with |
//! | [`policy`] | the definitions of policies as settings |
//! | [`limits`] | the limits of vhosts and users as quotas |
//! | [`exchanges`] | the default exchange and the other `amq.` exchanges |
//! | [`message`] | the AMQP properties of messages |
//! | [`amqp1`] | the messages, addresses and filters of AMQP 1.0 |
//! | [`requeue`] | what a requeue costs a message |
//! | [`streams`] | the arguments of streams and of their consumers |
//! | [`table`] | reading and building field tables |
//! | [`definitions`] | import and export of RabbitMQ's definitions JSON |

#![forbid(unsafe_code)]
// The futures of an import are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

pub mod amqp1;
pub mod arguments;
pub mod declared;
pub mod definitions;
pub mod exchanges;
pub mod limits;
pub mod message;
pub mod policy;
pub mod requeue;
pub mod streams;
pub mod table;

/// The release that the management API and the metrics stand in for. Tools choose their requests by it.
pub const RABBITMQ_VERSION: &str = "4.4.0";
/// The cluster's name until the global parameter `cluster_name` is set.
pub const DEFAULT_CLUSTER_NAME: &str = "quorate";
