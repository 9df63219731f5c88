//! The result of an import of definitions.

use std::collections::BTreeMap;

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

/// What became of the definitions of one kind.
#[derive(Serialize, ToSchema)]
pub struct ImportCounts {
    /// They did not exist.
    pub created: u64,
    /// They were not imported.
    pub skipped: u64,
    /// They existed with the same values.
    pub unchanged: u64,
    /// They existed with other values.
    pub updated: u64,
}

/// Converts the result of an import.
pub fn import_report(report: &quorate_client::ImportReport, dry_run: bool) -> ImportReport {
    let counts = report.counts.iter().map(|it| {
        let counts = ImportCounts {
            created: it.created,
            skipped: it.skipped,
            unchanged: it.unchanged,
            updated: it.updated,
        };
        (it.kind.clone(), counts)
    });
    ImportReport {
        dry_run,
        notes: report.notes.clone(),
        counts: counts.collect(),
    }
}
