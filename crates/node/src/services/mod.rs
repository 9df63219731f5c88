//! The consumers of a client, this node's lists of its clients, and the other parts that handles share.
//!
//! A module uses only the modules below it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | `claim` | holds the name of a stream's reader, and stores its offset |
//! | [`session`] | the consumers and leases of a client, and the delivery loop |
//! | `registry` | this node's connections, which it blocks and closes |
//! | `readers` | this node's readers of streams, for listings |
//! | `channels` | this node's pub/sub subscriptions |
//! | [`admin`] | the first step of every administrative request |
//! | [`relay`] | connections to the native API of any node, for administration over HTTP |
//! | `trace` | traces messages in this node's journals |
//! | `events` | the cluster events that this node has seen |

pub mod admin;
pub(crate) mod channels;
pub(crate) mod claim;
pub(crate) mod events;
pub(crate) mod readers;
pub(crate) mod registry;
pub mod relay;
pub mod session;
pub(crate) mod trace;
