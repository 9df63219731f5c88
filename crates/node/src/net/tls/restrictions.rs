//! What one listener refuses although TLS would accept it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_tls::rustls::RootCertStore;
use quorate_tls::rustls::crypto::CryptoProvider;
use quorate_tls::rustls::pki_types::{CertificateDer, UnixTime};
use quorate_tls::rustls::server::WebPkiClientVerifier;

use super::x509;

/// The default restricts nothing.
#[derive(Clone, Debug, Default)]
pub struct Restrictions {
    /// Cipher suites that are not offered, by rustls' names. A version of TLS without a suite is not offered either. At
    /// least one suite remains.
    pub excluded_suites: BTreeSet<&'static str>,
    /// Most intermediate certificates between a client's and its root, including those of the CA's file.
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
        bundle: &[CertificateDer<'static>],
    ) -> Result<(), String> {
        let Some(((leaf, others), max)) = chain.split_first().zip(self.intermediates_max) else {
            return Ok(());
        };
        let mut by_depth: BTreeMap<usize, RootCertStore> = BTreeMap::new();
        for trusted in bundle {
            let path = std::iter::successors(Some(trusted), |certificate| x509::issuer(certificate, bundle));
            let roots = by_depth
                .entry(path.skip(1).take(bundle.len()).count())
                .or_insert_with(RootCertStore::empty);
            roots.add(trusted.clone()).map_err(|error| error.to_string())?;
        }
        if by_depth.keys().all(|depth| depth + others.len() <= max) {
            return Ok(());
        }
        for (depth, roots) in by_depth.into_iter().take_while(|(depth, _)| *depth <= max) {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), quorate_tls::provider());
            let verifier = verifier.build().map_err(|error| error.to_string())?;
            let allowed = &others[..others.len().min(max - depth)];
            if verifier
                .verify_client_cert(leaf, allowed, UnixTime::now())
                .is_ok()
            {
                return Ok(());
            }
        }
        Err(format!(
            "its certificate has more than {max} intermediate certificates"
        ))
    }
}
