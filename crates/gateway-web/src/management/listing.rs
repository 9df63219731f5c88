//! The query parameters of reads: `columns`, sorting, filtering by name, and paging.

use quorate_node::types::Pattern;
use quorate_rabbitmq::definitions::off_runtime;
use serde_json::{Value, json};

use super::answer::{Answer, json_text, not_found};
use super::call::{Call, Object};
use crate::page::{Order, Page};
use crate::problem::{Problem, Result};

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
/// The steps that a name filter gets for each name, and the most that it can save up for a costly one. A step takes a few
/// nanoseconds, and a usual pattern with look-ahead takes some thousands.
const STEPS_PER_NAME: u64 = 250_000;
const STEPS_SAVED_MAX: u64 = 20_000_000;
/// More than any object has fields. Each column is compared with every field of every row.
const COLUMNS_MAX: usize = 200;

/// A list that is being built. It keeps the text of the items on its page, because their JSON takes many times as much.
pub(super) struct Listing {
    filter: Option<NameFilter>,
    /// A path of fields, with dots.
    sort: Option<String>,
    /// The page's number and size.
    paging: Option<(usize, usize)>,
    columns: Vec<String>,
    /// The items before the filter.
    total: usize,
    page: Page<SortKey, String>,
}

/// It ignores the case of ASCII letters.
enum NameFilter {
    /// In lowercase.
    Part(String),
    /// No steps are left after a name that took too many.
    Pattern { pattern: Pattern, steps_left: u64 },
}

/// A total order, also over values of different types: a number, a string and a boolean.
type SortKey = (Option<i64>, Option<String>, Option<bool>);

impl Call {
    pub(super) fn show(&self, object: Value) -> Answer {
        json_text(selected(object, &self.columns()?).to_string())
    }

    /// The one item if the route has this path parameter, and otherwise the list.
    pub(super) async fn show_or_list(&self, parameter: &str, mut items: Vec<Value>) -> Answer {
        if self.has(parameter) {
            return self.show(items.pop().ok_or_else(not_found)?);
        }
        self.list(items).await
    }

    pub(super) async fn list(&self, items: Vec<Value>) -> Answer {
        let name = |item: &Value| item["name"].as_str().unwrap_or_default().to_owned();
        self.list_of(items, name, Value::clone).await
    }

    /// Builds the JSON only of the items that the page or the order needs.
    pub(super) async fn list_of<T>(
        &self,
        items: Vec<T>,
        name: fn(&T) -> String,
        json: fn(&T) -> Value,
    ) -> Answer {
        let mut listing = self.listing()?;
        for item in items {
            listing.add(&name(&item), &|| json(&item));
            tokio::task::consume_budget().await;
        }
        listing.finish().await
    }

    pub(super) fn listing(&self) -> Result<Listing> {
        let (sort, paging) = (self.query.get("sort").cloned(), self.page()?);
        let order = match sort {
            _ if self.asks("sort_reverse") => Order::Reversed,
            Some(_) => Order::ByKey,
            None => Order::Arrival,
        };
        let (number, size) = paging.unwrap_or((1, usize::MAX));
        Ok(Listing {
            filter: self.name_filter()?,
            sort,
            paging,
            columns: self.columns()?,
            total: 0,
            page: Page::new((number - 1).saturating_mul(size), size, order),
        })
    }

    fn name_filter(&self) -> Result<Option<NameFilter>> {
        let Some(name) = self.query.get("name").filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        if !self.asks("use_regex") {
            return Ok(Some(NameFilter::Part(name.to_ascii_lowercase())));
        }
        let pattern = Pattern::new(&format!("(?i){name}"));
        Ok(Some(NameFilter::Pattern {
            pattern: pattern.map_err(|problem| Problem::invalid(format_args!("name: {problem}")))?,
            steps_left: STEPS_SAVED_MAX,
        }))
    }

    fn page(&self) -> Result<Option<(usize, usize)>> {
        let number = |name| {
            self.query
                .get(name)
                .filter(|text| !text.is_empty())
                .map(|text| text.parse())
        };
        match (
            number("page"),
            number("page_size").unwrap_or(Ok(PAGE_SIZE_DEFAULT)),
        ) {
            (None, _) => Ok(None),
            (Some(Ok(page @ 1..)), Ok(size @ 1..=PAGE_SIZE_MAX)) => Ok(Some((page, size))),
            _ => Err(Problem::invalid(format_args!(
                "page starts at 1, and page_size is 1 to {PAGE_SIZE_MAX}"
            ))),
        }
    }

    fn columns(&self) -> Result<Vec<String>> {
        let columns = self
            .query
            .get("columns")
            .map_or("", String::as_str)
            .split_terminator(',');
        if columns.clone().count() > COLUMNS_MAX {
            return Err(Problem::invalid(format_args!("columns: at most {COLUMNS_MAX}")));
        }
        Ok(columns.map(str::to_owned).collect())
    }
}

impl Listing {
    pub(super) fn add(&mut self, name: &str, json: &dyn Fn() -> Value) {
        self.total += 1;
        if self.filter.as_mut().is_some_and(|filter| !filter.accepts(name)) {
            return;
        }
        let item = self.sort.is_some().then(json);
        let field = self.sort.as_ref().zip(item.as_ref());
        let field = field.and_then(|(path, item)| path.split('.').try_fold(item, Value::get));
        let key = field.map_or_default(sort_key);
        self.page.add(key, || {
            selected(item.unwrap_or_else(json), &self.columns).to_string()
        });
    }

    /// Sorting and joining 100,000 queues on the runtime would delay heartbeats.
    pub(super) async fn finish(self) -> Answer {
        if matches!(self.filter, Some(NameFilter::Pattern { steps_left: 0, .. })) {
            return Err(Problem::invalid(
                "name: the pattern takes too many steps on these names; simplify it, or anchor it with ^",
            ));
        }
        json_text(off_runtime(move || self.write()).await?)
    }

    fn write(self) -> String {
        let (count, items) = self.page.finish();
        let (mut text, end) = match self.paging {
            None => ("[".to_owned(), "]"),
            Some((number, size)) => {
                let counts = json!({
                    "item_count": items.len(),
                    "filtered_count": count,
                    "total_count": self.total,
                    "page": number,
                    "page_size": size,
                    "page_count": count.div_ceil(size),
                });
                (counts.to_string().replace('}', r#","items":["#), "]}")
            }
        };
        text.reserve_exact(items.iter().map(|item| item.len() + 1).sum::<usize>() + end.len());
        for (place, item) in items.into_iter().enumerate() {
            text += if place > 0 { "," } else { "" };
            text += &item;
        }
        text + end
    }
}

impl NameFilter {
    fn accepts(&mut self, name: &str) -> bool {
        match self {
            Self::Part(part) => name.to_ascii_lowercase().contains(part.as_str()),
            Self::Pattern { steps_left: 0, .. } => false,
            Self::Pattern { pattern, steps_left } => {
                *steps_left = (*steps_left + STEPS_PER_NAME).min(STEPS_SAVED_MAX);
                pattern.is_match_within(name, steps_left)
            }
        }
    }
}

fn sort_key(value: &Value) -> SortKey {
    // The bits of a negative float descend.
    let ordered = |number: f64| match number.to_bits().cast_signed() {
        bits @ 0.. => bits,
        bits => bits ^ i64::MAX,
    };
    (
        value.as_f64().map(ordered),
        value.as_str().map(str::to_owned),
        value.as_bool(),
    )
}

/// The fields with these paths, or all fields if there is no path.
fn selected(value: Value, columns: &[String]) -> Value {
    let field = |(name, value): (String, Value)| {
        if columns.contains(&name) {
            return Some((name, value));
        }
        let below = |column: &String| Some(column.strip_prefix(&name)?.strip_prefix('.')?.to_owned());
        let below: Vec<_> = columns.iter().filter_map(below).collect();
        (!below.is_empty()).then(|| (name, selected(value, &below)))
    };
    match value {
        _ if columns.is_empty() => value,
        Value::Object(fields) => fields.into_iter().filter_map(field).collect::<Object>().into(),
        Value::Array(items) => items.into_iter().map(|item| selected(item, columns)).collect(),
        _ => value,
    }
}
