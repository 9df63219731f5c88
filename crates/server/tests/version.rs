//! Cargo builds a package's binary only for its integration tests. So this one also makes
//! `cargo test --workspace` build the `quorate` that the end-to-end tests of other packages run.

use std::process::Command;

#[test]
fn the_program_names_its_version_and_commit() {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .arg("--version")
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success());
    assert!(
        text.starts_with(concat!("quorate ", env!("CARGO_PKG_VERSION"), " (commit ")),
        "{text}"
    );
}
