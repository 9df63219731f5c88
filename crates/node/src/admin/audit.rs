//! The audit lines of administrative changes.

use std::cell::Cell;
use std::fmt::Display;

use quorate_core::ids::UserName;

use crate::access::AUDIT_TARGET;
use crate::broker::Broker;

/// Most bytes of the change, and of the outcome, in one line. Both may quote a request.
const TEXT_BYTES_MAX: usize = 1024;

tokio::task_local! {
    /// Whether a failure of the running request has its line.
    static HAS_FAILURE: Cell<bool>;
}

impl Broker {
    /// Logs an administrative change that this handle's caller asked for.
    pub(crate) fn audit<T, E: Display>(&self, change: &str, result: &Result<T, E>) {
        let origin = self.origin();
        let outcome = result
            .as_ref()
            .map_or_else(ToString::to_string, |_| "done".to_owned());
        if result.is_err() {
            // The node's own changes are not part of a request.
            let _ = HAS_FAILURE.try_with(|has_failure| has_failure.set(true));
        }
        tracing::info!(
            target: AUDIT_TARGET,
            user = self.user().map(UserName::as_str),
            protocol = origin.map(|origin| origin.protocol),
            from = origin.map(|origin| tracing::field::display(origin.address)),
            change = shortened(change),
            outcome = shortened(&outcome),
            "administrative change"
        );
    }
}

/// Also returns whether the handler has logged a failure.
pub(super) async fn watch_failures<T>(handler: impl Future<Output = T>) -> (T, bool) {
    let watched = async { (handler.await, HAS_FAILURE.with(Cell::get)) };
    HAS_FAILURE.scope(Cell::new(false), watched).await
}

fn shortened(text: &str) -> String {
    match text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX)) {
        (all, "") => all.to_owned(),
        (start, rest) => format!("{start}… ({} more bytes)", rest.len()),
    }
}
