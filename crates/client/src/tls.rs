//! TLS options: trusted roots and the client certificate.

use std::fmt;
use std::sync::Arc;

use quorate_tls::Connector;
use quorate_tls::rustls::RootCertStore;

use crate::error::{Error, Result};

/// TLS options for [`Builder::tls`](crate::Builder::tls). A node's certificate must be valid for the host
/// that the client connects to. After a redirect, that is the host that the node advertises.
#[derive(Clone)]
pub struct Tls {
    roots: Arc<RootCertStore>,
    pub(crate) connector: Connector,
}

impl Tls {
    /// Trusts the certificates of a PEM file, such as the `ca.pem` of `quorate tls init`.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if `pem` contains no certificate.
    pub fn with_ca(pem: impl AsRef<[u8]>) -> Result<Self> {
        let roots = quorate_tls::roots(pem.as_ref());
        Ok(Self::trusting(
            roots.map_err(|why| Error::Invalid(format!("the CA: {why}")))?,
        ))
    }

    /// Trusts the operating system's root certificates.
    #[must_use]
    pub fn with_system_roots() -> Self {
        Self::trusting(quorate_tls::system_roots())
    }

    /// Presents a client certificate chain and key, given as PEM. Without a password or a token, the
    /// certificate's common name is the user name.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if either is malformed, or the key does not match the certificate.
    pub fn identity(self, chain: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<Self> {
        let identity = quorate_tls::identity(chain.as_ref(), key.as_ref());
        let identity = identity.map_err(|why| Error::Invalid(format!("the client certificate: {why}")))?;
        Ok(Self {
            connector: Connector::new(self.roots.clone(), Some(identity)),
            ..self
        })
    }

    fn trusting(roots: RootCertStore) -> Self {
        let roots = Arc::new(roots);
        Self {
            connector: Connector::new(roots.clone(), None),
            roots,
        }
    }
}

/// Leaves out the key.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("roots", &self.roots.len())
            .finish_non_exhaustive()
    }
}
