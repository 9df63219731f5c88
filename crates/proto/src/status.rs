//! Reads and builds gRPC statuses. An [`ErrorDetail`] is carried in the status details (AIP-193).

use std::error::Error;

use prost::Message as _;
use tonic::{Code, Status};

use crate::v1::{ERROR_DETAIL_TYPE_URL, ErrorDetail};

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

impl ErrorDetail {
    /// A status with this detail and its message.
    pub fn to_status(&self, code: Code) -> Status {
        let status = RpcStatus {
            code: code.into(),
            message: self.message.clone(),
            details: vec![prost_types::Any {
                type_url: ERROR_DETAIL_TYPE_URL.to_owned(),
                value: self.encode_to_vec(),
            }],
        };
        Status::with_details(code, &self.message, status.encode_to_vec().into())
    }

    /// None if the status has no such detail.
    pub fn from_status(status: &Status) -> Option<Self> {
        let mut details = RpcStatus::decode(status.details()).ok()?.details.into_iter();
        let any = details.find(|any| any.type_url == ERROR_DETAIL_TYPE_URL)?;
        Self::decode(any.value.as_slice()).ok()
    }
}

/// The errors that caused a status, the most direct first.
pub fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

/// Whether no connection could be made, so that the request never left this process.
pub fn is_connect_error(status: &Status) -> bool {
    causes(status).any(<dyn Error>::is::<tonic::ConnectError>)
}
