//! Logging to standard error, as human-readable lines or as JSON, and the panic hook.

use std::cell::RefCell;
use std::{io, panic};

use clap::ValueEnum;
use quorate_node::ENGINE_LOG_FILTER;
use quorate_node::access::{AUDIT_TARGET, without_tokens};
use quorate_node::panics::{self, Closed};
use serde::Serialize;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::exit::{self, Exit, Fatal};
use crate::output;

/// The target of the line that reports dropped lines. Like audit lines, it is logged at every level.
const DROPPED_TARGET: &str = "quorate::dropped";

thread_local! {
    /// Takes this thread's lines instead of standard error, during [`formatted`].
    static CAPTURED: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogFormat {
    /// Human-readable lines.
    Human,
    /// One JSON object per line.
    Json,
}

/// Gets each line in one write.
struct LineWriter;

/// Starts the [buffered output](output), and the panic hook that uses it.
pub(crate) fn start_output() -> Result<(), Fatal> {
    output::start()?;
    stop_on_panic();
    Ok(())
}

/// Starts logging with a filter such as `info` or `info,quorate_raft=debug`. Audit lines are logged unless the filter
/// overrides their target.
pub(crate) fn start(filter: &str, format: LogFormat) -> Result<(), Fatal> {
    let directives: Vec<_> = filter
        .split(',')
        .map(directive)
        .filter(|directive| !directive.is_empty())
        .collect();
    // A later directive wins, so warnings are logged unless the filter sets a level.
    let filter = EnvFilter::try_new(format!(
        "warn,{},{AUDIT_TARGET}=info,{DROPPED_TARGET}=warn,{}",
        engine_defaults(&directives).join(","),
        directives.join(",")
    ))
    .map_err(|error| Fatal::usage(format!("log = \"{filter}\": {error}")))?;
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // It would write them directly to standard error, which may block.
        .log_internal_errors(false)
        .with_writer(|| LineWriter);
    match format {
        LogFormat::Human => logs.with_ansi(io::IsTerminal::is_terminal(&io::stderr())).init(),
        LogFormat::Json => logs.json().flatten_event(true).init(),
    }
    let is_plain_word =
        |text: &&String| text.chars().all(char::is_alphabetic) && !text.starts_with("quorate");
    for word in directives
        .iter()
        .filter(is_plain_word)
        .filter(|word| word.parse::<LevelFilter>().is_err())
    {
        tracing::warn!(
            "log: `{word}` is not one of error, warn, info, debug, trace and off; it is read as a module name"
        );
    }
    Ok(())
}

/// The line that reports dropped lines.
pub(crate) fn dropped_lines(count: u64) -> Vec<u8> {
    formatted(|| {
        tracing::warn!(target: DROPPED_TARGET, count, "log lines were dropped, because standard error did not take them");
    })
}

/// Returns what `log` logs, instead of writing it.
fn formatted(log: impl FnOnce()) -> Vec<u8> {
    CAPTURED.set(Some(Vec::new()));
    log();
    CAPTURED.take().unwrap_or_default()
}

impl io::Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // A thread that is ending may log after its locals are gone.
        let captured = CAPTURED.try_with(|it| it.borrow_mut().as_mut().map(|it| it.extend(line)));
        if captured != Ok(Some(())) {
            output::log(without_tokens(&String::from_utf8_lossy(line)).into_bytes());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The engines' default directives, without those whose target the user's directives cover. The more specific would win.
fn engine_defaults(directives: &[String]) -> Vec<&'static str> {
    let targets = || directives.iter().filter_map(|it| it.split('=').next());
    let is_covered = |default: &str| targets().any(|target| default.starts_with(target));
    Vec::from_iter(ENGINE_LOG_FILTER.split(',').filter(|it| !is_covered(it)))
}

/// Translates the level names of other programs, which the filter would take for module names.
fn directive(text: &str) -> String {
    let (target, level) = text
        .trim()
        .split_at(text.trim().rfind('=').map_or(0, |at| at + 1));
    let level = match level.to_lowercase().as_str() {
        "warning" => "warn",
        "err" | "critical" | "fatal" => "error",
        "none" => "off",
        _ => level,
    };
    format!("{target}{level}")
}

/// Exits the process on a panic in any task: a panic is a broken invariant, and the node must not run on without that
/// task. No confirmed data depends on a clean shutdown. Panics of the storage engine are exempt: they are caught and
/// reported as damaged data or a disk failure. So are those of the library that matches patterns. A panic while one
/// client is served is logged, and [closes only its connection](panics).
fn stop_on_panic() {
    panic::set_hook(Box::new(|panic| {
        if quorate_node::panic_is_caught() || quorate_node::types::Pattern::catches_panic() {
            return;
        }
        let bug = format!("bug: {panic}\n{}", std::backtrace::Backtrace::capture());
        if let Some(Closed { protocol, client }) = panic.location().and_then(panics::confine) {
            let client = client.map(tracing::field::display);
            // The fields of a span come first, and those of an event would follow the backtrace.
            let _connection = tracing::error_span!("connection", protocol, client).entered();
            return tracing::error!("closing a connection after a {bug}");
        }
        // The line is empty while logging is off or has not started.
        let line = Some(formatted(|| tracing::error!("{bug}"))).filter(|line| !line.is_empty());
        output::log_last(line.unwrap_or_else(|| output::plain(&format!("quorate: {bug}"))));
        exit::now(Exit::Bug as i32)
    }));
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_line_keeps_everything_but_its_tokens() {
        let api_token = format!("qrt_{}", "A-_".repeat(15));
        for token in [
            "eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJhIn0.c2ln-_",
            "eyJhbGciOiJFZERTQSJ9.eyJzd",
            &api_token,
        ] {
            for line in [
                "TOKEN",
                "é\"TOKEN\", TOKEN: é",
                "/?a=Bearer%20TOKEN&b",
                "{\"a\":\"\\nTOKEN\"}",
            ] {
                let shown = super::without_tokens(&line.replace("TOKEN", token));
                assert_eq!(shown, line.replace("TOKEN", "(a token)"));
            }
        }
        let names = "qrt_reports surveyJobs.dead 1.2.3.4:5 a.eyJ \
                     Tasks.sqrt_of_large_matrices.Production.eu-west-1.retry qrt_orders_payments_production_eu_west_1_dead_letters";
        assert_eq!(super::without_tokens(names), names);
    }

    #[test]
    fn a_filter_that_names_an_engine_covers_all_its_modules() {
        let defaults = |directive: &str| super::engine_defaults(&[directive.to_owned()]).join(",");
        assert_eq!(defaults("info"), quorate_node::ENGINE_LOG_FILTER);
        assert_eq!(defaults("openraft=debug"), "sled=error");
    }
}
