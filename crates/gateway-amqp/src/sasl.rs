//! The SASL mechanisms that a listener offers, in both versions of AMQP.

use std::collections::BTreeSet;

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
    /// The operator has listed [`Mechanism::External`] in RabbitMQ's configuration, so it is offered to every user of a certificate.
    pub lists_external: bool,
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
        lists_external: false,
    };

    /// The mechanism of this name, unless it is disabled.
    pub(crate) fn enabled(&self, name: &str) -> Option<Mechanism> {
        let mechanism = Mechanism::ALL.into_iter().find(|known| known.name() == name);
        mechanism.filter(|mechanism| !self.disabled.contains(mechanism))
    }

    /// Some clients take `EXTERNAL` whenever it is offered, and then never send the password that they were given. So it is offered only
    /// where no password could be meant. `has_password` is None unless the client's certificate names a user.
    pub(crate) fn offers_external(&self, has_password: Option<bool>) -> bool {
        has_password.is_some_and(|has_password| !has_password || self.lists_external)
            && !self.disabled.contains(&Mechanism::External)
    }

    /// The names that AMQP 0-9-1 offers.
    pub(crate) fn offered(&self, has_password: Option<bool>) -> Vec<&'static str> {
        // Without passwords, a client learns why its certificate is refused only if it tries.
        let takes_passwords = [Mechanism::Plain, Mechanism::Amqplain]
            .iter()
            .any(|it| !self.disabled.contains(it));
        let is_usable = |mechanism| {
            mechanism != Mechanism::External || !takes_passwords || self.offers_external(has_password)
        };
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
