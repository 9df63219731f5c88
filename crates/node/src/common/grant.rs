//! What the token of an identity provider allows. A login keeps it unchanged, and its commands carry it to the leader.

use std::fmt;

use quorate_core::access::Role;
use quorate_core::ids::{ExchangeName, IssuerName};
use quorate_core::issuer::Claim;
use serde::{Deserialize, Serialize};

/// Stands for the vhost's name in a [`Glob`]. No name has a control character.
pub(crate) const VHOST_MARK: char = '\x01';

/// A format between nodes.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub(crate) issuer: IssuerName,
    /// See [`Issuer::id`](quorate_core::issuer::Issuer::id).
    pub(crate) issuer_id: u64,
    pub(crate) basis: Basis,
}

/// Where the rights of a token come from.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Basis {
    /// It logs in as the stored user that this claim is mapped to.
    Mapping(Claim),
    /// Its subject is not stored.
    Scopes(Scopes),
}

/// The scopes that count, sorted and without repeats.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scopes {
    pub(crate) tags: Vec<String>,
    pub(crate) rules: Vec<Rule>,
}

/// One scope of the form `PERMISSION:VHOST/NAME` or `PERMISSION:VHOST/NAME/KEY`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Rule {
    pub(crate) permission: Permission,
    pub(crate) vhost: Glob,
    /// Of queues and exchanges.
    pub(crate) name: Glob,
    /// Of routing keys. As in RabbitMQ, a rule without it allows no publish to a topic exchange, and no binding to one.
    pub(crate) key: Option<Glob>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Permission {
    Configure,
    Write,
    Read,
}

/// An anchored pattern: the literal texts before, between and after its stars.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Glob(pub(crate) Vec<String>);

impl Grant {
    /// Whether it allows everything that `other` allows, by the same issuer.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let (Basis::Scopes(own), Basis::Scopes(scopes)) = (&self.basis, &other.basis) else {
            return self == other;
        };
        let has_rule = |rule| own.rules.iter().any(|own| own.covers(rule));
        self.issuer_id == other.issuer_id
            && scopes.tags.iter().all(|tag| own.tags.contains(tag))
            && scopes.rules.iter().all(has_rule)
    }
}

impl Rule {
    fn covers(&self, other: &Self) -> bool {
        let has_key = |key| self.key.as_ref().is_some_and(|own| own.covers(key));
        self.permission == other.permission
            && self.vhost.covers(&other.vhost)
            && self.name.covers(&other.name)
            && other.key.as_ref().is_none_or(has_key)
    }
}

impl Scopes {
    pub(crate) fn role(&self) -> Role {
        Role::of_tags(&self.tags)
    }

    pub(crate) fn in_vhost<'a>(&'a self, vhost: &'a str) -> impl Iterator<Item = &'a Rule> {
        self.rules
            .iter()
            .filter(move |rule| rule.vhost.matches(vhost, vhost))
    }

    /// The rules that give a permission for a queue or an exchange.
    pub(crate) fn granting<'a>(
        &'a self,
        permission: Permission,
        vhost: &'a str,
        name: &'a str,
    ) -> impl Iterator<Item = &'a Rule> {
        let rules = self.in_vhost(vhost);
        rules.filter(move |rule| rule.permission == permission && rule.name.matches(name, vhost))
    }

    /// The patterns of the routing keys that it may use on an exchange.
    pub(crate) fn keys<'a>(
        &'a self,
        permission: Permission,
        exchange: &'a ExchangeName,
    ) -> impl Iterator<Item = &'a Glob> {
        let rules = self.granting(permission, exchange.vhost(), exchange.as_str());
        rules.filter_map(|rule| rule.key.as_ref())
    }
}

impl Permission {
    pub(crate) const ALL: [Self; 3] = [Self::Configure, Self::Write, Self::Read];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

impl Glob {
    pub(crate) fn matches_all(&self) -> bool {
        self.0.len() > 1 && self.0.iter().all(String::is_empty)
    }

    /// No literal text has a NUL, so only a star of this pattern matches a star of the other.
    fn covers(&self, other: &Self) -> bool {
        matches(&self.0, &other.0.join("\0"))
    }

    pub(crate) fn matches(&self, text: &str, vhost: &str) -> bool {
        if self.0.iter().any(|part| part.contains(VHOST_MARK)) {
            let parts = self.0.iter().map(|part| part.replace(VHOST_MARK, vhost));
            return matches(&Vec::from_iter(parts), text);
        }
        matches(&self.0, text)
    }
}

/// Takes the earliest place for each inner part, so it never backtracks.
fn matches(parts: &[String], text: &str) -> bool {
    let [first, inner @ .., last] = parts else {
        return parts.first().is_some_and(|whole| whole == text);
    };
    let between = text.strip_circumfix(first.as_str(), last.as_str());
    let skip = |rest: usize, part: &String| Some(rest + between?[rest..].find(part.as_str())? + part.len());
    between.is_some() && inner.iter().try_fold(0, skip).is_some()
}

/// For people. A literal star is shown as it is written in a scope.
impl fmt::Display for Glob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self
            .0
            .iter()
            .map(|part| part.replace('*', "%2A").replace(VHOST_MARK, "{vhost}"));
        f.write_str(&Vec::from_iter(parts).join("*"))
    }
}
