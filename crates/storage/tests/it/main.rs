//! Tests of a store on real files. `failed_sync` and `power_loss` are programs of their own.

#[path = "../common/mod.rs"]
mod common;
mod compaction;
mod contents;
mod kill;
mod refusals;
mod reopen;
mod snapshots;
