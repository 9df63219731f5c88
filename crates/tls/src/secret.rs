//! The cluster secret, and what nodes and the command line derive from it.
//!
//! Each use has its own key from HKDF, so the operator's token, which a client port may carry in plain text, does not open the
//! peer port. The derivations are a format between releases.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hkdf;
use ring::rand::{SystemRandom, generate};

/// Anyone who sees a derived value can guess at the secret offline, so a short one is refused.
const CHARS_MIN: usize = 32;

/// The secret that all nodes of a cluster and its operator share. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret(String);

impl ClusterSecret {
    /// 32 random bytes, as text.
    ///
    /// # Panics
    ///
    /// If the system has no random numbers.
    #[must_use]
    pub fn generate() -> Self {
        let bytes = generate::<[u8; 32]>(&SystemRandom::new()).expect("the system has random numbers");
        Self(URL_SAFE_NO_PAD.encode(bytes.expose()))
    }

    /// The secret as a file has it.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Logs in as the operator. It has the form of an API token.
    #[must_use]
    pub fn operator_token(&self) -> String {
        format!("qrt_{}", URL_SAFE_NO_PAD.encode(self.derive("operator token")))
    }

    /// The seed of the Ed25519 key that both ends of a peer link prove to have.
    #[must_use]
    pub fn peer_key_seed(&self) -> [u8; 32] {
        self.derive("peer key")
    }

    /// Names that key in a handshake.
    #[must_use]
    pub fn peer_key_name(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.derive("peer key name"))
    }

    fn derive(&self, purpose: &str) -> [u8; 32] {
        let key = hkdf::Salt::new(hkdf::HKDF_SHA256, b"quorate cluster secret").extract(self.0.as_bytes());
        let mut derived = [0; 32];
        key.expand(&[purpose.as_bytes()], hkdf::HKDF_SHA256)
            .and_then(|expanded| expanded.fill(&mut derived))
            .expect("SHA-256 gives 32 bytes");
        derived
    }
}

/// White space around the secret is no part of it. An error quotes nothing of the text.
impl FromStr for ClusterSecret {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let problem = match text.chars().count() {
            _ if text.contains(['\r', '\n']) => "must be one line".to_owned(),
            count @ ..CHARS_MIN => format!("needs at least {CHARS_MIN} characters, and has {count}"),
            _ => return Ok(Self(text.to_owned())),
        };
        Err(format!(
            "the cluster secret {problem}; `quorate secret new FILE` writes one"
        ))
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}
