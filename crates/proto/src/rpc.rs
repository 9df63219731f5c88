//! The table of RPCs, generated from their option [`operation`](crate::v1::Operation), which explains the fields.
//!
//! The gRPC gateway, the HTTP APIs and the client all take their rules for an operation from it.

use self::Nested::{File, Json, Message, Unknown};
pub use crate::v1::operation::{Kind, Retry, Role};

/// A row of the table.
#[derive(Debug)]
pub struct Rpc {
    /// The HTTP/2 path, such as `/quorate.v1.Broker/Publish`.
    pub path: &'static str,
    pub kind: Kind,
    pub role: Role,
    pub retry: Retry,
    pub audit: Option<&'static str>,
    pub action: &'static str,
    /// The fields of its request that hold messages, JSON or a file.
    pub nested: Nested,
    pub has_messages: bool,
    pub has_file: bool,
    /// It has a stream of requests.
    pub is_stream: bool,
}

/// What is known about the value of a field.
#[derive(Clone, Copy, Debug)]
pub enum Nested {
    /// A message. Only these of its fields have lists or maps of their own.
    Message(&'static [(u32, Nested)]),
    /// Anything, with messages down to this depth.
    Unknown(usize),
    Json,
    /// A definitions file.
    File,
}

/// Deep enough for the requests that list no fields.
const UNLISTED: Nested = Unknown(3);

/// For the routes of the HTTP APIs that have no RPC.
pub const READ: Rpc = without_rpc(Kind::Read, Role::Any, None);
pub const LIST: Rpc = without_rpc(Kind::List, Role::Any, None);
pub const CHANGE: Rpc = without_rpc(Kind::Change, Role::Any, None);
pub const ADMIN_CHANGE: Rpc = without_rpc(Kind::Change, Role::Admin, Some("change the cluster"));

const fn without_rpc(kind: Kind, role: Role, audit: Option<&'static str>) -> Rpc {
    Rpc {
        path: "",
        kind,
        role,
        audit,
        ..STATUS
    }
}

impl Rpc {
    /// Whether it reads or changes definitions or the cluster, instead of passing messages.
    pub fn is_administrative(&self) -> bool {
        matches!(self.kind, Kind::Read | Kind::List | Kind::Change)
    }

    /// Whether the limits of messages or files apply to its request, instead of the limit of administrative requests.
    pub fn is_large(&self) -> bool {
        !self.is_administrative() || self.has_messages || self.has_file
    }
}

include!("generated/rpcs.rs");
