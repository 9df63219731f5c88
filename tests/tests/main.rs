//! The end-to-end tests, as one program: it is linked once, and tests that wait run beside tests that compute.
//!
//! `cargo test --workspace faults::` runs the tests of one file.

mod accidents;
mod bad_input;
mod chain;
mod cli;
mod client_alias;
mod dedup;
mod divergence;
mod documentation;
mod exactly_once;
mod faults;
mod full_disk;
mod groups;
mod limits;
mod lost_worker;
mod many_queues;
mod membership;
mod overuse;
mod power_loss;
mod recreate;
mod requests;
mod routing;
mod shared_connection;
mod single_active;
mod standalone;
mod state;
mod trace;
mod upgrade;
mod wrong_clock;
