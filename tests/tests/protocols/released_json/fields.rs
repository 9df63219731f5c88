//! Lists the fields of an OpenAPI document or of recorded outputs, and compares two such lists.
//!
//! Ranges and lengths are not compared. In a recorded output `null` fits every type, since it can depend on timing.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// By path, such as `GET /api/v1/users`, `200 application/json`, `users`, `[]`, `name`.
#[derive(Default)]
pub(super) struct Fields(BTreeMap<Vec<String>, Field>);

#[derive(Default)]
struct Field {
    /// Empty if it is unknown.
    types: BTreeSet<String>,
    is_required: bool,
    is_input: bool,
}

impl Fields {
    pub(super) fn of_document(document: &Value) -> Self {
        let mut fields = Self::default();
        for (path, methods) in members(&document["paths"]) {
            for (method, operation) in members(methods) {
                let at = [format!("{} {path}", method.to_uppercase())];
                let mut add = |name: String, schema, is_input, is_required: bool| {
                    let path = below(&at, &name);
                    fields.add_schema(document, schema, &path, is_input).is_required = is_required;
                };
                // Generated clients name their methods after it.
                add(
                    format!("id {}", operation["operationId"]),
                    &Value::Null,
                    false,
                    false,
                );
                for it in items(&operation["parameters"]) {
                    let name = format!("{} {}", text(&it["in"]), text(&it["name"]));
                    add(name, &it["schema"], true, it["required"] == true);
                }
                let body = &operation["requestBody"];
                for (kind, content) in members(&body["content"]) {
                    add(
                        format!("body {kind}"),
                        &content["schema"],
                        true,
                        body["required"] == true,
                    );
                }
                for (status, response) in members(&operation["responses"]) {
                    add(status.clone(), &Value::Null, false, false);
                    for (kind, content) in members(&response["content"]) {
                        add(format!("{status} {kind}"), &content["schema"], false, false);
                    }
                }
                fields.0.entry(at.into()).or_default();
            }
        }
        fields
    }

    /// `outputs` is a sequence of JSON values, in which a string names the outputs that follow it.
    pub(super) fn of_outputs(outputs: &str) -> serde_json::Result<Self> {
        let (mut fields, mut at) = (Self::default(), [String::new()]);
        for value in serde_json::Deserializer::from_str(outputs).into_iter() {
            match value? {
                Value::String(name) => at = [name],
                output => fields.add_value(&output, &at),
            }
        }
        Ok(fields)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(&[name.to_owned()][..])
    }

    /// The changes from these fields to `later` that can break a client. Fields within a missing one are left out.
    pub(super) fn broken_by(&self, later: &Self) -> Vec<String> {
        let mut problems = Vec::new();
        let paths = BTreeSet::from_iter(self.0.keys().chain(later.0.keys()));
        for path in paths {
            let parent = &path[..path.len() - 1];
            let both_have_parent = self.0.contains_key(parent) && later.0.contains_key(parent);
            if !parent.is_empty() && !both_have_parent {
                continue;
            }
            let problem = match (self.0.get(path), later.0.get(path)) {
                (_, None) => "is missing",
                (then, Some(now))
                    if now.is_input && now.is_required && !then.is_some_and(|it| it.is_required) =>
                {
                    "has become required"
                }
                (Some(then), Some(now)) if !now.is_input && then.is_required && !now.is_required => {
                    "has become optional"
                }
                (Some(then), Some(now)) if !then.has_compatible_types(now) => "has another type",
                _ => continue,
            };
            problems.push(format!("{} {problem}", path.join(" > ")));
        }
        problems
    }

    /// The alternatives of a schema are merged. No schema contains itself.
    fn add_schema(&mut self, document: &Value, schema: &Value, at: &[String], is_input: bool) -> &mut Field {
        let referred = schema["$ref"]
            .as_str()
            .map(|to| document.pointer(&to[1..]).expect(to));
        let parts = ["allOf", "oneOf", "anyOf"]
            .into_iter()
            .flat_map(|key| items(&schema[key]));
        for part in parts.chain(referred) {
            self.add_schema(document, part, at, is_input);
        }
        for (name, inner) in members(&schema["properties"]) {
            let field = self.add_schema(document, inner, &below(at, name), is_input);
            field.is_required |= items(&schema["required"]).any(|it| it == name);
        }
        for (key, name) in [("items", "[]"), ("additionalProperties", "*")] {
            if schema[key].is_object() {
                self.add_schema(document, &schema[key], &below(at, name), is_input);
            }
        }
        for value in items(&schema["enum"]) {
            self.0.entry(below(at, &value.to_string())).or_default();
        }
        let field = self.0.entry(at.to_vec()).or_default();
        for name in items(&schema["type"])
            .chain([&schema["type"]])
            .filter_map(Value::as_str)
        {
            field.types.insert(name.to_owned());
            field
                .types
                .extend((name == "number").then(|| "integer".to_owned()));
        }
        field.is_input = is_input;
        field
    }

    fn add_value(&mut self, value: &Value, at: &[String]) {
        let name = match value {
            Value::Null => None,
            Value::Bool(_) => Some("boolean"),
            Value::Number(_) => Some("number"),
            Value::String(_) => Some("string"),
            Value::Array(_) => Some("array"),
            Value::Object(_) => Some("object"),
        };
        self.0
            .entry(at.to_vec())
            .or_default()
            .types
            .extend(name.map(str::to_owned));
        members(value).for_each(|(name, inner)| self.add_value(inner, &below(at, name)));
        items(value).for_each(|item| self.add_value(item, &below(at, "[]")));
    }
}

impl Field {
    /// An input may take more types, and an output may have fewer.
    fn has_compatible_types(&self, later: &Self) -> bool {
        let (sent, accepted) = if self.is_input {
            (self, later)
        } else {
            (later, self)
        };
        accepted.types.is_empty() || sent.types.is_subset(&accepted.types)
    }
}

fn below(path: &[String], name: &str) -> Vec<String> {
    [path, &[name.to_owned()]].concat()
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
