//! All end-to-end tests in one binary, so that it is linked once and waiting tests overlap with CPU-bound ones.
//!
//! `cargo test faults::` runs the tests of one file.

mod accidents;
mod amqp;
mod answer_sizes;
mod attempts;
mod bad_input;
mod chain;
mod cli;
mod client_alias;
mod dedup;
mod divergence;
mod documentation;
mod exactly_once;
mod faults;
mod followers;
mod full_disk;
mod groups;
mod limits;
mod lost_worker;
mod many_queues;
mod membership;
mod optional_parts;
mod overuse;
mod placements;
mod power_loss;
mod protocols;
mod recovery;
mod recreate;
mod released_data;
mod requests;
mod resume;
mod routing;
mod security;
mod shared_connection;
mod single_active;
mod sites;
mod standalone;
mod state;
mod threads;
mod trace;
mod upgrade;
mod watermarks;
mod wrong_clock;
