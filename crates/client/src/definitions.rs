//! Import and export of RabbitMQ's definitions JSON. Both need the role `admin`.

use quorate_proto::v1;

use crate::client::Client;
use crate::error::Result;
use crate::wire::from_wire;

/// The result of [`Client::import_definitions`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ImportReport {
    /// For each kind of definition.
    pub counts: Vec<DefinitionCounts>,
    /// One line for each definition that was skipped, and for each part that has no effect.
    pub notes: Vec<String>,
}

/// What an import did with the definitions of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = ImportCounts))]
pub struct DefinitionCounts {
    /// The key in the file, such as `queues`.
    #[cfg_attr(feature = "json", serde(skip))]
    pub kind: String,
    /// They did not exist.
    pub created: u64,
    /// Users and permissions that existed with other values.
    pub updated: u64,
    /// They existed with the same values.
    pub unchanged: u64,
    /// They were not imported.
    pub skipped: u64,
}

/// The result of [`Client::export_definitions`].
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Definitions {
    /// The content of the file. It contains password hashes.
    pub json: String,
    /// One line for each queue or exchange with settings that the format cannot express.
    pub notes: Vec<String>,
}

impl ImportReport {
    /// Adds the result of another import.
    pub fn merge(&mut self, other: Self) {
        self.notes.extend(other.notes);
        for more in other.counts {
            match self.counts.iter_mut().find(|counts| counts.kind == more.kind) {
                Some(counts) => {
                    counts.created += more.created;
                    counts.updated += more.updated;
                    counts.unchanged += more.unchanged;
                    counts.skipped += more.skipped;
                }
                None => self.counts.push(more),
            }
        }
    }
}

impl Client {
    /// Creates the vhosts, users, permissions, queues, exchanges and bindings of a definitions file of up to 16 MiB.
    /// Definitions that name no vhost go to this client's. With `dry_run` it only reports what it would do.
    ///
    /// # Errors
    ///
    /// Refused with `INVALID_ARGUMENT` if the file is malformed. After an unknown outcome a part of the file may have been
    /// imported, and it is safe to import it again.
    pub async fn import_definitions(&self, json: impl Into<String>, dry_run: bool) -> Result<ImportReport> {
        let answer = self
            .call_slow(v1::ImportDefinitionsRequest {
                json: json.into(),
                dry_run,
            })
            .await?;
        Ok(answer.into())
    }

    /// Returns all vhosts as a definitions file.
    ///
    /// # Errors
    ///
    /// Refused with `ACCESS_REFUSED`, or no leader is reachable.
    pub async fn export_definitions(&self) -> Result<Definitions> {
        let v1::ExportDefinitionsResponse { json, notes } =
            self.call_slow(v1::ExportDefinitionsRequest {}).await?;
        Ok(Definitions { json, notes })
    }
}

from_wire! {
    ImportDefinitionsResponse => ImportReport { counts, notes }
    DefinitionCounts => DefinitionCounts { kind, created, updated, unchanged, skipped }
}
