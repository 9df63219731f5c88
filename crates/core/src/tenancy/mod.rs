//! Vhosts and users, with their logins, permissions and quotas.

pub mod access;
pub mod issuer;
pub mod quota;
pub(crate) mod usage;
pub mod vhost;
