//! Binds lease tokens, request ids and sessions to their user, so that other users cannot use them.
//!
//! Each user has a secret key in the state. A lease token carries a MAC under that key, and the client ids
//! and session numbers that a user chooses are replaced by their MACs. This applies to every logged-in user,
//! also while no login is needed, so leases and retries survive `auth enable`. An anonymous caller's ids are
//! unchanged.

use std::fmt::Write as _;

use quorate_core::ids::{ClientId, RequestId, SessionId, Token};
use ring::hmac;

use super::login::Login;
use crate::common::error::BrokerError;

/// Domain separation for the MACs.
#[derive(Clone, Copy)]
enum Purpose {
    Lease,
    Client,
    Session,
}

impl Login {
    /// The text of a lease token, for this login.
    pub(crate) fn token_text(&self, token: Token) -> String {
        // One allocation: `to_string` would grow to this size in several.
        let mut text = String::with_capacity(64);
        let written = match self.mac_of_lease(token) {
            Some(mac) => write!(text, "{token}.{mac:016x}"),
            None => write!(text, "{token}"),
        };
        written.expect("writing to a String cannot fail");
        text
    }

    /// Parses the output of [`token_text`](Self::token_text).
    pub(crate) fn parse_token(&self, text: &str) -> Result<Token, BrokerError> {
        let (plain, mac) = match text.match_indices('.').nth(3) {
            Some((dot, _)) if text.len() - dot == 17 => {
                (&text[..dot], u64::from_str_radix(&text[dot + 1..], 16).ok())
            }
            _ => (text, None),
        };
        let token = plain.parse().map_err(|error| BrokerError::Invalid {
            field: "token",
            problem: format!("{error}"),
        })?;
        if self.mac_of_lease(token) != mac
            && self
                .root()
                .consensus
                .with_state(|state| self.access.enforces_access(state))
        {
            return Err(BrokerError::AccessRefused(
                "the lease token was not issued to this user".to_owned(),
            ));
        }
        Ok(token)
    }

    pub(crate) fn scoped_request(&self, id: RequestId) -> RequestId {
        let client = self
            .mac(Purpose::Client, [id.client.0, 0])
            .map_or(id.client, ClientId);
        RequestId { client, ..id }
    }

    pub(crate) fn scoped_session(&self, id: SessionId) -> SessionId {
        self.mac(Purpose::Session, [id.0, 0]).map_or(id, SessionId)
    }

    /// The grant alone names a lease. The queue is signed too, because permissions are checked by it.
    fn mac_of_lease(&self, token: Token) -> Option<u64> {
        self.mac(Purpose::Lease, [token.grant, token.queue.0])
    }

    /// Never zero.
    fn mac(&self, purpose: Purpose, numbers: [u64; 2]) -> Option<u64> {
        let key = self.mac_key.as_ref()?;
        let bytes = [purpose as u64, numbers[0], numbers[1]].map(u64::to_le_bytes);
        let tag = hmac::sign(key, bytes.as_flattened());
        Some(u64::from_le_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes")).max(1))
    }
}
