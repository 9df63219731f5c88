//! What one listener refuses although TLS would accept it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_tls::rustls::RootCertStore;
use quorate_tls::rustls::crypto::CryptoProvider;
use quorate_tls::rustls::pki_types::{CertificateDer, UnixTime};
use quorate_tls::rustls::server::WebPkiClientVerifier;
use quorate_tls::rustls::server::danger::ClientCertVerifier;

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

    /// None if chains may have any length. `bundle` holds the certificates of the CA's file.
    pub(super) fn chain_limit(&self, bundle: &[CertificateDer<'static>]) -> Option<ChainLimit> {
        let intermediates_max = self.intermediates_max?;
        let mut by_depth: BTreeMap<usize, Vec<CertificateDer<'static>>> = BTreeMap::new();
        for trusted in bundle {
            let path = std::iter::successors(Some(trusted), |certificate| x509::issuer(certificate, bundle));
            let depth = path.skip(1).take(bundle.len()).count();
            by_depth.entry(depth).or_default().push(trusted.clone());
        }
        let verifiers = by_depth.into_iter().map(|(depth, trusted)| {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trusted);
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), quorate_tls::provider());
            (
                depth,
                verifier.build().expect("a file with an invalid CA is refused"),
            )
        });
        Some(ChainLimit {
            intermediates_max,
            verifiers: verifiers.collect(),
        })
    }
}

/// [`Restrictions::intermediates_max`] for one CA's file.
pub(super) struct ChainLimit {
    intermediates_max: usize,
    /// Each trusts the certificates that have this many issuers above them in the file.
    verifiers: BTreeMap<usize, Arc<dyn ClientCertVerifier>>,
}

impl ChainLimit {
    /// For a chain that the handshake has verified. A client may also send certificates that its path does not need.
    pub(super) fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        let Some((leaf, others)) = chain.split_first() else {
            return Ok(());
        };
        let max = self.intermediates_max;
        if self.verifiers.keys().all(|depth| depth + others.len() <= max) {
            return Ok(());
        }
        for (depth, verifier) in self.verifiers.range(..=max) {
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
