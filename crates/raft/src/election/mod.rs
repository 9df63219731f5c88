//! Elections: when one starts, and who leads.
//!
//! | file | purpose |
//! |---|---|
//! | `adaptive_timeout` | a timeout that grows after it has fired in vain |
//! | `contact` | lengthens the lease while leaders are late, and counts elections |
//! | `election_hold` | keeps a new election from interrupting one that waits for slow disks |
//! | `epoch` | identifies a leadership and its leader |
//! | `failover` | starts an election when the leader is silent, and early when its process has died |
//! | `leadership` | reports the current leader |

pub(crate) mod adaptive_timeout;
pub(crate) mod contact;
pub(crate) mod election_hold;
pub(crate) mod epoch;
pub(crate) mod failover;
pub(crate) mod leadership;
