//! What one listener refuses although TLS would accept it.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_tls::rustls::RootCertStore;
use quorate_tls::rustls::crypto::CryptoProvider;
use quorate_tls::rustls::pki_types::{CertificateDer, UnixTime};
use quorate_tls::rustls::server::WebPkiClientVerifier;

/// The default restricts nothing.
#[derive(Clone, Debug, Default)]
pub struct Restrictions {
    /// Cipher suites that are not offered, by rustls' names. A version of TLS without a suite is not offered either. At
    /// least one suite remains.
    pub excluded_suites: BTreeSet<&'static str>,
    /// Most intermediate certificates between a client's and a trusted one.
    pub intermediates_max: Option<usize>,
}

impl Restrictions {
    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = Arc::unwrap_or_clone(quorate_tls::provider());
        let is_excluded = |name| self.excluded_suites.contains(name);
        (provider.cipher_suites).retain(|suite| !suite.suite().as_str().is_some_and(is_excluded));
        Arc::new(provider)
    }

    /// For a chain that the handshake has verified. A client may also send certificates that its path does not need.
    pub(super) fn check_chain(
        &self,
        chain: &[CertificateDer<'_>],
        roots: &Arc<RootCertStore>,
    ) -> Result<(), String> {
        let Some(((leaf, others), max)) = chain.split_first().zip(self.intermediates_max) else {
            return Ok(());
        };
        if others.len() <= max {
            return Ok(());
        }
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), quorate_tls::provider());
        let verifier = verifier.build().map_err(|error| error.to_string())?;
        match verifier.verify_client_cert(leaf, &others[..max], UnixTime::now()) {
            Ok(_) => Ok(()),
            Err(_) => Err(format!(
                "its certificate has more than {max} intermediate certificates"
            )),
        }
    }
}
