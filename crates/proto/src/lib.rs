//! Generated protobuf messages and gRPC services.
//!
//! [`v1`] is the public API of a cluster (`proto/quorate/v1`); its comments are the reference. [`internal`]
//! holds the node-to-node protocol and stored formats, and may change in any version.
//!
//! `just proto` writes the files in `generated` from the `.proto` files, and CI checks that they are current.

#![allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]

mod reasons;
pub mod redact;
pub mod rpc;
pub mod status;

/// The public API, `quorate.v1`.
pub mod v1 {
    include!("generated/quorate.v1.rs");

    /// The descriptor set of the public API, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/quorate_v1.bin");

    /// The type URL of an [`ErrorDetail`] in the status details.
    pub const ERROR_DETAIL_TYPE_URL: &str = "type.googleapis.com/quorate.v1.ErrorDetail";

    /// The request metadata that names the vhost of a call, percent-encoded.
    pub const VHOST_METADATA_KEY: &str = "quorate-vhost";

    /// The request metadata that holds a [`StreamRoute`].
    pub const ROUTE_METADATA_KEY: &str = "quorate-route-bin";

    /// The metadata of a status that sends a stream with a [`StreamRoute`] to another node.
    pub const SERVE_AT_METADATA_KEY: &str = "quorate-serve-at";

    /// Leaves out the token.
    impl std::fmt::Debug for CreateTokenResponse {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("CreateTokenResponse").finish_non_exhaustive()
        }
    }

    /// Leaves out the token.
    impl std::fmt::Debug for ExplainTokenRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("ExplainTokenRequest").finish_non_exhaustive()
        }
    }

    /// Leaves out the password.
    impl std::fmt::Debug for PutUserRequest {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("PutUserRequest")
                .field("name", &self.name)
                .finish_non_exhaustive()
        }
    }
}

/// Between nodes, `quorate.internal.v1`.
pub mod internal {
    include!("generated/quorate.internal.v1.rs");
}
