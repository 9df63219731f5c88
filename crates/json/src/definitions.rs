//! The result of an import of definitions.

use std::collections::BTreeMap;

pub use quorate_client::DefinitionCounts as ImportCounts;
use serde::Serialize;
use utoipa::ToSchema;

/// The result of an import, with counts under the file's keys, such as `queues`.
#[derive(Serialize, ToSchema)]
pub struct ImportReport {
    /// Nothing was changed.
    pub dry_run: bool,
    /// A line for each definition that was skipped, and for each part that has no effect.
    pub notes: Vec<String>,
    /// By kind of definition.
    #[serde(flatten)]
    pub counts: BTreeMap<String, ImportCounts>,
}

/// Converts the result of an import.
pub fn import_report(report: &quorate_client::ImportReport, dry_run: bool) -> ImportReport {
    let counts = report
        .counts
        .iter()
        .map(|counts| (counts.kind.clone(), counts.clone()));
    ImportReport {
        dry_run,
        notes: report.notes.clone(),
        counts: counts.collect(),
    }
}
