//! The allowed dependencies: between our crates, on sled and openraft, and of the core.

use crate::assert_none;
use crate::manifests::manifests;
use crate::sources::{has_word, read, rust_files};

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
        &[
            "quorate-amqp-properties",
            "quorate-core",
            "quorate-proto",
            "quorate-raft",
            "quorate-tls",
        ],
    ),
    ("quorate-amqp-properties", &[]),
    (
        "quorate-gateway-grpc",
        &[
            "quorate-http2",
            "quorate-node",
            "quorate-proto",
            "quorate-rabbitmq",
        ],
    ),
    (
        "quorate-rabbitmq",
        &["quorate-amqp-properties", "quorate-node", "quorate-values"],
    ),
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
        &["quorate-amqp-client", "quorate-client", "quorate-values"],
    ),
    (
        "quorate-test-cluster",
        &["quorate-client", "quorate-disk-shim", "quorate-tls"],
    ),
    ("quorate-disk-shim", &[]),
    ("quorate-fuzz", &["quorate-node", "quorate-rabbitmq"]),
    ("jepsen-lite-core", &[]),
    ("jepsen-lite-mutants", &["jepsen-lite-core"]),
    ("jepsen-lite-report", &["jepsen-lite-core"]),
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

fn lookup<'a>(table: &[(&str, &'a [&'a str])], name: &str) -> Option<&'a [&'a str]> {
    table
        .iter()
        .find(|(crate_name, _)| *crate_name == name)
        .map(|(_, arrows)| *arrows)
}
