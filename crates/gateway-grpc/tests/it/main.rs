//! Runs the gateway over one in-process node and calls it through gRPC.

mod bad_input;
mod calls;
mod scene;
