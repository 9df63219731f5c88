//! Reads the manifests of the workspace.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::sources::{read, root_of_repository};

pub(crate) struct Manifest {
    pub(crate) name: String,
    /// From the root of the repository.
    pub(crate) path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
}

pub(crate) struct Dependency {
    pub(crate) name: String,
    pub(crate) only_tests: bool,
}

/// All members of the workspace.
pub(crate) fn manifests() -> Vec<Manifest> {
    let workspace = parse(Path::new("Cargo.toml"));
    let members = workspace["workspace"]["members"]
        .as_array()
        .expect("members is a list");
    let mut paths = Vec::new();
    for member in members {
        let member = member.as_str().expect("a member is a string");
        match member.strip_suffix("/*") {
            Some(parent) => {
                let folder = root_of_repository().join(parent);
                let entries = std::fs::read_dir(&folder).expect("a folder of members can be listed");
                for entry in entries {
                    let path = Path::new(parent).join(entry.expect("a folder entry can be read").file_name());
                    if root_of_repository().join(&path).join("Cargo.toml").exists() {
                        paths.push(path);
                    }
                }
            }
            None => paths.push(PathBuf::from(member)),
        }
    }
    paths.sort();
    assert!(
        paths.len() > 10,
        "found only {} members: has the workspace moved?",
        paths.len()
    );
    paths
        .iter()
        .map(|path| manifest(&path.join("Cargo.toml")))
        .collect()
}

fn manifest(path: &Path) -> Manifest {
    let document = parse(path);
    let name = document["package"]["name"]
        .as_str()
        .expect("a package has a name")
        .to_owned();
    let mut found = BTreeMap::new();
    collect(&document, &mut found);
    if let Some(targets) = document.get("target").and_then(toml::Value::as_table) {
        for section in targets.values() {
            collect(section, &mut found);
        }
    }
    let dependencies = found
        .into_iter()
        .map(|(name, only_tests)| Dependency { name, only_tests })
        .collect();
    Manifest {
        name,
        path: path.to_owned(),
        dependencies,
    }
}

/// Adds what one table of a manifest depends on; a renamed dependency counts under its real name.
fn collect(section: &toml::Value, found: &mut BTreeMap<String, bool>) {
    for kind in ["dependencies", "build-dependencies", "dev-dependencies"] {
        let Some(table) = section.get(kind).and_then(toml::Value::as_table) else {
            continue;
        };
        for (key, value) in table {
            let name = value
                .get("package")
                .and_then(toml::Value::as_str)
                .unwrap_or(key)
                .to_owned();
            let only_tests = kind == "dev-dependencies";
            found
                .entry(name)
                .and_modify(|known| *known &= only_tests)
                .or_insert(only_tests);
        }
    }
}

fn parse(path: &Path) -> toml::Value {
    let text = read(path);
    let table: toml::Table = text
        .parse()
        .unwrap_or_else(|e| panic!("{} is not TOML: {e}", path.display()));
    toml::Value::Table(table)
}
