//! The OpenAPI document: the operations, and what they have in common.

use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa::openapi::Paths;

use super::Group;
use crate::problem::{self, Problem};

/// The operations that refuse `?vhost=`: a caller could mean one vhost's part of their subject, and they act on all of it.
/// Every other operation takes the parameter, and ignores it if its subject has no such parts.
const WITHOUT_VHOST: [&str; 10] = [
    "cancel_move",
    "delete_issuer",
    "delete_user",
    "export_definitions",
    "import_definitions",
    "map_claim",
    "set_auth",
    "set_issuer",
    "set_user_quota",
    "unmap_claim",
];

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Quorate",
        description = "An answer has the JSON that the same command of `quorate` prints with `--json`. Durations are \
                       milliseconds, and times are milliseconds since 1970. Later releases may add fields to an answer."
    ),
    components(schemas(Problem))
)]
struct Document;

pub(super) fn of(groups: &[Group]) -> Value {
    let mut document = json!(Document::openapi());
    for (tag, _, routes) in groups {
        for ((schemas, paths, _), _) in &routes.0 {
            for (name, schema) in schemas {
                let (known, schema) = (&mut document["components"]["schemas"][name], json!(schema));
                debug_assert!(known.is_null() || *known == schema, "two types are called {name}");
                *known = schema;
            }
            for (path, method, operation) in operations(paths) {
                document["paths"][path][method] = complete(operation, path, tag);
            }
        }
    }
    document["tags"] = groups
        .iter()
        .map(|(tag, about, _)| json!({ "name": tag, "description": about }))
        .collect();
    document["components"]["securitySchemes"] = json!({
        "password": { "type": "http", "scheme": "basic" },
        "token": { "type": "http", "scheme": "bearer" },
    });
    document["security"] = json!([{}, { "password": [] }, { "token": [] }]);
    document
}

/// The operations with their paths, and their methods in lower case.
pub(super) fn operations(paths: &Paths) -> impl Iterator<Item = (&str, String, Value)> {
    paths.paths.iter().flat_map(|(path, item)| {
        let methods = json!(item).as_object().cloned().into_iter().flatten();
        methods.map(|(method, operation)| (path.as_str(), method, operation))
    })
}

fn complete(mut operation: Value, path: &str, tag: &str) -> Value {
    let name = json!({ "type": "string", "minLength": 1 });
    let mut parameters: Vec<Value> = path
        .split('/')
        .filter_map(|part| part.strip_circumfix('{', '}'))
        .map(|part| json!({ "name": part, "in": "path", "required": true, "schema": name }))
        .collect();
    parameters.extend(operation["parameters"].as_array().into_iter().flatten().cloned());
    let is_without_vhost = WITHOUT_VHOST.iter().any(|id| operation["operationId"] == *id);
    if !is_without_vhost && parameters.iter().all(|it| it["name"] != "vhost") {
        let about = "`/` if not given. It has no effect on an operation on the cluster, a user, or a vhost that the path names.";
        parameters.push(json!({ "name": "vhost", "in": "query", "description": about, "schema": name }));
    }
    operation["parameters"] = parameters.into();
    operation["tags"] = json!([tag]);
    operation["responses"]["default"] = json!({
        "description": "Refused, or the outcome is unknown.",
        "content": { problem::CONTENT_TYPE: { "schema": { "$ref": "#/components/schemas/Problem" } } },
    });
    operation
}
