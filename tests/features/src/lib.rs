//! Enables the features that the tests add to the server's libraries. It has no code.
//!
//! Cargo unifies the features of all default members of the workspace. So with this one among them, `cargo run` and
//! `cargo test` share every compiled library. `.ci/run` fails if the list in the manifest is incomplete.
//!
//! `cargo build` gets these features too, so none may change the server's behaviour. `simulation` and Tokio's
//! `test-util` are therefore enabled only with `--cfg=all_tests`.
