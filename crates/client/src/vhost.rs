//! Sends the client's vhost with each call.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_proto::v1;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

use crate::pool::Link;

pub(crate) const DEFAULT_VHOST: &str = "/";

/// The metadata that names a vhost. `None` for `/`, which needs none.
pub(crate) fn metadata(name: &str) -> Option<AsciiMetadataValue> {
    (name != DEFAULT_VHOST).then(|| {
        let encoded = utf8_percent_encode(name, NON_ALPHANUMERIC).to_string();
        encoded.parse().expect("percent-encoded text is ASCII")
    })
}

impl Link {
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
                .insert(v1::VHOST_METADATA_KEY, vhost.clone());
        }
        request
    }
}
