//! Export and import of definitions, for the cluster or for one vhost.

use quorate_node::types::Role;
use quorate_rabbitmq::definitions;
use serde_json::{Value, json};

use super::answer::{Answer, done, json_text, not_found_as_invalid, off_runtime};
use super::call::Object;
use super::{Call, RABBITMQ_VERSION, vhosts};
use crate::problem::Problem;

/// The lists in the file of one vhost.
const VHOST_LISTS: [&str; 6] = [
    "parameters",
    "policies",
    "quorate_policies",
    "queues",
    "exchanges",
    "bindings",
];

pub(super) async fn export(call: &Call) -> Answer {
    let vhost = call.optional_vhost().await.map_err(not_found_as_invalid)?;
    let text = definitions::export(&call.broker).await?.json;
    let Some(vhost) = vhost else {
        return json_text(text);
    };
    let metadata = vhosts::metadata(&call.broker.vhost_info(&vhost));
    let write = move || {
        let all = serde_json::from_str(&text).expect("an export is a JSON object");
        let mut file = vhost_file(all, Some(vhost.as_str()));
        file["metadata"] = metadata;
        Ok(file.to_string())
    };
    json_text(off_runtime(Box::new(write)).await?)
}

/// Fails if a definition was skipped. The others stay imported.
pub(super) async fn import(call: &Call) -> Answer {
    let vhost = call.optional_vhost().await.map_err(not_found_as_invalid)?;
    // The import checks this too, but only an administrator may make this node parse a large file.
    call.broker.require_role(Role::Admin)?;
    let (file, is_for_vhost) = (call.file.clone(), vhost.is_some());
    let write = move || {
        let text = str::from_utf8(&file).map_err(|_| Problem::invalid("the file is not UTF-8"))?;
        let text = text.trim_start_matches('\u{feff}');
        Ok(match is_for_vhost {
            true => vhost_file(serde_json::from_str(text).map_err(Problem::invalid)?, None).to_string(),
            false => text.to_owned(),
        })
    };
    let text = off_runtime(Box::new(write)).await?;
    let report = definitions::import(&call.broker, vhost.unwrap_or_default(), text, false).await?;
    match report.counts.iter().map(|counts| counts.skipped).sum() {
        0_u64 => done(),
        skipped => Err(Problem::invalid(format_args!(
            "the import skipped {skipped} of the definitions:\n{}",
            report.notes.join("\n")
        ))),
    }
}

/// A file whose items name no vhost. With `only`, the items of other vhosts are left out.
fn vhost_file(mut all: Object, only: Option<&str>) -> Value {
    let mut file = json!({ "rabbit_version": RABBITMQ_VERSION, "rabbitmq_version": RABBITMQ_VERSION });
    for key in VHOST_LISTS {
        file[key] = all.remove(key).unwrap_or_else(|| json!([]));
        if let Value::Array(items) = &mut file[key] {
            items.retain_mut(|item| {
                let vhost = item.as_object_mut().and_then(|item| item.remove("vhost"));
                only.is_none_or(|only| vhost.is_some_and(|vhost| vhost == only))
            });
        }
    }
    file
}
