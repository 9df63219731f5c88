//! Names of queues, exchanges, vhosts and users. Each is validated when it is created and when it is decoded.
//!
//! The name of a queue or an exchange includes its vhost. In the default vhost, `/`, the stored form is the bare name.
//! In any other vhost it is `\x01vhost\x01name`. Names contain no control characters, so the
//! two forms cannot collide, and the names of one vhost are adjacent in an ordered map.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};

use crate::ids::ParseError;

/// The longest name in bytes.
pub const NAME_BYTES_MAX: usize = 255;

const DEFAULT_VHOST: &str = "/";
const SEPARATOR: char = '\x01';
/// After all names of other vhosts, and before all names of the default one.
const START_OF_DEFAULT_VHOST: &str = "\x02";

/// Decoded without a copy where the format allows it: every publish names its queue.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal, $decode:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Checks and takes a name.
            ///
            /// # Errors
            ///
            /// If it is too long, empty, or not printable.
            pub fn new(name: &str) -> Result<Self, ParseError> {
                check_name($what, name)?;
                Ok(Self(name.into()))
            }

            /// The name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                split(&self.0).1
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::$decode(&Text::deserialize(from)?.0).map_err(serde::de::Error::custom)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

macro_rules! name_in_vhost {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        name!($(#[$doc])* $name, $what, from_stored);

        impl $name {
            /// Checks and takes a name in a vhost. [`new`](Self::new) makes one in the default vhost.
            ///
            /// # Errors
            ///
            /// If it is too long, empty, or not printable.
            pub fn in_vhost(vhost: &VhostName, name: &str) -> Result<Self, ParseError> {
                Self::join(vhost.as_str(), name)
            }

            pub(crate) fn join(vhost: &str, name: &str) -> Result<Self, ParseError> {
                if vhost == DEFAULT_VHOST {
                    return Self::new(name);
                }
                check_name($what, name)?;
                Ok(Self(format!("{SEPARATOR}{vhost}{SEPARATOR}{name}").into()))
            }

            /// The name of its vhost.
            #[must_use]
            pub fn vhost(&self) -> &str {
                split(&self.0).0
            }

            /// Vhost and name as one text, for files. Not for people.
            #[must_use]
            pub fn stored(&self) -> &str {
                &self.0
            }

            /// Reads what [`stored`](Self::stored) gave.
            ///
            /// # Errors
            ///
            /// If a part is not a name.
            pub fn from_stored(text: &str) -> Result<Self, ParseError> {
                if !text.starts_with(SEPARATOR) {
                    return Self::new(text);
                }
                let (vhost, name) = split(text);
                Self::in_vhost(&VhostName::new(vhost)?, name)
            }

            /// A bound for ranges: the names of the vhost follow it directly.
            pub(crate) fn before_all_in(vhost: &VhostName) -> Self {
                match vhost.as_str() {
                    DEFAULT_VHOST => Self(START_OF_DEFAULT_VHOST.into()),
                    vhost => Self(format!("{SEPARATOR}{vhost}{SEPARATOR}").into()),
                }
            }
        }
    };
}

name_in_vhost! {
    /// Name of a queue: 1 to 255 bytes, printable (no control characters, no
    /// leading or trailing white space).
    QueueName, "a queue name"
}

name_in_vhost! {
    /// Name of an exchange; the same rules as for queues, and a namespace of its own.
    ExchangeName, "an exchange name"
}

name_in_vhost! {
    /// Name of a schedule; the same rules as for queues, and a namespace of its own.
    ScheduleName, "a schedule name"
}

name! {
    /// Name of a vhost; the same rules as for queues. The default is `/`.
    VhostName, "a vhost name", new
}

name! {
    /// Name of an API token; the same rules as for queues.
    TokenName, "a token name", new
}

name! {
    /// Name of a user; the same rules as for queues.
    UserName, "a user name", new
}

name! {
    /// Name of an identity provider; the same rules as for queues, and no colon.
    IssuerName, "an issuer name", new
}

name! {
    /// Name of a policy; the same rules as for queues.
    PolicyName, "a policy name", new
}

name! {
    /// Name of a placement; the same rules as for queues. All vhosts share these names.
    PlacementName, "a placement name", new
}

name! {
    /// Name of a zone, a set of nodes that can fail together; the same rules as for queues.
    ZoneName, "a zone name", new
}

impl std::borrow::Borrow<str> for VhostName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl Default for VhostName {
    fn default() -> Self {
        Self(DEFAULT_VHOST.into())
    }
}

/// The vhost and the name in a stored form.
fn split(stored: &str) -> (&str, &str) {
    let parts = stored.strip_prefix(SEPARATOR);
    parts
        .and_then(|parts| parts.split_once(SEPARATOR))
        .unwrap_or((DEFAULT_VHOST, stored))
}

fn check_name(what: &'static str, name: &str) -> Result<(), ParseError> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(ParseError::NameLength(what, name.len()));
    }
    if name.chars().any(char::is_control) || name.trim() != name {
        return Err(ParseError::NameCharacter(what, name.to_owned()));
    }
    Ok(())
}
