//! The links of the docs: between pages, to every crate, and to every reason of an error.

use std::collections::BTreeSet;
use std::path::Path;

use crate::assert_none;
use crate::manifests::manifests;
use crate::sources::{read, root_of_repository, text_files};

#[test]
fn the_map_of_crates_is_complete() {
    let page = read(Path::new("ARCHITECTURE.md"));
    let mut faults = Vec::new();
    for manifest in manifests() {
        let folder = manifest
            .path
            .parent()
            .expect("a manifest is in a folder")
            .display()
            .to_string();
        if !page.contains(&format!("`{folder}`")) {
            faults.push(format!(
                "ARCHITECTURE.md does not mention `{folder}`: add it to the map of crates"
            ));
        }
    }
    assert_none(&faults);
}

#[test]
fn every_reason_is_explained_to_users() {
    let proto = read(Path::new("proto/quorate/v1/broker.proto"));
    let page = read(Path::new("docs/errors.md"));
    let reasons: BTreeSet<&str> = proto
        .lines()
        .filter_map(|line| line.trim().strip_prefix("REASON_"))
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| *name != "UNSPECIFIED")
        .collect();
    assert!(
        reasons.len() > 15,
        "found only {} reasons in broker.proto: has the enum moved?",
        reasons.len()
    );
    let faults: Vec<String> = reasons
        .iter()
        .filter(|name| !page.contains(&format!("`{name}`")))
        .map(|name| format!("docs/errors.md does not explain `{name}`: add a row"))
        .collect();
    assert_none(&faults);
}

#[test]
fn links_between_pages_lead_somewhere() {
    let mut faults = Vec::new();
    for path in text_files()
        .into_iter()
        .filter(|p| p.extension().is_some_and(|e| e == "md"))
    {
        let folder = path.parent().unwrap_or(Path::new(""));
        for target in links(&read(&path)) {
            if target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            let (file, anchor) = target.split_once('#').unwrap_or((&target, ""));
            let linked = if file.is_empty() {
                path.clone()
            } else {
                folder.join(file)
            };
            if !root_of_repository().join(&linked).exists()
                || !anchor.is_empty() && !anchors(&read(&linked)).any(|it| it == anchor)
            {
                faults.push(format!(
                    "{} links to {target}, which does not exist",
                    path.display()
                ));
            }
        }
    }
    assert_none(&faults);
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(page: &str) -> impl Iterator<Item = String> {
    page.lines().filter(|line| line.starts_with('#')).map(|line| {
        let mut anchor = line
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        anchor.retain(|it| it.is_alphanumeric() || "-_".contains(it));
        anchor
    })
}

/// Targets of Markdown links outside code.
fn links(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut in_code = false;
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        if in_code {
            continue;
        }
        let mut rest = line;
        while let Some(at) = rest.find("](") {
            rest = &rest[at + 2..];
            let Some(end) = rest.find(')') else { break };
            found.push(rest[..end].to_owned());
            rest = &rest[end..];
        }
    }
    found
}
