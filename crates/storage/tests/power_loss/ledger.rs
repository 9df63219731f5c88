//! The ledger: a record of the operations that the process under test submitted, and of those acknowledged as durable.
//!
//! It is one file outside the data directory, with one line per fact. Each line is appended with one `write` before the
//! process continues. The page cache preserves the file when the process dies, and the shim does not intercept it.
//!
//! ```text
//! order BOOK NUMBER WORDS…     about to be submitted to the store
//! done BOOK NUMBER             acknowledged as durable
//! failed BOOK NUMBER WORDS…    the store returned an error
//! adopt BOOK WORDS…            the state found after a power loss; the baseline for later lines
//! identity NODE INCARNATION    the store's identity
//! ready                        the check passed; the workload begins
//! bad WORDS…                   the check failed
//! ```

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;

/// The part of the store that a fact is about. Each has its own numbers and its own thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Component {
    Log,
    Contents,
    Snapshots,
    Journal,
}

impl Component {
    fn name(self) -> &'static str {
        match self {
            Component::Log => "log",
            Component::Contents => "contents",
            Component::Snapshots => "snapshots",
            Component::Journal => "journal",
        }
    }
}

pub(crate) struct Ledger {
    file: File,
}

impl Ledger {
    pub(crate) fn open(path: &Path) -> Ledger {
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .open(path)
            .expect("open the ledger");
        Ledger { file }
    }

    pub(crate) fn op(&self, component: Component, number: u64, words: &str) {
        self.line(&format!("order {} {number} {words}", component.name()));
    }

    pub(crate) fn done(&self, component: Component, number: u64) {
        self.line(&format!("done {} {number}", component.name()));
    }

    pub(crate) fn failed(&self, component: Component, number: u64, what: &str) {
        self.line(&format!("failed {} {number} {what}", component.name()));
    }

    pub(crate) fn adopt(&self, component: Component, words: &str) {
        self.line(&format!("adopt {} {words}", component.name()));
    }

    pub(crate) fn identity(&self, node: u64, incarnation: u64) {
        self.line(&format!("identity {node} {incarnation}"));
    }

    pub(crate) fn ready(&self) {
        self.line("ready");
    }

    pub(crate) fn bad(&self, what: &str) {
        self.line(&format!("bad {what}"));
    }

    fn line(&self, line: &str) {
        let line = line.replace('\n', " ");
        (&self.file)
            .write_all(format!("{line}\n").as_bytes())
            .expect("write the ledger");
    }
}

/// Removes a last line that a kill cut short, and returns it. SIGKILL can end a `write` at a page boundary, and the
/// next process would append its first fact to that line, where no reader finds it.
pub(crate) fn drop_torn_line(path: &Path) -> Option<String> {
    let mut text = std::fs::read_to_string(path).ok()?;
    let torn = text.split_off(text.rfind('\n').map_or(0, |end| end + 1));
    if torn.is_empty() {
        return None;
    }
    std::fs::write(path, text).expect("write the ledger");
    Some(torn)
}

#[test]
fn the_fact_after_a_line_that_a_kill_cut_short_is_read() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("ledger");
    std::fs::write(&path, "order log 0 vote\ndone lo").expect("write the ledger");
    drop_torn_line(&path);
    Ledger::open(&path).adopt(Component::Log, "found");
    let facts = Facts::read(
        &std::fs::read_to_string(&path).expect("read the ledger"),
        Component::Log,
    );
    assert_eq!((facts.adopted.as_deref(), facts.ops.len()), (Some("found"), 0));
}

/// The facts of one workload since its state was last verified.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    /// The words of the last `adopt`.
    pub(crate) adopted: Option<String>,
    /// The orders since then, with their numbers.
    pub(crate) ops: Vec<(u64, String)>,
    /// How many of `ops` have finished. All of these are durable, except those in `failed`.
    pub(crate) done: usize,
    /// Operations that returned an error. They may still have taken effect.
    pub(crate) failed: BTreeSet<u64>,
    /// The first number that was never used.
    pub(crate) next: u64,
}

impl Facts {
    pub(crate) fn read(ledger: &str, component: Component) -> Facts {
        let mut facts = Facts::default();
        // A kill can cut the last line short.
        let whole = ledger.rsplit_once('\n').map_or("", |(whole, _)| whole);
        for line in whole.lines() {
            let mut words = line.splitn(3, ' ');
            let (Some(kind), Some(name), rest) = (words.next(), words.next(), words.next()) else {
                continue;
            };
            if name != component.name() {
                continue;
            }
            let rest = rest.unwrap_or("");
            let (number, words) = rest.split_once(' ').unwrap_or((rest, ""));
            match kind {
                "order" => {
                    let number = number.parse().expect("a number");
                    facts.ops.push((number, words.to_owned()));
                    facts.next = number + 1;
                }
                "done" => {
                    let number: u64 = number.parse().expect("a number");
                    let place = facts.ops.partition_point(|(op, _)| *op <= number);
                    facts.done = facts.done.max(place);
                }
                "failed" => {
                    facts.failed.insert(number.parse().expect("a number"));
                }
                "adopt" => {
                    facts.failed.clear();
                    facts.adopted = Some(rest.to_owned());
                    facts.ops.clear();
                    facts.done = 0;
                }
                _ => {}
            }
        }
        facts
    }
}
