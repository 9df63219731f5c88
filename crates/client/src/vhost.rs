//! Sends the client's vhost with each call, and only to nodes that support vhosts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_proto::v1;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Status};

use crate::method::{Call as _, Method as _};
use crate::pool::Link;

pub(crate) const DEFAULT_VHOST: &str = "/";

/// A vhost other than `/` on one connection.
#[derive(Debug)]
pub(crate) struct Vhost {
    encoded: AsciiMetadataValue,
    /// Set once the node runs machine version 2 or later, after which it cannot be downgraded to a release
    /// without vhosts.
    is_supported: AtomicBool,
}

impl Vhost {
    /// None for `/`, which needs no metadata.
    pub(crate) fn new(name: &str) -> Option<Arc<Self>> {
        (name != DEFAULT_VHOST).then(|| {
            let encoded = utf8_percent_encode(name, NON_ALPHANUMERIC).to_string();
            Arc::new(Self {
                encoded: encoded.parse().expect("percent-encoded text is ASCII"),
                is_supported: AtomicBool::new(false),
            })
        })
    }

    /// Refuses a node that would ignore the metadata and act on `/`.
    async fn check_support(&self, link: &Link) -> Result<(), Status> {
        let status = v1::StatusRequest::answer(v1::StatusRequest {}.send(link, None).await?);
        if status.machine_version_max == 0 {
            let detail = v1::ErrorDetail {
                reason: v1::Reason::VhostNotFound.into(),
                message: format!(
                    "node {} runs a release that has no vhost but /; upgrade it",
                    link.address
                ),
                ..Default::default()
            };
            return Err(detail.to_status(Code::NotFound));
        }
        self.is_supported
            .store(status.machine_version >= 2, Ordering::Relaxed);
        Ok(())
    }
}

impl Link {
    /// Checks that the node supports the client's vhost. Call it before each [`request`](Self::request).
    pub(crate) async fn check_vhost(&self) -> Result<(), Status> {
        match &self.vhost {
            Some(vhost) if !vhost.is_supported.load(Ordering::Relaxed) => vhost.check_support(self).await,
            _ => Ok(()),
        }
    }

    /// Builds a request with the client's credentials and vhost.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.credentials.authorization {
            request
                .metadata_mut()
                .insert("authorization", authorization.clone());
        }
        if let Some(vhost) = &self.vhost {
            request
                .metadata_mut()
                .insert(v1::VHOST_METADATA_KEY, vhost.encoded.clone());
        }
        request
    }
}
