//! Tests the client against scripted in-process brokers: redirects, lost responses, frozen nodes, forgotten
//! request ids and broken streams.

mod calls;
mod consuming;
mod deprecated_names;
mod extending;
mod fake;
mod idempotence;
mod operating;
mod publishing;
mod routing;
mod tracing;
mod transacting;
