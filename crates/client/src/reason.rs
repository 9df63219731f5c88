//! The reasons for which the broker refuses a call.

use std::fmt;

use quorate_proto::v1;

/// A group of [`Reason`]s that a program can handle alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ReasonClass {
    /// The request is wrong in any state of the broker.
    Invalid,
    /// An object that the request needs does not exist.
    NotFound,
    /// The current state of an object does not allow the request.
    Conflict,
    /// A limit is reached.
    Exhausted,
    /// The node or the cluster cannot serve the request now.
    Unavailable,
    /// The login failed, or the user lacks a permission.
    Denied,
    /// An internal error, or an unrecognized reason.
    Other,
}

/// The node has finer classes.
macro_rules! class {
    (Exists) => {
        ReasonClass::Conflict
    };
    (Unknown) => {
        ReasonClass::Unavailable
    };
    (Unauthenticated) => {
        ReasonClass::Denied
    };
    (Internal) => {
        ReasonClass::Other
    };
    ($same:ident) => {
        ReasonClass::$same
    };
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident $name:literal $class:ident $($advice:literal)?;)*) => {
        /// Why the broker refused a call.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$doc])* $variant,)*
        }

        impl Reason {
            /// Returns the protocol's name for the reason, such as `QUEUE_NOT_FOUND`.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the reason's class.
            #[must_use]
            pub fn class(self) -> ReasonClass {
                match self {
                    _ if self == Self::Unroutable => ReasonClass::NotFound,
                    $(Self::$variant => class!($class),)*
                }
            }

            /// What a user of the command line can do, with placeholders such as `{queue}` for names.
            #[doc(hidden)]
            #[must_use]
            pub fn advice(self) -> Option<&'static str> {
                match self {
                    $($(Self::$variant => Some($advice),)?)*
                    _ => None,
                }
            }

            /// Parses the protocol's name for a reason.
            pub(crate) fn from_name(name: &str) -> Self {
                match name {
                    $($name => Self::$variant,)*
                    _ => Self::Other,
                }
            }
        }
    };
}

quorate_proto::with_reasons!(reasons);

impl Reason {
    pub(crate) fn from_wire(wire: v1::Reason) -> Self {
        Self::from_name(wire.as_str_name().trim_start_matches("REASON_"))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_of_the_protocol_has_a_row() {
        for wire in (1..1_000).filter_map(|number| v1::Reason::try_from(number).ok()) {
            assert_eq!(format!("REASON_{}", Reason::from_wire(wire)), wire.as_str_name());
        }
        assert_eq!(Reason::from_wire(v1::Reason::Unspecified), Reason::Other);
    }
}
