//! Whom a client trusts, and its own certificate.

use std::fmt;
use std::sync::Arc;

use quorate_tls::Connector;
use quorate_tls::rustls::RootCertStore;

use crate::error::{Error, Result};

/// For [`Builder::tls`](crate::Builder::tls). A node's certificate must name the host by which it is dialled, which after a
/// redirect is the one that the node advertises.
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
    /// [`Error::Invalid`] if it has none.
    pub fn with_ca(pem: impl AsRef<[u8]>) -> Result<Self> {
        let roots = quorate_tls::roots(pem.as_ref());
        Ok(Self::trusting(
            roots.map_err(|why| Error::Invalid(format!("the CA: {why}")))?,
        ))
    }

    /// Trusts what the operating system trusts.
    #[must_use]
    pub fn with_system_roots() -> Self {
        Self::trusting(quorate_tls::system_roots())
    }

    /// Presents a client certificate, given as PEM. Without a password or a token, its common name is the user.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if either is malformed, or they do not belong together.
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
