//! The SASL mechanisms that a listener offers, in both versions of AMQP.

use std::collections::BTreeSet;

use quorate_node::Broker;
use quorate_node::access::Credentials;
use quorate_node::types::{GUEST, Secret};

/// A way to log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mechanism {
    /// A user and a password.
    Plain,
    /// The same as a table, in AMQP 0-9-1 only.
    Amqplain,
    /// No credentials, in AMQP 1.0 only.
    Anonymous,
    /// The client's certificate.
    External,
}

/// Which logins a listener takes.
#[derive(Clone, Debug)]
pub struct Sasl {
    /// These are neither offered nor accepted.
    pub disabled: BTreeSet<Mechanism>,
    /// What [`Mechanism::Anonymous`] stands for. None = as in RabbitMQ, the default user with the default password.
    pub anonymous: Option<Credentials>,
}

impl Mechanism {
    /// In the order in which they are offered.
    pub const ALL: [Self; 4] = [Self::Plain, Self::Amqplain, Self::Anonymous, Self::External];

    /// As the protocol spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::Amqplain => "AMQPLAIN",
            Self::Anonymous => "ANONYMOUS",
            Self::External => "EXTERNAL",
        }
    }
}

impl Sasl {
    /// Takes every mechanism.
    pub const DEFAULT: Self = Self {
        disabled: BTreeSet::new(),
        anonymous: None,
    };

    /// The mechanism of this name, unless it is disabled.
    pub(crate) fn enabled(&self, name: &str) -> Option<Mechanism> {
        let mechanism = Mechanism::ALL.into_iter().find(|known| known.name() == name);
        mechanism.filter(|mechanism| !self.disabled.contains(mechanism))
    }

    /// The names that AMQP 0-9-1 offers to the client of `broker`.
    pub(crate) fn offered(&self, broker: &Broker) -> Vec<&'static str> {
        let is_usable = |mechanism| mechanism != Mechanism::External || broker.certificate_name().is_some();
        let offered = Mechanism::ALL.into_iter().filter(|&mechanism| {
            mechanism != Mechanism::Anonymous && is_usable(mechanism) && !self.disabled.contains(&mechanism)
        });
        offered.map(Mechanism::name).collect()
    }

    pub(crate) fn anonymous_credentials(&self) -> Credentials {
        let guest = || Credentials::Password(GUEST.to_owned(), Secret(GUEST.into()));
        self.anonymous.clone().unwrap_or_else(guest)
    }
}

impl Default for Sasl {
    fn default() -> Self {
        Self::DEFAULT
    }
}
