//! Rules for sources that Clippy cannot check.

use std::collections::BTreeSet;
use std::path::Path;

use crate::assert_none;
use crate::manifests::manifests;
use crate::sources::{RustFile, has_word, read, root_of_repository, rust_files, text_files, without_comment};

/// Files that may hold `unsafe`: path from the root, or a folder.
const UNSAFE_ALLOWED: &[&str] = &[
    "crates/storage/src/hook.rs",
    "crates/storage/tests/",
    "jepsen-lite/disk-shim/",
];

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
