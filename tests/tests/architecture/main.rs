//! Enforces the architecture.
//!
//! These tests read the manifests and sources and assert the rules of ARCHITECTURE.md: the allowed dependencies
//! between crates, which crates may use sled and openraft, where `unsafe` is allowed, what the core must not use,
//! and that the docs match the code. Every failure message says how to fix it.

mod dependencies;
mod layers;
mod links;
mod lints;
mod manifests;
mod sources;

#[track_caller]
fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "\n  {}\n", faults.join("\n  "));
}
