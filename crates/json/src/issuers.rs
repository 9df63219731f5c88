//! The results of changes to identity providers.

use quorate_client::Client;
use serde::Serialize;
use utoipa::ToSchema;

use crate::Position;

/// The result of adding or replacing an issuer.
#[derive(Serialize, ToSchema)]
pub struct IssuerSet {
    /// Where the change stands in the log.
    #[serde(flatten)]
    pub position: Position,
    /// The issuer's name.
    pub issuer: String,
    /// The ids of its given and its fetched keys. `null` if they could not be read.
    pub key_ids: Option<Vec<String>>,
    /// Why the fetch of its keys failed.
    pub fetch_error: Option<String>,
}

/// The result of removing an issuer.
#[derive(Serialize, ToSchema)]
pub struct IssuerRemoved {
    /// Where the change stands in the log.
    #[serde(flatten)]
    pub position: Position,
    /// The issuer's name.
    pub issuer: String,
}

/// The result of adding or removing the mapping of a claim.
#[derive(Serialize, ToSchema)]
pub struct ClaimMapped {
    /// Where the change stands in the log.
    #[serde(flatten)]
    pub position: Position,
    /// The issuer's name.
    pub issuer: String,
    /// The claim's name.
    pub claim: String,
    /// The claim's value.
    pub value: String,
    /// The stored user. `null` if the mapping was removed.
    pub user: Option<String>,
}

impl IssuerSet {
    /// Reads the keys of an issuer that has been set. It cannot fail, because an error would deny that the issuer is stored.
    pub async fn read(client: &Client, position: Position, issuer: String) -> Self {
        let mut issuers = client.list_issuers().await.into_iter().flatten();
        let info = issuers.find(|info| info.name == issuer);
        let (key_ids, fetch_error) = info.map(|info| (info.key_ids, info.fetch_error)).unzip();
        Self {
            position,
            issuer,
            key_ids,
            fetch_error: fetch_error.flatten(),
        }
    }
}
