//! Splits a definitions file that is too large for one request.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The lists that are divided, in the order in which an import applies them.
const LONG_LISTS: [&str; 3] = ["exchanges", "queues", "bindings"];

#[derive(Deserialize)]
struct Parameter {
    #[serde(default)]
    component: String,
}

/// An import treats the global parameters by the product that has written them.
#[derive(Serialize)]
struct LastPart<'a> {
    #[serde(flatten)]
    lists: Lists<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    product_name: Option<&'a RawValue>,
}

type Lists<'a> = BTreeMap<&'a str, Vec<&'a RawValue>>;

/// Files that have the effect of `text` if they are imported in order. A part of a long list has about `bytes_max` at most.
pub(super) fn split(text: &str, bytes_max: usize) -> serde_json::Result<Vec<String>> {
    let fields: BTreeMap<&str, &RawValue> = serde_json::from_str(text)?;
    let (mut last, product_name) = (Lists::new(), fields.get("product_name").copied());
    for (key, value) in fields {
        if value.get().starts_with('[') {
            last.insert(key, serde_json::from_str(value.get())?);
        }
    }
    // Policies must exist before their queues. Limits and users could refuse the rest of the import, so they come last.
    let is_policy = |item: &mut &RawValue| {
        serde_json::from_str(item.get()).is_ok_and(|it: Parameter| it.component == "operator_policy")
    };
    let operator_policies = last.entry("parameters").or_default().extract_if(.., is_policy);
    let mut first = Lists::from([("parameters", operator_policies.collect())]);
    first.extend(
        ["vhosts", "quorate_placements", "policies", "quorate_policies"]
            .into_iter()
            .filter_map(|key| last.remove_entry(key)),
    );

    let mut parts = vec![first];
    for key in LONG_LISTS {
        let mut bytes = bytes_max;
        for item in last.remove(key).unwrap_or_default() {
            bytes += item.get().len() + 1;
            if bytes > bytes_max {
                bytes = item.get().len() + 1;
                parts.push(Lists::new());
            }
            let part = parts.last_mut().expect("there is a first part");
            part.entry(key).or_default().push(item);
        }
    }
    let last = serde_json::to_string(&LastPart {
        lists: last,
        product_name,
    });
    parts.iter().map(serde_json::to_string).chain([last]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_come_first_users_last_and_long_lists_are_divided() {
        let file = r#"{"product_name":"Quorate","users":[0],"bindings":[1],"queues":[22,33,44],"policies":[5],"vhosts":[6],
            "parameters":[{"component":"vhost-limits"},{"component":"operator_policy"}]}"#;
        assert_eq!(
            split(file, 6).unwrap(),
            [
                r#"{"parameters":[{"component":"operator_policy"}],"policies":[5],"vhosts":[6]}"#,
                r#"{"queues":[22,33]}"#,
                r#"{"queues":[44]}"#,
                r#"{"bindings":[1]}"#,
                r#"{"parameters":[{"component":"vhost-limits"}],"users":[0],"product_name":"Quorate"}"#,
            ]
        );
    }
}
