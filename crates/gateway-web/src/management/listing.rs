//! The query parameters of reads: `columns`, sorting, filtering by name, and paging.

use std::cmp::Ordering;

use regex_lite::{Regex, RegexBuilder};
use serde_json::{Value, json};

use super::answer::{Answer, json_text, not_found, off_runtime};
use super::call::{Call, Object};
use crate::problem::{Problem, Result};

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;
/// Most bytes of a compiled name filter.
const REGEX_BYTES_MAX: usize = 16 * 1024;
/// More than any object has fields. Each column is compared with every field of every row.
const COLUMNS_MAX: usize = 200;

/// An item of a list. Its JSON is built when it is written, because that takes many times the item's memory.
pub(super) struct Row {
    pub(super) name: String,
    pub(super) json: Box<dyn Fn() -> Value + Send>,
}

struct Listing {
    filter: Option<Regex>,
    /// A path of fields, with dots.
    sort: Option<String>,
    is_reversed: bool,
    /// The page's number and size.
    page: Option<(usize, usize)>,
    columns: Vec<String>,
}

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
        let row = |item: Value| Row {
            name: item["name"].as_str().unwrap_or_default().to_owned(),
            json: Box::new(move || item.clone()),
        };
        self.list_rows(items.into_iter().map(row).collect()).await
    }

    pub(super) async fn list_rows(&self, rows: Vec<Row>) -> Answer {
        let listing = Listing {
            filter: self.name_filter()?,
            sort: self.query.get("sort").cloned(),
            is_reversed: self.asks("sort_reverse"),
            page: self.page()?,
            columns: self.columns()?,
        };
        json_text(off_runtime(Box::new(move || Ok(listing.write(rows)))).await?)
    }

    fn name_filter(&self) -> Result<Option<Regex>> {
        let Some(name) = self.query.get("name").filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let pattern = if self.asks("use_regex") {
            name.clone()
        } else {
            regex_lite::escape(name)
        };
        let pattern = RegexBuilder::new(&pattern)
            .case_insensitive(true)
            .size_limit(REGEX_BYTES_MAX)
            .build();
        pattern
            .map(Some)
            .map_err(|error| Problem::invalid(format_args!("name: {error}")))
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
    fn write(&self, mut rows: Vec<Row>) -> String {
        let total = rows.len();
        rows.retain(|row| {
            self.filter
                .as_ref()
                .is_none_or(|filter| filter.is_match(&row.name))
        });
        if let Some(path) = &self.sort {
            let key = |row: &Row| {
                path.split('.')
                    .try_fold(&(row.json)(), Value::get)
                    .cloned()
                    .unwrap_or_default()
            };
            let mut keyed: Vec<_> = rows.into_iter().map(|row| (key(&row), row)).collect();
            keyed.sort_by(|(one, _), (other, _)| compare(one, other));
            rows = keyed.into_iter().map(|(_, row)| row).collect();
        }
        if self.is_reversed {
            rows.reverse();
        }
        let item = |row: &Row| selected((row.json)(), &self.columns);
        let Some((page, size)) = self.page else {
            let mut text = "[".to_owned();
            for row in rows {
                text += if text.len() > 1 { "," } else { "" };
                text += &item(&row).to_string();
            }
            return text + "]";
        };
        let items: Vec<_> = rows
            .chunks(size)
            .nth(page - 1)
            .unwrap_or_default()
            .iter()
            .map(item)
            .collect();
        let page = json!({
            "item_count": items.len(),
            "items": items,
            "filtered_count": rows.len(),
            "total_count": total,
            "page": page,
            "page_size": size,
            "page_count": rows.len().div_ceil(size),
        });
        page.to_string()
    }
}

/// A total order, also over values of different types.
fn compare(one: &Value, other: &Value) -> Ordering {
    let number = |value: &Value| value.as_f64().unwrap_or(f64::NEG_INFINITY);
    let others = (one.as_str(), one.as_bool()).cmp(&(other.as_str(), other.as_bool()));
    number(one).total_cmp(&number(other)).then(others)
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
