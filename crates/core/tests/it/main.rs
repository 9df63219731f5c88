//! The tests of the state machine. They are one program, because each program compiles the generic code again.

mod accidents;
mod batches;
mod bench_paths;
mod extremes;
mod floor;
mod golden;
mod groups;
mod lease_answers;
mod log;
mod old_rules;
mod placements;
mod properties;
mod quantum;
mod queue_rules;
mod recorded_logs;
mod routing;
mod streams;
mod support;
mod work;
