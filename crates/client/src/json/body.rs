//! The body of a message, as text or in base64.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Serialize, Serializer};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// A body, to be flattened into its message.
#[derive(Debug)]
pub struct Body(Bytes);

/// Either `body` or `body_base64`.
#[derive(Serialize, ToSchema)]
struct BodyFields<'a> {
    /// The body, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a str>,
    /// The body in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    body_base64: Option<String>,
}

impl From<Bytes> for Body {
    fn from(body: Bytes) -> Self {
        Self(body)
    }
}

impl From<&[u8]> for Body {
    fn from(body: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(body))
    }
}

impl Serialize for Body {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let body = str::from_utf8(&self.0).ok();
        let body_base64 = body.is_none().then(|| STANDARD.encode(&self.0));
        BodyFields { body, body_base64 }.serialize(serializer)
    }
}

impl ToSchema for Body {}

impl PartialSchema for Body {
    fn schema() -> RefOr<Schema> {
        BodyFields::schema()
    }
}
