//! Matching a message against the bindings of one exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::header_index::HeaderIndex;
use super::trie::Trie;
use super::{ExchangeId, Headers, hash};
use crate::command::{Binding, ExchangeKind};
use crate::ids::QueueId;
use crate::work::STEPS_PER_BINDING;

/// What a binding leads to, by id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    Queue(QueueId),
    Exchange(ExchangeId),
}

/// A binding and its destination.
pub(crate) type BindingTarget = (Node, Arc<Binding>);

/// An index of an exchange's bindings, in the structure that suits its kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Router {
    Direct(BTreeMap<String, BTreeSet<BindingTarget>>),
    Fanout(BTreeSet<BindingTarget>),
    Topic(Trie<BindingTarget>),
    Headers(HeaderIndex),
    ConsistentHash(hash::Targets),
    ModulusHash(hash::Targets),
}

impl Router {
    pub(crate) fn new(kind: ExchangeKind) -> Self {
        match kind {
            ExchangeKind::Direct => Self::Direct(BTreeMap::new()),
            ExchangeKind::Fanout => Self::Fanout(BTreeSet::new()),
            ExchangeKind::Topic => Self::Topic(Trie::default()),
            ExchangeKind::Headers => Self::Headers(HeaderIndex::default()),
            ExchangeKind::ConsistentHash => Self::ConsistentHash(BTreeMap::new()),
            // A random choice is the hash of a value that differs for each message.
            ExchangeKind::ModulusHash | ExchangeKind::LocalRandom => Self::ModulusHash(BTreeMap::new()),
        }
    }

    pub(crate) fn insert(&mut self, target: BindingTarget) {
        match self {
            Self::Direct(by_key) => {
                let key = target.1.routing_key.clone();
                by_key.entry(key).or_default().insert(target);
            }
            Self::Fanout(targets) => {
                targets.insert(target);
            }
            Self::Headers(index) => index.insert(&target),
            Self::ConsistentHash(targets) | Self::ModulusHash(targets) => {
                let (node, binding) = target;
                let weight = hash::weight(&binding).unwrap_or(1);
                targets.insert(binding, (node, weight));
            }
            Self::Topic(patterns) => {
                let binding = target.1.clone();
                patterns.insert(&binding.routing_key, target);
            }
        }
    }

    pub(crate) fn remove(&mut self, target: &BindingTarget) {
        let key = &target.1.routing_key;
        match self {
            Self::Direct(by_key) => {
                if let Some(targets) = by_key.get_mut(key) {
                    targets.remove(target);
                    if targets.is_empty() {
                        by_key.remove(key);
                    }
                }
            }
            Self::Fanout(targets) => {
                targets.remove(target);
            }
            Self::Headers(index) => index.remove(target),
            Self::ConsistentHash(targets) | Self::ModulusHash(targets) => {
                targets.remove(&target.1);
            }
            Self::Topic(patterns) => patterns.remove(key, target),
        }
    }

    /// Whether it chooses one binding by a hash.
    pub(crate) fn hashes(&self) -> bool {
        matches!(self, Self::ConsistentHash(_) | Self::ModulusHash(_))
    }

    /// Visits the destinations of the matching bindings, possibly more than once. Returns the [steps](crate::work)
    /// taken. If those exceed `steps_max`, some may be missing.
    pub(crate) fn visit(
        &self,
        key: &str,
        headers: Headers<'_>,
        steps_max: usize,
        mut visit: impl FnMut(Node),
    ) -> usize {
        match self {
            Self::Direct(by_key) => {
                let targets = by_key.get(key).into_iter().flatten();
                targets.for_each(|(node, _)| visit(*node));
                0
            }
            Self::Fanout(targets) => {
                targets.iter().for_each(|(node, _)| visit(*node));
                0
            }
            Self::ConsistentHash(targets) => {
                hash::by_weight(targets, key).into_iter().for_each(visit);
                targets.len() * STEPS_PER_BINDING
            }
            Self::ModulusHash(targets) => {
                hash::by_modulus(targets, key).into_iter().for_each(visit);
                targets.len()
            }
            Self::Topic(patterns) => {
                patterns.visit(key, steps_max, &mut |(node, _): &BindingTarget| visit(*node))
            }
            Self::Headers(index) => {
                index.matching(headers).for_each(visit);
                index.steps()
            }
        }
    }
}
