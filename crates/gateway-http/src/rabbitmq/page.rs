//! The text of one scrape.

use std::collections::BTreeMap;

use super::table::Group;
use crate::exposition::{self, braced, line};

/// RabbitMQ's three ways to report its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// One series with the sum over the objects.
    Aggregated,
    /// A series for each object.
    PerObject,
    /// The same, for the families and the vhosts that the query names, under names that begin with `rabbitmq_detailed_`.
    Detailed,
}

pub(super) struct Page {
    pub(super) endpoint: Endpoint,
    families: Vec<String>,
    /// Empty means all.
    vhosts: Vec<String>,
    /// The lines of each metric, by its full name.
    lines: BTreeMap<String, String>,
    /// None once a value was unknown.
    sums: BTreeMap<&'static str, Option<f64>>,
}

impl Endpoint {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Aggregated => "aggregated",
            Self::PerObject => "per-object",
            Self::Detailed => "detailed",
        }
    }
}

impl Page {
    /// As in RabbitMQ, unknown parameters and families are ignored.
    pub(super) fn new(endpoint: Endpoint, query: &str) -> Self {
        let query: Vec<(String, String)> = serde_html_form::from_str(query).unwrap_or_default();
        let values = |name: &str| {
            let given = query
                .iter()
                .filter(|(key, _)| endpoint == Endpoint::Detailed && key == name);
            given.map(|(_, value)| value.clone()).collect()
        };
        Self {
            endpoint,
            families: values("family"),
            vhosts: values("vhost"),
            lines: BTreeMap::new(),
            sums: BTreeMap::new(),
        }
    }

    /// Whether each object has its own series.
    pub(super) fn has_objects(&self) -> bool {
        self.endpoint != Endpoint::Aggregated
    }

    pub(super) fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.is_empty() || self.vhosts.iter().any(|it| it == vhost)
    }

    pub(super) fn has<T>(&self, group: &Group<T>) -> bool {
        let is_asked = |family: &String| group.families.contains(&family.as_str());
        self.endpoint != Endpoint::Detailed || self.families.iter().any(is_asked)
    }

    /// Adds a series to each metric of a group.
    pub(super) fn put<T>(&mut self, group: &Group<T>, labels: &[(&str, &str)], of: &T) {
        if !self.has(group) {
            return;
        }
        let infix = if self.endpoint == Endpoint::Detailed {
            "detailed_"
        } else {
            ""
        };
        let labels = braced(&exposition::labels(labels));
        for (name, value) in group.metrics {
            if let Some(value) = value(of) {
                self.write(format!("rabbitmq_{infix}{name}"), &labels, value);
            }
        }
    }

    /// Adds the series of one object, or adds its values to the sums.
    pub(super) fn put_object<T>(&mut self, group: &Group<T>, labels: &[(&str, &str)], of: &T) {
        if self.has_objects() {
            return self.put(group, labels, of);
        }
        for (name, value) in group.metrics {
            let sum = self.sums.entry(name).or_insert(Some(0.0));
            *sum = sum.zip(value(of)).map(|(sum, more)| sum + more);
        }
    }

    /// Gives the sums of a group a series even if there is no object.
    pub(super) fn start_sums<T>(&mut self, group: &Group<T>) {
        if !self.has_objects() {
            for (name, _) in group.metrics {
                self.sums.entry(name).or_insert(Some(0.0));
            }
        }
    }

    /// Adds a series that every endpoint has under the same name. Its labels are the information.
    pub(super) fn put_info(&mut self, name: &str, labels: &[(&str, &str)]) {
        self.write(
            format!("rabbitmq_{name}"),
            &braced(&exposition::labels(labels)),
            1.0,
        );
    }

    pub(super) fn finish(mut self) -> String {
        for (name, sum) in std::mem::take(&mut self.sums) {
            if let Some(sum) = sum {
                self.write(format!("rabbitmq_{name}"), "", sum);
            }
        }
        self.lines.into_values().collect()
    }

    fn write(&mut self, name: String, labels: &str, value: f64) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        let lines = self.lines.entry(name.clone());
        let lines = lines.or_insert_with(|| format!("# TYPE {name} {kind}\n"));
        line(lines, format_args!("{name}{labels} {value}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEPTH: Group<Option<f64>> = Group {
        families: &["depths"],
        metrics: &[("depth", |depth| *depth)],
    };

    fn text(endpoint: Endpoint, query: &str, depths: &[Option<f64>]) -> String {
        let mut page = Page::new(endpoint, query);
        page.start_sums(&DEPTH);
        for (depth, queue) in depths.iter().zip(["a\"", "b"]) {
            page.put_object(&DEPTH, &[("queue", queue)], depth);
        }
        page.finish()
    }

    #[test]
    fn a_sum_with_an_unknown_part_has_no_series() {
        let sum = |depths: &[Option<f64>]| text(Endpoint::Aggregated, "", depths);
        assert_eq!(sum(&[]), "# TYPE rabbitmq_depth gauge\nrabbitmq_depth 0\n");
        assert!(sum(&[Some(2.0), Some(3.0)]).ends_with("\nrabbitmq_depth 5\n"));
        assert_eq!(sum(&[None, Some(3.0)]), "");
    }

    #[test]
    fn an_object_has_a_series_if_its_value_is_known_and_its_family_is_asked_for() {
        let depths = [Some(2.0), None];
        assert_eq!(
            text(Endpoint::PerObject, "family=other", &depths),
            "# TYPE rabbitmq_depth gauge\nrabbitmq_depth{queue=\"a\\\"\"} 2\n"
        );
        let detailed = text(Endpoint::Detailed, "family=other&family=depths&%zz", &depths);
        assert!(
            detailed.ends_with("\nrabbitmq_detailed_depth{queue=\"a\\\"\"} 2\n"),
            "{detailed}"
        );
        assert_eq!(text(Endpoint::Detailed, "family=other", &depths), "");
    }
}
