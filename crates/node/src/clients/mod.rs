//! One client of a protocol that every node serves. It knows nothing of leaders and retries.
//!
//! A module uses only the modules below it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`pubsub`] | a pub/sub client, and its bridge to queues |
//! | [`connection`] | a client connection, for the protocols that every node serves |

pub mod connection;
pub mod pubsub;
