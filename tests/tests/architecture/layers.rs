//! The dependencies between the modules of `node`, whose order is in the tables of its doc comments.

use std::path::{Path, PathBuf};

use crate::assert_none;
use crate::sources::{read, text_files, without_comment};

const NODE_SOURCE: &str = "crates/node/src";

/// A module that uses only lower ones is in no cycle.
#[test]
fn the_modules_of_node_depend_one_way() {
    let modules = node_modules();
    let rank = |path: &str| modules.iter().position(|module| is_in(path, module));

    let mut faults = Vec::new();
    for (path, module, code) in node_sources() {
        let Some(own) = rank(&module) else {
            faults.push(format!(
                "{module} is in no table of {NODE_SOURCE}/lib.rs or of its layer"
            ));
            continue;
        };
        // In a module's top file, `super` is outside the module. Its tests are indented.
        let folder = module.replace("::", "/");
        let is_top =
            path.ends_with(format!("src/{folder}.rs")) || path.ends_with(format!("src/{folder}/mod.rs"));
        if code.contains("super::super") || is_top && code.contains("\nuse super::") {
            faults.push(format!("{} must name other modules by `crate::`", path.display()));
        }
        for rest in code.split("crate::").skip(1) {
            // A list, or a name that the crate only exports again, would hide its module.
            if rank(rest).is_none_or(|rank| rank < own) {
                let used = rest.lines().next().unwrap_or_default();
                faults.push(format!(
                    "{} uses crate::{used}, which is not one module below it",
                    path.display()
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn a_connection_does_not_reach_through_its_handle() {
    let mut faults = Vec::new();
    for (path, module, code) in node_sources() {
        for accessor in [
            ".requester()",
            ".services()",
            ".groups()",
            ".root()",
            ".member()",
            ".consensus",
        ] {
            if module == "clients::connection" && code.contains(accessor) {
                faults.push(format!(
                    "{} uses {accessor}: move that step to `requests` or to `Broker`",
                    path.display()
                ));
            }
        }
    }
    assert_none(&faults);
}

/// A method in a higher module could be called from a lower one without an import, which would hide a cycle.
#[test]
fn a_type_of_node_has_its_methods_in_one_module() {
    let sources = node_sources();
    let defines = |module: &str, name: &str| {
        let own = sources.iter().filter(|(_, other, _)| other == module);
        own.flat_map(|(.., code)| code.split("struct ").chain(code.split("enum ")))
            .any(|rest| first_word(rest) == name)
    };
    let mut faults = Vec::new();
    for (path, module, code) in &sources {
        for block in code.split("\nimpl").skip(1) {
            let (head, _) = block.split_once('{').unwrap();
            let name = head
                .split_whitespace()
                .rfind(|word| word.starts_with(char::is_uppercase) && !word.ends_with(':'));
            let name = first_word(name.unwrap_or_default());
            // A trait would add methods to `Broker` just as well.
            if (name == "Broker" || !head.contains(" for ")) && !defines(module, name) {
                faults.push(format!(
                    "{} adds methods to {name}, which another module defines",
                    path.display()
                ));
            }
        }
    }
    assert_none(&faults);
}

/// The layers of `node`, the highest first. A layer with an ordered table of its own is replaced by the modules in that table.
fn node_modules() -> Vec<String> {
    let names = |source: &str| {
        let rows = source
            .lines()
            .filter_map(|line| line.strip_prefix("//! | "))
            .skip(2);
        Vec::from_iter(rows.map(|row| first_word(row.trim_start_matches(['[', '`'])).to_owned()))
    };
    let mut modules = Vec::new();
    for layer in names(&read(&Path::new(NODE_SOURCE).join("lib.rs"))) {
        let top = read(&Path::new(NODE_SOURCE).join(&layer).join("mod.rs"));
        match top.contains("uses only the modules below it") {
            true => modules.extend(names(&top).iter().map(|module| format!("{layer}::{module}"))),
            false => modules.push(layer),
        }
    }
    modules
}

/// Whether a path such as `services::session::Session` begins with a module.
fn is_in(path: &str, module: &str) -> bool {
    path.strip_prefix(module)
        .is_some_and(|rest| first_word(rest).is_empty())
}

/// Each source file of `node`, with its [module](node_modules) and its code without comments. Leaves out the lists of modules.
fn node_sources() -> Vec<(PathBuf, String, String)> {
    let modules = node_modules();
    let sources = text_files().into_iter().filter_map(|path| {
        let file = path
            .strip_prefix(NODE_SOURCE)
            .ok()?
            .to_str()?
            .strip_suffix(".rs")?
            .replace('/', "::");
        let module = modules.iter().find(|module| is_in(&file, module));
        let is_list = file == "lib" || module.is_none() && file.split("::").skip(1).eq(["mod"]);
        let code = Vec::from_iter(read(&path).lines().map(without_comment)).join("\n");
        let module = module.cloned().unwrap_or(file);
        (!is_list || module != "lib" && code.contains("crate::")).then_some((path, module, code))
    });
    sources.collect()
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .next()
        .unwrap_or_default()
}
