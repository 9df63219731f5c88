//! The bindings of a headers exchange, indexed for tuple space search (Srinivasan, Suri and Varghese, 1999).
//!
//! Bindings that name the same headers have one *shape*. A message is looked up once for each shape, by a digest of its values for
//! those headers, however many bindings have that shape. A binding that any of its headers satisfies has a shape for each.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::headers::shorten;
use super::router::BindingTarget;
use super::{Headers, Node};
use crate::command::Binding;
use crate::limits::KEPT_VALUE_BYTES_MAX;

/// The names of headers, each with whether its value matters.
type Shape = Vec<(String, bool)>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderIndex {
    /// Each with the number of its uses.
    shapes: BTreeMap<Shape, usize>,
    /// By the digest of the names and values that a binding wants. None is only the lower bound of a search.
    targets: BTreeSet<(u64, Option<BindingTarget>)>,
    /// The headers of all bindings.
    header_count: usize,
}

impl HeaderIndex {
    /// The binding must be new.
    pub(super) fn insert(&mut self, target: &BindingTarget) {
        for (shape, digest) in keys_of(&target.1) {
            *self.shapes.entry(shape).or_default() += 1;
            self.targets.insert((digest, Some(target.clone())));
        }
        self.header_count += header_count(&target.1);
    }

    /// The binding must be here.
    pub(super) fn remove(&mut self, target: &BindingTarget) {
        for (shape, digest) in keys_of(&target.1) {
            let uses = self.shapes.get_mut(&shape).expect("the binding was inserted");
            *uses -= 1;
            if *uses == 0 {
                self.shapes.remove(&shape);
            }
            self.targets.remove(&(digest, Some(target.clone())));
        }
        self.header_count -= header_count(&target.1);
    }

    /// The destination of each matching binding, in the order of the bindings.
    pub(super) fn matching(&self, headers: Headers<'_>) -> impl Iterator<Item = Node> {
        let mut candidates = Vec::new();
        // A long value is read once, however many shapes name it.
        let mut shortened = BTreeMap::new();
        for shape in self.shapes.keys() {
            let digest = shape.iter().try_fold(0, |digest, (name, has_value)| {
                let value = headers.values.get(name)?;
                let value = match has_value {
                    true if value.len() > KEPT_VALUE_BYTES_MAX => {
                        Some(&**shortened.entry(name).or_insert_with(|| shorten(value)))
                    }
                    _ => has_value.then_some(value.as_str()),
                };
                Some(extend(digest, name, value))
            });
            let Some(digest) = digest else { continue };
            let found = self.targets.range((digest, None)..);
            candidates.extend(found.map_while(|(its, target)| target.as_ref().filter(|_| *its == digest)));
        }
        candidates.sort_unstable();
        candidates.dedup();
        let fitting =
            (candidates.into_iter()).filter(move |(_, binding)| headers.fit(binding.headers.as_ref()));
        fitting.map(|(node, _)| *node)
    }

    /// The [steps](crate::work) of a search at most. They decide whether a route is cut short, so they are a rule of apply.
    pub(super) fn steps(&self) -> usize {
        self.header_count
    }
}

/// The shapes and digests under which a binding is found.
fn keys_of(binding: &Binding) -> Vec<(Shape, u64)> {
    let key = |wanted: &[(&String, &Option<String>)]| {
        let shape = wanted
            .iter()
            .map(|(name, value)| ((*name).clone(), value.is_some()));
        let digest = wanted.iter().fold(0, |digest, (name, value)| {
            extend(digest, name, value.as_deref().map(shorten).as_deref())
        });
        (shape.collect(), digest)
    };
    let wanted = Vec::from_iter(binding.headers.iter().flat_map(|wanted| &wanted.headers));
    match binding.headers.as_ref().is_some_and(|wanted| wanted.any) {
        true => wanted.chunks(1).map(key).collect(),
        false => vec![key(&wanted)],
    }
}

/// The value must be [shortened](shorten), because the message may have either form.
fn extend(digest: u64, name: &str, value: Option<&str>) -> u64 {
    let digest = xxh3_64_with_seed(name.as_bytes(), digest);
    value.map_or(digest, |value| xxh3_64_with_seed(value.as_bytes(), digest))
}

fn header_count(binding: &Binding) -> usize {
    binding.headers.as_ref().map_or(0, |wanted| wanted.headers.len())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::command::{Destination, HeaderMatch};
    use crate::ids::{ExchangeName, QueueId, QueueName};

    /// Each map in which the headers `a`, `b` and `c` are absent or have one of these values.
    fn all_maps<T: Clone>(values: &[T]) -> Vec<BTreeMap<String, T>> {
        ["a", "b", "c"]
            .iter()
            .fold(vec![BTreeMap::new()], |mut maps, name| {
                for (mut map, value) in Vec::from_iter(
                    maps.iter()
                        .flat_map(|map| values.iter().map(|value| (map.clone(), value))),
                ) {
                    map.insert((*name).to_owned(), value.clone());
                    maps.push(map);
                }
                maps
            })
    }

    #[test]
    fn it_finds_what_a_test_of_every_binding_finds() {
        let (short, long) = ("1".to_owned(), "x".repeat(100));
        let wanted = all_maps(&[None, Some(short.clone()), Some(long.clone())]).into_iter();
        let wanted = wanted.flat_map(|headers| {
            [false, true].map(|any| {
                Some(HeaderMatch {
                    any,
                    headers: headers.clone(),
                })
            })
        });
        let targets = Vec::from_iter((0..).zip(wanted.chain([None])).map(|(number, headers)| {
            let binding = Binding {
                source: ExchangeName::new("by-headers").unwrap(),
                destination: Destination::Queue(QueueName::new("jobs").unwrap()),
                routing_key: String::new(),
                headers,
            };
            (Node::Queue(QueueId(number)), Arc::new(binding))
        }));
        let mut index = HeaderIndex::default();
        targets.iter().for_each(|target| index.insert(target));

        for values in &all_maps(&[short, shorten(&long).into_owned(), long]) {
            for shortened in [false, true] {
                let headers = Headers { values, shortened };
                let fitting = targets
                    .iter()
                    .filter(|(_, binding)| headers.fit(binding.headers.as_ref()));
                assert!(
                    index.matching(headers).eq(fitting.map(|(node, _)| *node)),
                    "{values:?}"
                );
            }
        }
        targets.iter().for_each(|target| index.remove(target));
        assert_eq!(index, HeaderIndex::default());
    }
}
