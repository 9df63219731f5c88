//! The operator, who has all rights because they have the cluster secret, or can read the node's files.

use quorate_core::access::Secret;

use super::Access;
use super::credentials::new_api_token;

impl Access {
    /// An API token that logs in as the operator, on this node and until it stops.
    pub(crate) fn operator_token(&self) -> Secret<String> {
        self.operator_token.get_or_init(new_api_token).0.clone()
    }

    /// It compares digests, so that its time says nothing about a token.
    pub(super) fn is_operator_token(&self, digest: Secret<[u8; 32]>) -> bool {
        self.secrets.has_operator_token(&digest.0)
            || self.operator_token.get().is_some_and(|(_, own)| *own == digest)
    }
}
