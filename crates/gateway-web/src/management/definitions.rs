//! Export and import of definitions, for the cluster or for one vhost.

use std::collections::BTreeMap;

use quorate_rabbitmq::definitions::{self, off_runtime};
use serde_json::value::{RawValue, to_raw_value};

use super::answer::{Answer, done, json_text, not_found_as_invalid};
use super::{Call, RABBITMQ_VERSION, vhosts};
use crate::problem::Problem;

/// An object whose values stay text, so that their size and depth cost nothing.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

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
    let vhost = call
        .optional_vhost()
        .await
        .map_err(not_found_as_invalid("vhost_not_found"))?;
    let text = definitions::export(&call.broker).await?.json;
    let Some(vhost) = vhost else {
        return json_text(text);
    };
    let metadata = vhosts::metadata(&call.broker.vhost_info(&vhost));
    let write = move || {
        let mut file = vhost_file(&text, Some(vhost.as_str()))?;
        file.insert("metadata", to_raw_value(&metadata)?);
        serde_json::to_string(&file)
    };
    json_text(
        off_runtime(write)
            .await?
            .expect("an export is a definitions file"),
    )
}

/// Fails if a definition was skipped. The others stay imported.
pub(super) async fn import(call: &Call) -> Answer {
    let vhost = call
        .optional_vhost()
        .await
        .map_err(not_found_as_invalid("vhost_not_found"))?;
    let (file, is_for_vhost) = (call.file.clone(), vhost.is_some());
    let write = move || {
        let text = str::from_utf8(&file).map_err(|_| Problem::invalid("the file is not UTF-8"))?;
        let text = text.trim_start_matches('\u{feff}');
        match is_for_vhost {
            true => vhost_file(text, None)
                .and_then(|file| serde_json::to_string(&file))
                .map_err(Problem::invalid),
            false => Ok(text.to_owned()),
        }
    };
    let text = off_runtime(write).await??;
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
fn vhost_file(text: &str, only: Option<&str>) -> serde_json::Result<BTreeMap<&'static str, Box<RawValue>>> {
    let (all, version): (Fields<'_>, _) = (serde_json::from_str(text)?, to_raw_value(RABBITMQ_VERSION)?);
    let mut file = BTreeMap::from([("rabbit_version", version.clone()), ("rabbitmq_version", version)]);
    for key in VHOST_LISTS {
        let items: Vec<&RawValue> = serde_json::from_str(all.get(key).map_or("[]", |list| list.get()))?;
        let mut kept = Vec::new();
        for item in items {
            let mut item: Fields<'_> = serde_json::from_str(item.get())?;
            let vhost = item
                .remove("vhost")
                .and_then(|name| serde_json::from_str::<String>(name.get()).ok());
            if only.is_none() || only == vhost.as_deref() {
                kept.push(to_raw_value(&item)?);
            }
        }
        file.insert(key, to_raw_value(&kept)?);
    }
    Ok(file)
}
