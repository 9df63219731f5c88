//! The operator, who has all rights because they have the cluster secret, or can read the node's files.

use quorate_core::access::Secret;

use super::Access;
use super::credentials::{digest_of, new_api_token};

impl Access {
    /// An API token that logs in as the operator, on this node and until it stops.
    pub(crate) fn operator_token(&self) -> Secret<String> {
        self.operator_token.get_or_init(|| new_api_token().0).clone()
    }

    /// It compares digests, so that its time says nothing about a token.
    pub(super) fn is_operator_token(&self, token: &[u8]) -> bool {
        let of_secrets = self
            .secrets
            .all()
            .into_iter()
            .map(|secret| secret.operator_token());
        let mut known = of_secrets.chain(self.operator_token.get().map(|token| token.0.clone()));
        known.any(|known| digest_of(known.as_bytes()) == digest_of(token))
    }
}
