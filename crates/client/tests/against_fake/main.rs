//! Tests the client against scripted in-process brokers: redirects, lost responses, frozen nodes, forgotten
//! request ids and broken streams.

mod buffering;
mod calls;
mod consuming;
mod extending;
mod fake;
mod idempotence;
mod operating;
mod publishing;
mod routing;
mod settings;
mod tracing;
mod transacting;
