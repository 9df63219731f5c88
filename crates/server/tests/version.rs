//! The program, the Helm chart and the changelog name one version, which no release has yet.
//!
//! Cargo builds a package's binary only for its integration tests. So this one also makes
//! `cargo test` build the `quorate` that the end-to-end tests of other packages run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
fn the_program_names_its_version_and_commit() {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .arg("--version")
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success());
    assert!(text.starts_with(&format!("quorate {VERSION} (commit ")), "{text}");
}

#[test]
fn the_chart_has_the_version_of_the_program() {
    for key in ["version:", "appVersion:"] {
        assert_eq!(values_after(key, "deploy/helm/Chart.yaml"), [VERSION], "{key}");
    }
}

/// `local` is the image that was built from the checkout.
#[test]
fn no_default_image_has_another_version() {
    for (prefix, file) in [
        ("tag:", "deploy/helm/values.yaml"),
        ("image: quorate:", "deploy/kubernetes.yaml"),
        ("image: ${QUORATE_IMAGE:-quorate:", "deploy/compose.yaml"),
        ("image: ${QUORATE_IMAGE:-quorate:", "deploy/compose.secure.yaml"),
    ] {
        let tags = values_after(prefix, file);
        assert!(!tags.is_empty(), "{file} has no `{prefix}`");
        assert!(
            tags.iter().all(|tag| tag == "local" || tag == VERSION),
            "{file}: {tags:?}"
        );
    }
}

#[test]
fn the_changelog_begins_with_the_version_of_the_program() {
    assert_eq!(headings()[0], format!("Unreleased ({VERSION})"));
}

#[test]
fn the_version_is_later_than_that_of_every_release() {
    let numbers = |version: &str| Vec::from_iter(version.split('.').map(|it| it.parse::<u32>().expect(it)));
    let versions = [vec![VERSION.to_owned()], releases()].concat();
    assert!(
        versions.is_sorted_by(|later, earlier| numbers(later) > numbers(earlier)),
        "{versions:?} must descend: after a release, raise the version in Cargo.toml"
    );
}

#[test]
fn the_latest_release_has_recorded_outputs() {
    let folder = root().join("tests/samples/json").join(&releases()[0]);
    assert!(folder.is_dir(), "{} is missing: see ADR 0038", folder.display());
}

/// The latest first. `.ci/upgrade` reads their commits from the same headings.
fn releases() -> Vec<String> {
    let version = |heading: &String| {
        let (version, _) = heading.split_once(" (commit ").expect(heading);
        version.to_owned()
    };
    headings()[1..].iter().map(version).collect()
}

fn headings() -> Vec<String> {
    values_after("## ", "CHANGELOG.md")
}

/// The rest of each line that begins with `prefix`, without quotes and closing braces.
fn values_after(prefix: &str, file: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(file)).expect(file);
    let values = text
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix(prefix));
    values
        .map(|it| it.trim_matches([' ', '"', '}']).to_owned())
        .collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
