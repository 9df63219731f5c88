//! Reads the text files of the repository, and the code in its Rust sources.

use std::path::{Path, PathBuf};

pub(crate) struct RustFile {
    /// From the root of the repository, with forward slashes.
    pub(crate) path: String,
    pub(crate) text: String,
}

impl RustFile {
    /// Numbered lines without comments, up to the unit tests at the end of a file.
    pub(crate) fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        self.code_with_tests()
            .take_while(|(_, code)| !code.contains("#[cfg(test)]"))
    }

    pub(crate) fn code_with_tests(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text
            .lines()
            .enumerate()
            .map(|(number, line)| (number + 1, without_comment(line)))
    }
}

/// All Rust sources but those of this test, which spell out what it forbids.
pub(crate) fn rust_files() -> Vec<RustFile> {
    let files: Vec<RustFile> = text_files()
        .into_iter()
        .filter(|path| {
            path.extension().is_some_and(|e| e == "rs") && !path.starts_with("tests/tests/architecture")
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
pub(crate) fn without_comment(line: &str) -> &str {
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
pub(crate) fn has_word(code: &str, form: &str) -> bool {
    code.match_indices(form).any(|(at, _)| {
        let neighbour = match form.starts_with('.') {
            true => code[at + form.len()..].chars().next(),
            false => code[..at].chars().next_back(),
        };
        !neighbour.is_some_and(|letter| letter.is_alphanumeric() || letter == '_')
    })
}

/// Every text file of the project, from the root of the repository, in a fixed order.
pub(crate) fn text_files() -> Vec<PathBuf> {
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

pub(crate) fn read(path: &Path) -> String {
    let full = root_of_repository().join(path);
    std::fs::read_to_string(&full).unwrap_or_else(|e| panic!("cannot read {}: {e}", path.display()))
}

pub(crate) fn root_of_repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("tests/ is a folder of the repository")
}
