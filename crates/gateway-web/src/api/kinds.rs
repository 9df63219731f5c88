//! The kind of each operation, for the [first step](crate::first_step) of a request.

use quorate_node::admin::Kind;
use serde_json::Value;

/// `operation` is from the OpenAPI document, and `method` is in lower case.
pub(crate) fn of(method: &str, operation: &Value) -> Kind {
    let [tag, id] =
        [&operation["tags"][0], &operation["operationId"]].map(|it| it.as_str().unwrap_or_default());
    let is_read = method == "get";
    match (tag, id) {
        ("publish" | "consume", _) => Kind::Messages,
        (_, "export_definitions") => Kind::Export,
        (_, "import_definitions") => Kind::Import,
        (_, "set_schedule") => Kind::SetSchedule,
        ("users" | "issuers" | "permissions" | "quotas", _) if is_read => Kind::AdminList,
        (_, "explain_token") => Kind::AdminList,
        (_, "list_placements" | "list_cluster_events") => Kind::Read,
        (_, "overview" | "queue_summary" | "browse" | "dead_letter_groups") => Kind::List,
        _ if is_read && id.starts_with("list_") => Kind::List,
        _ if is_read => Kind::Read,
        ("messages", _) => Kind::Messages,
        ("queues" | "exchanges" | "streams", _) => Kind::Change,
        ("policies", _) => Kind::PolicyChange,
        ("schedules", _) | (_, "close_connection") => Kind::AuditedChange,
        _ => Kind::AdminChange,
    }
}
