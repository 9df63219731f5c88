//! Enforces the architecture.
//!
//! These tests read the manifests and sources and assert the rules of ARCHITECTURE.md: the allowed dependencies
//! between crates, which crates may use sled and openraft, where `unsafe` is allowed, what the core must not use,
//! and that the docs match the code. Every failure message says how to fix it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// What each of our crates may depend on. An arrow that is not here is forbidden;
/// a new one is a design decision: draw it in ARCHITECTURE.md, then add it here.
const ARROWS: &[(&str, &[&str])] = &[
    ("quorate-mutants", &[]),
    ("quorate-core", &[]),
    ("quorate-proto", &[]),
    ("quorate-http2", &[]),
    ("quorate-storage", &[]),
    ("quorate-tls", &[]),
    (
        "quorate-raft",
        &[
            "quorate-core",
            "quorate-http2",
            "quorate-proto",
            "quorate-storage",
        ],
    ),
    (
        "quorate-node",
        &["quorate-core", "quorate-proto", "quorate-raft", "quorate-tls"],
    ),
    (
        "quorate-gateway-grpc",
        &[
            "quorate-http2",
            "quorate-node",
            "quorate-proto",
            "quorate-rabbitmq",
        ],
    ),
    ("quorate-rabbitmq", &["quorate-node", "quorate-values"]),
    ("quorate-gateway-amqp", &["quorate-node", "quorate-rabbitmq"]),
    ("quorate-gateway-http", &["quorate-node", "quorate-rabbitmq"]),
    ("quorate-gateway-line", &["quorate-node"]),
    ("quorate-gateway-redis", &["quorate-node"]),
    ("quorate-gateway-zmq", &["quorate-node"]),
    (
        "quorate-gateway-web",
        &[
            "quorate-client",
            "quorate-gateway-http",
            "quorate-json",
            "quorate-node",
            "quorate-rabbitmq",
            "quorate-values",
        ],
    ),
    ("quorate-json", &["quorate-client"]),
    (
        "quorate-client",
        &["quorate-http2", "quorate-proto", "quorate-tls"],
    ),
    ("quorate-values", &["quorate-core"]),
    ("quorate-chart", &[]),
    (
        "quorate-cli",
        &[
            "quorate-amqp-client",
            "quorate-client",
            "quorate-json",
            "quorate-tls",
            "quorate-values",
        ],
    ),
    ("quorate-amqp-client", &["quorate-tls"]),
    (
        "quorate-load",
        &[
            "quorate-amqp-client",
            "quorate-chart",
            "quorate-client",
            "quorate-values",
        ],
    ),
    ("quorate-test-cluster", &["quorate-client", "quorate-disk-shim"]),
    ("quorate-disk-shim", &[]),
    ("quorate-fuzz", &["quorate-node", "quorate-rabbitmq"]),
    ("jepsen-lite-core", &[]),
    ("jepsen-lite-mutants", &["jepsen-lite-core"]),
    ("jepsen-lite-report", &["jepsen-lite-core", "quorate-chart"]),
    (
        "jepsen-lite-processes",
        &[
            "jepsen-lite-core",
            "quorate-client",
            "quorate-disk-shim",
            "quorate-test-cluster",
        ],
    ),
    (
        "jepsen-lite-workload",
        &["jepsen-lite-core", "quorate-amqp-client", "quorate-client"],
    ),
    (
        "jepsen-lite-sim",
        &[
            "jepsen-lite-core",
            "jepsen-lite-workload",
            "quorate-client",
            "quorate-disk-shim",
            "quorate-gateway-amqp",
            "quorate-gateway-grpc",
            "quorate-node",
            "quorate-raft",
            "quorate-storage",
        ],
    ),
    (
        "jepsen-lite",
        &[
            "jepsen-lite-core",
            "jepsen-lite-workload",
            "jepsen-lite-sim",
            "jepsen-lite-processes",
            "jepsen-lite-report",
            "jepsen-lite-mutants",
            "quorate-test-cluster",
        ],
    ),
    (
        "quorate-server",
        &[
            "quorate-node",
            "quorate-gateway-grpc",
            "quorate-gateway-http",
            "quorate-gateway-amqp",
            "quorate-gateway-line",
            "quorate-gateway-redis",
            "quorate-gateway-web",
            "quorate-gateway-zmq",
            "quorate-rabbitmq",
            "quorate-client",
            "quorate-cli",
            "quorate-load",
            "quorate-values",
            "quorate-tls",
            "quorate-test-cluster",
        ],
    ),
    (
        "quorate-tests",
        &[
            "quorate-client",
            "quorate-proto",
            "quorate-test-cluster",
            "jepsen-lite-core",
            "jepsen-lite-workload",
            "jepsen-lite-processes",
        ],
    ),
    ("quorate-end-to-end", &[]),
    (
        "quorate-features",
        &[
            "quorate-cli",
            "quorate-client",
            "quorate-gateway-grpc",
            "quorate-gateway-web",
            "quorate-load",
        ],
    ),
    (
        "quorate-measurements",
        &[
            "quorate-client",
            "quorate-load",
            "quorate-test-cluster",
            "quorate-tests",
        ],
    ),
    ("quorate-benches", &["quorate-core", "quorate-storage"]),
    ("quorate-proto-generate", &[]),
];

/// What all may see: it is a constant unless deliberate faults are compiled in.
const SEEN_BY_ALL: &[&str] = &["quorate-mutants"];

/// Arrows that only tests of a crate may use.
const TEST_ARROWS: &[(&str, &[&str])] = &[
    ("quorate-storage", &["quorate-disk-shim"]),
    ("quorate-raft", &["quorate-disk-shim"]),
    // A whole node, from its client to its disk, in one thread.
    ("quorate-gateway-grpc", &["quorate-client"]),
    // Workloads in front of real processes where nothing is wrong.
    ("jepsen-lite-workload", &["quorate-test-cluster"]),
    // The named scenarios, with their load, on processes.
    ("jepsen-lite-processes", &["jepsen-lite-workload"]),
    ("jepsen-lite-sim", &["quorate-proto"]),
    (
        "quorate-end-to-end",
        &[
            "quorate-amqp-client",
            "quorate-client",
            "quorate-disk-shim",
            "quorate-load",
            "quorate-proto",
            "quorate-test-cluster",
            "quorate-tests",
            "quorate-tls",
        ],
    ),
];

/// Libraries that exactly one crate may name, so that replacing one touches one crate.
const OWNED_LIBRARIES: &[(&str, &str)] = &[("sled", "quorate-storage"), ("openraft", "quorate-raft")];

/// All that the core may use from outside: nothing here can do IO, read a clock or draw a number.
const CORE_LIBRARIES: &[&str] = &[
    "serde",
    "postcard",
    "xxhash-rust",
    "bytes",
    "regex-lite",
    "fancy-regex",
    "thiserror",
    "quorate-mutants",
];

/// Files that may hold `unsafe`: path from the root, or a folder.
const UNSAFE_ALLOWED: &[&str] = &[
    "crates/storage/src/hook.rs",
    "crates/storage/tests/",
    "jepsen-lite/disk-shim/",
];

/// What would make two nodes differ, or make the core wait.
const BANNED_IN_CORE: &[&str] = &[
    "Instant::now",
    "SystemTime",
    "HashMap",
    "HashSet",
    "std::fs",
    "std::net",
    "std::thread",
    "std::env",
    "tokio",
    "tracing::",
    "rand::",
    "async fn",
    ".await",
    "println!",
];

#[test]
fn arrows_between_our_crates_are_the_drawn_ones() {
    let mut faults = Vec::new();
    for manifest in manifests() {
        let Some(allowed) = lookup(ARROWS, &manifest.name) else {
            faults.push(format!(
                "{} is a new crate: draw it in ARCHITECTURE.md and add its arrows to ARROWS",
                manifest.name
            ));
            continue;
        };
        let for_tests = lookup(TEST_ARROWS, &manifest.name).unwrap_or(&[]);
        for dependency in manifest
            .dependencies
            .iter()
            .filter(|d| d.name.starts_with("quorate-"))
        {
            let name = dependency.name.as_str();
            let fine = SEEN_BY_ALL.contains(&name)
                || allowed.contains(&name)
                || (dependency.only_tests && for_tests.contains(&name));
            if !fine {
                faults.push(format!(
                    "{} must not depend on {name} ({}): move the code to where the arrow allows it, \
                     or decide on the new arrow in ARCHITECTURE.md and list it in ARROWS",
                    manifest.name,
                    manifest.path.display()
                ));
            }
        }
    }
    assert_none(&faults);
}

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

const NODE_SOURCE: &str = "crates/node/src";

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

#[test]
fn sled_and_openraft_have_one_owner_each() {
    let mut faults = Vec::new();
    for manifest in manifests() {
        for (library, owner) in OWNED_LIBRARIES {
            if manifest.name != *owner && manifest.dependencies.iter().any(|d| d.name == *library) {
                faults.push(format!(
                    "{} names {library}: only {owner} may; add what you need to its interface instead",
                    manifest.name
                ));
            }
        }
    }
    for file in rust_files() {
        let owner_folder = |owner: &str| format!("crates/{}/", owner.trim_start_matches("quorate-"));
        for (library, owner) in OWNED_LIBRARIES {
            if !file.path.starts_with(&owner_folder(owner)) {
                for (line, code) in file.code() {
                    if has_word(code, &format!("{library}::")) {
                        faults.push(format!("{}:{line} uses {library}: only {owner} may", file.path));
                    }
                }
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn the_core_is_a_pure_function() {
    let mut faults = Vec::new();
    let manifest = manifests()
        .into_iter()
        .find(|m| m.name == "quorate-core")
        .expect("crates/core exists");
    for dependency in manifest.dependencies.iter().filter(|d| !d.only_tests) {
        if !CORE_LIBRARIES.contains(&dependency.name.as_str()) {
            faults.push(format!(
                "quorate-core depends on {}: the core does no IO and reads no clock; pass what it needs \
                 in the command, or return an effect. A harmless library is added to CORE_LIBRARIES",
                dependency.name
            ));
        }
    }
    for file in rust_files()
        .into_iter()
        .filter(|f| f.path.starts_with("crates/core/src/"))
    {
        for (line, code) in file.code() {
            for banned in BANNED_IN_CORE {
                if has_word(code, banned) {
                    faults.push(format!(
                        "{}:{line} uses {banned}: every node must compute the same from the same log; use an \
                         ordered map, a field of the command (time, ids) or an effect",
                        file.path
                    ));
                }
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn deliberate_faults_are_compiled_in_for_nobody_who_did_not_ask() {
    let mut faults = Vec::new();
    for manifest in manifests() {
        let text = read(&manifest.path);
        for (number, line) in text.lines().enumerate() {
            let on_for_all = line.starts_with("default =") || line.contains("features = [");
            if on_for_all && line.contains("mutants") {
                faults.push(format!(
                    "{}:{} turns the feature `mutants` on for whoever depends on it: ask for it with \
                     --features where a suite is built that looks for faults",
                    manifest.path.display(),
                    number + 1
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn unsafe_stands_only_where_it_is_allowed() {
    let mut faults = Vec::new();
    for file in rust_files() {
        if UNSAFE_ALLOWED
            .iter()
            .any(|allowed| file.path.starts_with(allowed))
        {
            continue;
        }
        for (line, code) in file.code_with_tests() {
            if [
                "unsafe {",
                "unsafe fn",
                "unsafe impl",
                "unsafe extern",
                "unsafe(",
                "allow(unsafe_code)",
            ]
            .iter()
            .any(|form| has_word(code, form))
            {
                faults.push(format!(
                    "{}:{line} is unsafe: only {UNSAFE_ALLOWED:?} may be; look for a safe interface (nix, bytes) first",
                    file.path
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn nothing_is_left_to_do_in_the_sources() {
    let mut faults = Vec::new();
    for file in rust_files() {
        for (line, code) in file.code_with_tests() {
            for left in ["todo!", "unimplemented!", "dbg!"] {
                if has_word(code, left) {
                    faults.push(format!("{}:{line} has {left}: finish it or remove it", file.path));
                }
            }
        }
    }
    assert_none(&faults);
}

/// Clippy checks `let _ =` and a bare `.ok();`. It has no lint for these forms, which turn a failure into nothing or into an empty value.
#[test]
fn node_and_the_gateways_say_why_they_discard_a_result() {
    /// A reason counts for this many lines below it, because a call may take several.
    const LINES_MAX: usize = 6;
    let mut faults = Vec::new();
    for file in rust_files() {
        let is_checked = file.path.starts_with("crates/node/") || file.path.starts_with("crates/gateway-");
        if !is_checked || !file.path.contains("/src/") || file.path.ends_with("tests.rs") {
            continue;
        }
        if file.path.ends_with("/src/lib.rs")
            && !file.text.contains("#![deny(clippy::let_underscore_must_use")
        {
            faults.push(format!("{} must deny clippy::let_underscore_must_use", file.path));
        }
        let lines = Vec::from_iter(file.text.lines());
        for line in lines_that_discard(&file) {
            let above = &lines[line.saturating_sub(LINES_MAX + 1)..line];
            if !above.iter().any(|text| text.contains("// Discarded: ")) {
                faults.push(format!(
                    "{}:{line} discards a result: handle the failure, or say why that is right in a comment `// Discarded: …`",
                    file.path
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn a_discarded_result_is_found_across_lines() {
    let text = "let a = ask()\n    .await\n    .unwrap_or_default();\ndrop(lock);\ndrop(\n    ask().await,\n);\ndrop(ask().await?);";
    let file = RustFile {
        path: String::new(),
        text: text.to_owned(),
    };
    assert_eq!(lines_that_discard(&file), BTreeSet::from([3, 5]));
}

/// The lines at which the result of a wait, or a value that is named like one, is dropped or replaced by a default.
fn lines_that_discard(file: &RustFile) -> BTreeSet<usize> {
    const RESULTS: [&str; 6] = [".await", "answer", "answers", "result", "results", "read"];
    const DISCARDS: [&str; 4] = [
        ".ok()",
        ".unwrap_or_default()",
        ".unwrap_or(",
        ".into_iter().flatten()",
    ];
    let (mut code, mut line_of_byte) = (String::new(), Vec::new());
    let before_tests = file
        .text
        .split("#[cfg(test)]\nmod tests {")
        .next()
        .unwrap_or_default();
    for (line, text) in (1..).zip(before_tests.lines()) {
        code.extend(without_comment(text).split_whitespace());
        line_of_byte.resize(code.len(), line);
    }
    let replaced = DISCARDS.iter().flat_map(|discard| code.match_indices(discard));
    let replaced = replaced.filter(|(at, _)| RESULTS.iter().any(|result| code[..*at].ends_with(result)));
    let dropped = code.match_indices("drop(").filter(|(at, call)| {
        let mut depth = 1;
        let mut arguments = code[at + call.len()..].split(|character| {
            depth += i32::from(character == '(') - i32::from(character == ')');
            depth == 0
        });
        let argument = arguments.next().unwrap_or_default().trim_end_matches(',');
        argument.ends_with(".await") || argument.contains("send(") || argument.contains("join!")
    });
    replaced.chain(dropped).map(|(at, _)| line_of_byte[at]).collect()
}

#[test]
fn every_crate_opens_with_prose() {
    let mut faults = Vec::new();
    for manifest in manifests() {
        let folder = manifest.path.parent().expect("a manifest is in a folder");
        let root = ["src/lib.rs", "src/main.rs", "tests/main.rs"]
            .iter()
            .map(|name| folder.join(name))
            .find(|path| root_of_repository().join(path).exists());
        let Some(root) = root else {
            faults.push(format!(
                "{} has neither src/lib.rs nor src/main.rs",
                manifest.name
            ));
            continue;
        };
        let text = read(&root);
        let prose = text
            .lines()
            .take_while(|line| line.starts_with("//!"))
            .collect::<Vec<_>>();
        let length: usize = prose.iter().map(|line| line.len()).sum();
        if length < 80 {
            faults.push(format!(
                "{} must open with `//!` prose: what it promises, what it leaves out, how it fits",
                root.display()
            ));
        }
    }
    assert_none(&faults);
}

/// `test = false` saves compiling a crate a second time, and would silently skip a unit test that is added later.
#[test]
fn a_crate_without_a_unit_test_program_has_no_unit_tests() {
    let (files, mut faults) = (rust_files(), Vec::new());
    for manifest in manifests() {
        if !read(&manifest.path).contains("\ntest = false") {
            continue;
        }
        let source = manifest.path.with_file_name("src");
        for file in files.iter().filter(|it| Path::new(&it.path).starts_with(&source)) {
            if file.text.contains("#[cfg(test)]") || file.text.contains("#[test]") {
                faults.push(format!(
                    "{} has unit tests that never run: move them, or remove `test = false` from {}",
                    file.path,
                    manifest.path.display()
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn no_file_names_a_place_on_somebodys_machine() {
    let mut faults = Vec::new();
    // Spelled in two halves, or this file would find itself.
    let places = [["/wo", "rk/"], ["/ro", "ot/"], ["/ho", "me/"]].map(|halves| halves.concat());
    for path in text_files() {
        for (number, line) in read(&path).lines().enumerate() {
            for place in &places {
                if let Some(at) = line.find(place.as_str()) {
                    // `target/work/` and the like are relative and fine.
                    let before = line[..at].chars().next_back();
                    if !before.is_some_and(|c| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '}')) {
                        faults.push(format!(
                            "{}:{} names {place}…: use a path relative to the repository, or a temporary folder",
                            path.display(),
                            number + 1
                        ));
                    }
                }
            }
        }
    }
    assert_none(&faults);
}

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

// ------------------------------------------------------------------- manifests

struct Manifest {
    name: String,
    /// From the root of the repository.
    path: PathBuf,
    dependencies: Vec<Dependency>,
}

struct Dependency {
    name: String,
    only_tests: bool,
}

/// All members of the workspace.
fn manifests() -> Vec<Manifest> {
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

fn lookup<'a>(table: &[(&str, &'a [&'a str])], name: &str) -> Option<&'a [&'a str]> {
    table
        .iter()
        .find(|(crate_name, _)| *crate_name == name)
        .map(|(_, arrows)| *arrows)
}

// --------------------------------------------------------------------- sources

struct RustFile {
    /// From the root of the repository, with forward slashes.
    path: String,
    text: String,
}

impl RustFile {
    /// Numbered lines without comments, up to the unit tests at the end of a file.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        self.code_with_tests()
            .take_while(|(_, code)| !code.contains("#[cfg(test)]"))
    }

    fn code_with_tests(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text
            .lines()
            .enumerate()
            .map(|(number, line)| (number + 1, without_comment(line)))
    }
}

/// All Rust sources but this one, which spells out what it forbids.
fn rust_files() -> Vec<RustFile> {
    let files: Vec<RustFile> = text_files()
        .into_iter()
        .filter(|path| {
            path.extension().is_some_and(|e| e == "rs") && !path.ends_with("tests/architecture.rs")
        })
        .map(|path| RustFile {
            text: read(&path),
            path: path.display().to_string(),
        })
        .collect();
    assert!(
        files.len() > 20,
        "found only {} sources: is this the repository?",
        files.len()
    );
    files
}

/// A line up to `//`; one inside a string is kept only when a colon stands before it (an URL).
fn without_comment(line: &str) -> &str {
    let mut from = 0;
    while let Some(at) = line[from..].find("//") {
        let at = from + at;
        if !line[..at].ends_with(':') {
            return &line[..at];
        }
        from = at + 2;
    }
    line
}

/// Whether `code` has `form`, and not as the end of a longer word. A form such as `.await` may not be the start of one.
fn has_word(code: &str, form: &str) -> bool {
    code.match_indices(form).any(|(at, _)| {
        let neighbour = match form.starts_with('.') {
            true => code[at + form.len()..].chars().next(),
            false => code[..at].chars().next_back(),
        };
        !neighbour.is_some_and(|letter| letter.is_alphanumeric() || letter == '_')
    })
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

/// Every text file of the project, from the root of the repository, in a fixed order.
fn text_files() -> Vec<PathBuf> {
    const KINDS: &[&str] = &[
        "rs", "toml", "md", "proto", "yaml", "yml", "sh", "json", "txt", "service",
    ];
    const BY_NAME: &[&str] = &["justfile", "Dockerfile", "run"];
    const SKIPPED: &[&str] = &["target", ".git", "quorate-data", "node_modules"];
    let mut found = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        let entries = std::fs::read_dir(root_of_repository().join(&folder)).expect("a folder can be listed");
        for entry in entries {
            let entry = entry.expect("a folder entry can be read");
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = folder.join(&name);
            let kind = entry.file_type().expect("a folder entry has a type");
            if kind.is_dir() && !SKIPPED.contains(&name.as_str()) {
                folders.push(path);
            } else if kind.is_file() {
                let known = path.extension().is_some_and(|e| KINDS.iter().any(|k| e == *k));
                if known || BY_NAME.contains(&name.as_str()) {
                    found.push(path);
                }
            }
        }
    }
    found.sort();
    found
}

fn read(path: &Path) -> String {
    let full = root_of_repository().join(path);
    std::fs::read_to_string(&full).unwrap_or_else(|e| panic!("cannot read {}: {e}", path.display()))
}

fn root_of_repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("tests/ is a folder of the repository")
}

#[track_caller]
fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "\n  {}\n", faults.join("\n  "));
}
