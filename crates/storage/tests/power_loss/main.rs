//! Everything that the store acknowledged survives a power loss.
//!
//! A child process opens a store on a disk that loses unsynced data (see `quorate_disk_shim`), and checks it against
//! the ledger of writes that earlier processes had acknowledged. It then runs a heavy workload until it is killed at a
//! random moment, sometimes during open. The disk keeps what was synced, and some of the unsynced pages and directory
//! entries. The next process checks the result.
//!
//! In some runs syncs are slow. In others the disk fails or fills up before the kill; the store may then refuse writes,
//! but must not lose acknowledged ones. A failed sync is not always followed by a power cut: the unwritten data is then
//! still in the page cache, and the next process must not rely on it.
//!
//! Each log engine is tested with its own power cuts. With sled, some hit each step of the file rewrite at open, and some come
//! between the flushes of the database and of its bodies.
//!
//! The same cuts must lose data when the sync hook is off. That proves that the test would detect a missing hook.
//!
//! ```text
//! QUORATE_POWER_LOSS_CUTS=5000 QUORATE_POWER_LOSS_SEED=7 cargo test -p quorate-storage --test power_loss -- --nocapture
//! ```

#![cfg(target_os = "linux")]
#![allow(clippy::print_stdout)] // it tells its seed

mod contents_workload;
mod journal_workload;
mod ledger;
mod linked_workload;
mod log_workload;
mod snapshots_workload;

use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_disk_shim::{Control, Fault, FaultyDisk, Names, Report, Variant};
use quorate_storage::{LogEngine, Options, Record, Store, hook};

use crate::ledger::{Component, Facts, Ledger};

/// Marks a process as the program under test, and gives the path of its ledger.
const LEDGER: &str = "QUORATE_POWER_LOSS_LEDGER";
/// The seed of its workload.
const WORK_SEED: &str = "QUORATE_POWER_LOSS_WORK_SEED";
/// If set, it only looks whether the store notices a sync that failed elsewhere.
const NOTICE: &str = "QUORATE_POWER_LOSS_NOTICE";
/// If set, it only opens a store on a disk that has no space for a rewrite.
const NO_SPACE: &str = "QUORATE_POWER_LOSS_NO_SPACE";
/// If set, it only appends to a store in which the name of this file is not durable.
const UNSYNCED: &str = "QUORATE_POWER_LOSS_UNSYNCED";
/// If set, it keeps segments of the log, and does nothing else.
const KEEPING: &str = "QUORATE_POWER_LOSS_KEEPING";
/// If set, it rewrites a log in sled at every open.
const REWRITING: &str = "QUORATE_POWER_LOSS_REWRITING";
/// If set, its sync hook is switched off.
const NO_HOOK: &str = "QUORATE_POWER_LOSS_NO_HOOK";

/// The engine of its log.
const ENGINE: &str = "QUORATE_POWER_LOSS_ENGINE";

/// How many cuts the test makes on each engine, and with which seed.
const CUTS: &str = "QUORATE_POWER_LOSS_CUTS";
const SEED: &str = "QUORATE_POWER_LOSS_SEED";
/// What becomes of unsynced names: kept, lost or drawn. By default mostly drawn, sometimes lost.
const NAMES: &str = "QUORATE_POWER_LOSS_NAMES";

const CUTS_DEFAULT: u64 = 48;
/// If their number is not set, no disk is begun after this long: a busy machine makes fewer cuts.
const TIME_DEFAULT: Duration = Duration::from_secs(10);
/// Cuts after which a disk is replaced by a new one.
const CUTS_PER_DISK: u64 = 6;
/// A program that has not opened its store after this long is considered hung.
const PATIENCE: Duration = Duration::from_secs(60);
/// Address space of the program, in KiB: on a damaged file sled can ask for any amount of memory.
const MEMORY_KIB: u64 = 6 << 20;

/// SplitMix64.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        range.start() + self.next() % (range.end() - range.start() + 1)
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.within(0..=99) < percent
    }
}

/// Bytes that say which order wrote them and where, and that could be nothing else.
pub(crate) fn filled(op: u64, place: u64, len: usize) -> Vec<u8> {
    assert!(len >= 24, "no room for the stamp");
    let mut bytes = Vec::with_capacity(len + 8);
    for number in [op, place, len as u64] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    let mut rng = Rng::new(op.rotate_left(32) ^ place);
    while bytes.len() < len {
        bytes.extend_from_slice(&rng.next().to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

/// The order and the place, if these are bytes that `filled` made.
pub(crate) fn stamp_of(bytes: &[u8]) -> Option<(u64, u64)> {
    let number = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
    let (op, place) = (number(0)?, number(8)?);
    (bytes.len() >= 24 && bytes == filled(op, place, bytes.len())).then_some((op, place))
}

// ------------------------------------------------------------------------------------------------
// The program under test

/// Not a test of its own: what the tests start, again and again.
#[test]
fn program() {
    let Some(path) = std::env::var_os(LEDGER) else {
        return;
    };
    let path = PathBuf::from(path);
    if std::env::var_os(NOTICE).is_some() {
        return notice_a_sync_that_failed_elsewhere();
    }
    if std::env::var_os(NO_SPACE).is_some() {
        return open_without_space_for_a_rewrite();
    }
    if let Some(file) = std::env::var_os(UNSYNCED) {
        return append_after_an_unsynced_rename(Path::new(&file));
    }
    let facts = fs::read_to_string(&path).unwrap_or_default();
    let ledger = Arc::new(Ledger::open(&path));
    if let Err(what) = check_and_work(&facts, &ledger) {
        ledger.bad(&what);
    }
}

/// Ends well if the store does.
fn notice_a_sync_that_failed_elsewhere() {
    let data = PathBuf::from(std::env::var_os(quorate_disk_shim::DATA_VARIABLE).expect("a disk"));
    let store = Store::open(&data, Options::default()).expect("open a store");
    let mut image = store.snapshots.create().expect("the disk is well");
    // Enough to be flushed.
    let much = vec![7; 2 << 20];
    image.write(&much).expect("the disk is well");
    let control = Control::of_this_process().expect("the control file");
    control.set_sync_error(Fault::Next(1)).expect("set a switch");
    hook::sync_unwatched_for_test(&data.join("data/snap/0000000000000001/db"));
    assert_eq!(
        control.counters().expect("the counters").faults,
        1,
        "the sync failed"
    );
    image
        .write(&much)
        .expect_err("pages of the database may have been given up");
}

/// Ends well if the store goes on with its old file, and rewrites it once there is space.
fn open_without_space_for_a_rewrite() {
    let data = PathBuf::from(std::env::var_os(quorate_disk_shim::DATA_VARIABLE).expect("a disk"));
    let options = Options {
        log_unused_bytes_max: 0,
        ..Options::default()
    };
    let open = || Store::open(&data, options.clone()).expect("open the store");
    let file = || {
        fs::metadata(data.join("data/log/db"))
            .expect("the log's file")
            .ino()
    };
    let record = |index| Record::new(index, filled(0, index, 10_000).into());
    let store = open();
    store.log.append((1..=2000).map(record).collect(), Box::new(drop));
    store.log.purge_to(1200, "marker".into(), Box::new(drop));
    store.close().expect("the disk is well");
    let live: Vec<_> = (1201..=2000).map(record).collect();

    let (old, control) = (file(), Control::of_this_process().expect("the control file"));
    let grown = control.counters().expect("the counters").grown_bytes;
    // Enough to open the old file, and half of what the copy takes.
    control
        .set_quota(Some(grown as u64 + (5 << 20)))
        .expect("set a switch");
    let store = open();
    assert!(
        control.counters().expect("the counters").faults > 0,
        "the disk was full"
    );
    assert_eq!(file(), old);
    assert!(!data.join("data/log.new").exists());
    assert!(store.log.read(0, u64::MAX, usize::MAX).expect("read the log") == live);
    control.heal().expect("switch the faults off");
    store.log.put_vote("vote".into(), Box::new(drop));
    store.close().expect("the store has not failed");

    let store = open();
    assert_ne!(file(), old);
    assert_eq!(store.log.vote().expect("a vote"), "vote");
    assert!(store.log.read(0, u64::MAX, usize::MAX).expect("read the log") == live);
}

/// Leaves `file` as a process does that ends between renaming it and syncing the directory; then opens the store and
/// appends.
fn append_after_an_unsynced_rename(file: &Path) {
    let data = PathBuf::from(std::env::var_os(quorate_disk_shim::DATA_VARIABLE).expect("a disk"));
    let options = Options {
        log_engine: engine_of_this_process(),
        ..Options::default()
    };
    let open = || Store::open(&data, options.clone()).expect("open the store");
    open().close().expect("the disk is well");
    let (file, draft) = (data.join(file), data.join(file).with_extension("draft"));
    fs::rename(&file, &draft).expect("rename the file");
    let parent = fs::File::open(file.parent().expect("a directory")).expect("open the directory");
    parent.sync_all().expect("sync the directory");
    fs::rename(&draft, &file).expect("rename the file");

    let store = open();
    let (index, bytes) = (1, "confirmed".into());
    store.log.append(vec![Record::new(index, bytes)], Box::new(drop));
    store.log.flush().expect("the disk is well");
}

fn engine_of_this_process() -> Option<LogEngine> {
    LogEngine::from_name(&std::env::var(ENGINE).ok()?)
}

fn check_and_work(ledger_text: &str, ledger: &Arc<Ledger>) -> Result<(), String> {
    let seed = std::env::var(WORK_SEED)
        .ok()
        .and_then(|seed| seed.parse().ok())
        .expect("a seed");
    if std::env::var_os(NO_HOOK).is_some() {
        hook::disable_for_test();
    }
    let data = PathBuf::from(std::env::var_os(quorate_disk_shim::DATA_VARIABLE).expect("a disk"));
    let options = Options {
        log_engine: engine_of_this_process(),
        log_unused_bytes_max: if std::env::var_os(REWRITING).is_some() {
            0
        } else {
            u64::MAX
        },
        tail_bytes: 1 << 20,
        log_segment_bytes: 256 << 10,
        contents_cache_bytes: 16 << 20,
        contents_volume_bytes: 1 << 20,
        // One body for each entry, so that sled stores those of large groups beside its file.
        split: Some(|record| Ok(vec![record.bytes.slice(24..)])),
        ..Options::default()
    };
    if std::env::var_os(KEEPING).is_some() {
        let options = Options {
            split: Some(linked_workload::split),
            ..options
        };
        let store = Store::open(&data, options).map_err(|error| format!("open: {error}"))?;
        let facts = Facts::read(ledger_text, Component::Contents);
        linked_workload::check(&store, &facts, ledger)?;
        store
            .raise_format()
            .map_err(|error| format!("raise the format: {error}"))?;
        ledger.ready();
        let text = fs::read_to_string(std::env::var_os(LEDGER).expect("a ledger")).expect("read the ledger");
        let facts = Facts::read(&text, Component::Contents);
        linked_workload::work(&store, &facts, ledger, &mut Rng::new(seed));
        return Ok(());
    }
    let store = Store::open(&data, options).map_err(|error| format!("open: {error}"))?;
    log_workload::check(&store, &Facts::read(ledger_text, Component::Log), ledger)?;
    contents_workload::check(&store, &Facts::read(ledger_text, Component::Contents), ledger)?;
    snapshots_workload::check(&store, &Facts::read(ledger_text, Component::Snapshots), ledger)?;
    journal_workload::check(&store, &Facts::read(ledger_text, Component::Journal), ledger)?;
    check_identity(&store, ledger_text, ledger)?;
    // Some runs write before the format is raised.
    if !seed.is_multiple_of(4) {
        store
            .raise_format()
            .map_err(|error| format!("raise the format: {error}"))?;
    }
    ledger.ready();

    let text = fs::read_to_string(std::env::var_os(LEDGER).expect("a ledger")).expect("read the ledger");
    std::thread::scope(|scope| {
        let (store, text) = (&store, &text);
        scope.spawn(move || {
            let next = Facts::read(text, Component::Log).next;
            log_workload::work(store, next, ledger, &mut Rng::new(seed));
        });
        scope.spawn(move || {
            let facts = Facts::read(text, Component::Contents);
            contents_workload::work(store, &facts, ledger, &mut Rng::new(seed ^ 1));
        });
        scope.spawn(move || {
            let next = Facts::read(text, Component::Snapshots).next;
            snapshots_workload::work(store, next, ledger, &mut Rng::new(seed ^ 2));
        });
        scope.spawn(move || {
            let next = Facts::read(text, Component::Journal).next;
            journal_workload::work(store, next, ledger, &mut Rng::new(seed ^ 3));
        });
    });
    Ok(())
}

/// The node is the one it was, and begins a new incarnation each time.
fn check_identity(store: &Store, ledger_text: &str, ledger: &Ledger) -> Result<(), String> {
    let identity = store.identity();
    let last = ledger_text
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("identity "));
    if let Some((node, incarnation)) = last.and_then(|words| words.split_once(' ')) {
        let incarnation: u64 = incarnation.parse().expect("a number");
        if identity.node_id.to_string() != node || identity.incarnation <= incarnation || identity.created {
            return Err(format!(
                "{identity:?} after node {node}, incarnation {incarnation}"
            ));
        }
    }
    ledger.identity(identity.node_id, identity.incarnation);
    Ok(())
}

// ------------------------------------------------------------------------------------------------
// The cuts

/// A disk, and the ledger of the promises made about it.
struct Bench {
    folder: tempfile::TempDir,
    disk: FaultyDisk,
    engine: LogEngine,
    with_hook: bool,
    /// The program keeps segments of the log.
    keeping: bool,
}

/// A promise that was broken.
#[derive(Debug)]
struct Broken(String);

impl Bench {
    fn new(engine: LogEngine, with_hook: bool, keeping: bool) -> Bench {
        let folder = tempfile::tempdir().expect("a folder");
        let disk =
            FaultyDisk::create(folder.path().join("data"), folder.path().join("journal")).expect("a disk");
        Bench {
            folder,
            disk,
            engine,
            with_hook,
            keeping,
        }
    }

    fn ledger(&self) -> PathBuf {
        self.folder.path().join("ledger")
    }

    /// How often a line that starts so is in the ledger.
    fn count(&self, start: &str) -> usize {
        self.text().lines().filter(|line| line.starts_with(start)).count()
    }

    fn command(&self, seed: u64) -> Command {
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg(format!("ulimit -v {MEMORY_KIB}; exec \"$0\" \"$@\""));
        command.arg(std::env::current_exe().expect("this program"));
        command.args(["--exact", "program", "--nocapture", "--test-threads=1"]);
        command
            .env(LEDGER, self.ledger())
            .env(WORK_SEED, seed.to_string())
            .env(ENGINE, self.engine.name())
            .env("RUST_BACKTRACE", "0");
        if !self.with_hook {
            command.env(NO_HOOK, "1");
        }
        if self.keeping {
            command.env(KEEPING, "1");
        }
        self.disk.arm(&mut command);
        let output = fs::File::create(self.folder.path().join("output")).expect("a file for its output");
        command.stdout(Stdio::null()).stderr(output);
        command
    }

    /// Runs the program for a while and kills it.
    fn run(&self, seed: u64, plan: Plan, rng: &mut Rng) -> Result<(), Broken> {
        let control = self.disk.control().expect("the control file");
        control.set_sync_delay(plan.sync_delay).expect("set a switch");
        let (ready, from) = (self.count("ready"), self.text().len());
        let mut command = self.command(seed);
        if plan.rewriting {
            command.env(REWRITING, "1");
        }
        let mut child = command.spawn().expect("start the program");
        let deadline = Instant::now() + PATIENCE;
        let until = match plan.end {
            End::WhileOpening(after) => Some(Instant::now() + after),
            End::WhileRewriting(_) | End::WhileWorking(_) | End::AfterFault(..) => None,
        };
        let is_due = || match plan.end {
            End::WhileRewriting(step) => self.rewrite_step() == Some(step),
            _ => until.is_some_and(|until| Instant::now() >= until),
        };
        let mut outcome = Ok(());
        while self.count("ready") == ready && !is_due() {
            if let Some(status) = child.try_wait().expect("wait for the program") {
                outcome = Err(Broken(format!("the program ended before it was ready: {status}")));
                break;
            }
            if Instant::now() > deadline {
                outcome = Err(Broken(format!("the program was not ready after {PATIENCE:?}")));
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        match plan.end {
            _ if outcome.is_err() => {}
            End::WhileOpening(_) | End::WhileRewriting(_) => {}
            End::WhileWorking(after) => std::thread::sleep(after),
            End::AfterFault(after, fault) => {
                std::thread::sleep(after);
                fault.strike(&control, rng);
                std::thread::sleep(after.min(Duration::from_millis(50)));
            }
        }
        let status = child.try_wait().expect("wait for the program");
        child.kill().expect("kill the program");
        child.wait().expect("wait for the program");
        control.heal().expect("switch the faults off");
        if let Some(torn) = ledger::drop_torn_line(&self.ledger()) {
            println!("the kill cut a line of the ledger short: {torn:.40}");
        }
        let text = self.text();
        judge(&text[from..], matches!(plan.end, End::AfterFault(..)))?;
        match status {
            Some(status) if outcome.is_ok() => Err(Broken(format!("the program ended by itself: {status}"))),
            _ => outcome,
        }
    }

    /// The step of a log rewrite that is in progress or was interrupted, if any.
    fn rewrite_step(&self) -> Option<RewriteStep> {
        let has = |name| self.disk.data().join("data").join(name).exists();
        match (has("log.new"), has("log.old")) {
            (false, false) => None,
            (true, false) => Some(RewriteStep::Copying),
            (true, true) => Some(RewriteStep::BetweenRenames),
            (false, true) => Some(RewriteStep::Replaced),
        }
    }

    fn text(&self) -> String {
        fs::read_to_string(self.ledger()).unwrap_or_default()
    }

    /// Keeps the folder for a look at it.
    fn keep(self) -> PathBuf {
        self.folder.keep()
    }
}

/// Checks one run's ledger lines: no failed check, and no failed operation unless a fault was injected. After a log
/// write has failed, no later one may succeed.
fn judge(lines: &str, fault: bool) -> Result<(), Broken> {
    let mut log_failed = false;
    for line in lines.lines() {
        if let Some(what) = line.strip_prefix("bad ") {
            return Err(Broken(what.to_owned()));
        }
        if line.starts_with("failed ") && !fault {
            return Err(Broken(line.to_owned()));
        }
        if log_failed && line.starts_with("done log ") {
            return Err(Broken(format!("{line} after an earlier order had failed")));
        }
        log_failed |= line.starts_with("failed log ");
    }
    Ok(())
}

/// How one run of the program goes.
#[derive(Clone, Copy, Debug)]
struct Plan {
    sync_delay: Duration,
    /// A log in sled is rewritten at open, however little that gains.
    rewriting: bool,
    end: End,
}

/// The states that a rewrite of a log in sled goes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RewriteStep {
    Copying,
    BetweenRenames,
    Replaced,
}

const REWRITE_STEPS: [RewriteStep; 3] = [
    RewriteStep::Copying,
    RewriteStep::BetweenRenames,
    RewriteStep::Replaced,
];

/// When the power goes.
#[derive(Clone, Copy, Debug)]
enum End {
    WhileOpening(Duration),
    /// When this step is seen; if it never is, when the store is open.
    WhileRewriting(RewriteStep),
    WhileWorking(Duration),
    /// A little while after the disk has begun to fail.
    AfterFault(Duration, DiskFault),
}

/// How the disk fails.
#[derive(Clone, Copy, Debug)]
enum DiskFault {
    Full,
    Write,
    Sync,
}

impl DiskFault {
    fn strike(self, control: &Control, rng: &mut Rng) {
        let fault = if rng.chance(50) {
            Fault::Next(1)
        } else {
            Fault::Always
        };
        match self {
            DiskFault::Full => control.set_write_no_space(fault),
            DiskFault::Write => control.set_write_error(fault),
            DiskFault::Sync => control.set_sync_error(fault),
        }
        .expect("set a switch");
    }
}

impl Plan {
    fn draw(engine: LogEngine, rng: &mut Rng) -> Plan {
        let is_sled = engine == LogEngine::Sled;
        if is_sled && rng.chance(12) {
            return Plan {
                // Makes each step last long enough to be seen.
                sync_delay: Duration::from_millis(5),
                rewriting: true,
                end: End::WhileRewriting(REWRITE_STEPS[rng.within(0..=2) as usize]),
            };
        }
        let sync_delay = if rng.chance(30) { rng.within(1..=5) } else { 0 };
        let mut within = |range| Duration::from_micros(rng.within(range));
        let (opening, working, long) = (
            within(5_000..=150_000),
            within(1_000..=300_000),
            within(1..=3_000_000),
        );
        let end = match rng.within(0..=99) {
            0..=11 => End::WhileOpening(opening),
            12..=19 => End::AfterFault(working, DiskFault::Full),
            20..=27 => End::AfterFault(working, DiskFault::Write),
            28..=43 => End::AfterFault(working, DiskFault::Sync),
            44..=46 => End::WhileWorking(long),
            _ => End::WhileWorking(working),
        };
        Plan {
            sync_delay: Duration::from_millis(sync_delay),
            rewriting: is_sled && rng.chance(25),
            end,
        }
    }

    /// The end of a disk: only a look whether all is there.
    const LOOK: Plan = Plan {
        sync_delay: Duration::ZERO,
        rewriting: false,
        end: End::WhileWorking(Duration::ZERO),
    };
}

impl std::fmt::Display for Plan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.end)?;
        if self.rewriting {
            write!(f, " with a rewrite")?;
        }
        if self.sync_delay.is_zero() {
            Ok(())
        } else {
            write!(f, " with syncs of {:?}", self.sync_delay)
        }
    }
}

/// What many cuts found.
#[derive(Default)]
struct Tally {
    cuts: u64,
    acknowledged: usize,
    pages: u64,
    pages_lost: u64,
    names_undone: u64,
    /// Cuts in each of the [`REWRITE_STEPS`].
    in_rewrite: [u64; 3],
    broken: Vec<String>,
}

impl Tally {
    fn add(&mut self, report: Report) {
        self.cuts += 1;
        self.pages += report.pages;
        self.pages_lost += report.pages_lost;
        self.names_undone += report.names_undone;
    }

    fn and(mut self, mut other: Tally) -> Tally {
        self.cuts += other.cuts;
        self.acknowledged += other.acknowledged;
        self.pages += other.pages;
        self.pages_lost += other.pages_lost;
        self.names_undone += other.names_undone;
        for (sum, cuts) in self.in_rewrite.iter_mut().zip(other.in_rewrite) {
            *sum += cuts;
        }
        self.broken.append(&mut other.broken);
        self
    }

    fn print(&self, title: &str, took: Duration) {
        println!(
            "{title}: {} cuts, {} bad, {} acknowledged orders, {} of {} unsynced pages lost, {} names undone, {:?} cuts in the steps of a rewrite, {took:.1?}",
            self.cuts,
            self.broken.len(),
            self.acknowledged,
            self.pages_lost,
            self.pages,
            self.names_undone,
            self.in_rewrite,
        );
    }
}

/// Cuts the power of one disk after another. Stops after `cuts` cuts, or when `enough` returns true.
fn cut(engine: LogEngine, cuts: u64, seed: u64, with_hook: bool, enough: impl Fn(&Tally) -> bool) -> Tally {
    let mut tally = Tally::default();
    let mut rng = Rng::new(seed);
    while tally.cuts < cuts && !enough(&tally) {
        let bench = Bench::new(engine, with_hook, with_hook && rng.chance(30));
        let mut history = Vec::new();
        for number in 0..=CUTS_PER_DISK {
            let plan = if number == CUTS_PER_DISK {
                Plan::LOOK
            } else {
                Plan::draw(engine, &mut rng)
            };
            if let Err(Broken(what)) = bench.run(rng.next(), plan, &mut rng) {
                tally.acknowledged += bench.count("done ");
                let (kept, history) = (bench.keep(), history.join("\n  then "));
                let kept = kept.display();
                tally.broken.push(format!(
                    "{what}\n  in {plan}\n  after {history}\n  kept in {kept}"
                ));
                break;
            }
            // The last run only looks whether all is there.
            if number == CUTS_PER_DISK {
                tally.acknowledged += bench.count("done ");
                break;
            }
            // The machine may run on for a while: then the page cache outlives the program, and holds pages that
            // the disk did not take.
            if matches!(plan.end, End::AfterFault(_, DiskFault::Sync)) && rng.chance(70) {
                history.push(format!("{plan}: the machine runs on"));
                continue;
            }
            let loss = rng.next();
            let variant = Variant::draw(loss);
            let lost = rng.chance(30);
            let names = match std::env::var(NAMES) {
                Ok(names) => names.parse().expect("a choice for names"),
                Err(_) => {
                    if lost {
                        Names::Lost
                    } else {
                        Names::Drawn
                    }
                }
            };
            if let Some(step) = bench.rewrite_step() {
                tally.in_rewrite[step as usize] += 1;
            }
            let report = bench.disk.lose_power(loss, variant, names).expect("lose power");
            history.push(format!("{plan}: {variant} ({report})"));
            tally.add(report);
        }
    }
    tally
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name}={value} is not a number"))
    })
}

fn seed() -> u64 {
    let since = std::time::UNIX_EPOCH.elapsed().expect("a clock after 1970");
    setting(SEED).unwrap_or(since.as_millis() as u64 % 1_000_000)
}

fn rerun(seed: u64, cuts: u64) -> String {
    format!("{SEED}={seed} {CUTS}={cuts} cargo test -p quorate-storage --test power_loss -- --nocapture")
}

#[test]
fn everything_acknowledged_survives_on_sled() {
    everything_acknowledged_survives(LogEngine::Sled);
}

#[test]
fn everything_acknowledged_survives_on_segments() {
    everything_acknowledged_survives(LogEngine::Segments);
}

fn everything_acknowledged_survives(engine: LogEngine) {
    let (seed, cuts) = (seed(), setting(CUTS).unwrap_or(CUTS_DEFAULT));
    println!("rerun: {}", rerun(seed, cuts));
    let start = Instant::now();
    let time_is_up = || setting(CUTS).is_none() && start.elapsed() > TIME_DEFAULT;
    // Two lanes, because one mostly waits for processes.
    let tally = std::thread::scope(|scope| {
        let lanes = [0, 1].map(|lane| {
            let enough = move |tally: &Tally| tally.broken.len() > 2 || time_is_up();
            scope.spawn(move || cut(engine, cuts.div_ceil(2), seed << 1 | lane, true, enough))
        });
        let tallies = lanes.into_iter().map(|lane| lane.join().expect("a lane"));
        tallies.reduce(Tally::and).expect("two lanes")
    });
    tally.print(&format!("{}, seed {seed}", engine.name()), start.elapsed());
    assert!(
        tally.broken.is_empty(),
        "I1: {}\nrerun: {}",
        tally.broken.join("\n"),
        rerun(seed, cuts)
    );
    assert!(
        tally.pages_lost > 0 && tally.acknowledged > 0,
        "the cuts hit nothing: the shim does not bite"
    );
}

/// sled occasionally truncates its file, syncs it and ignores the result. The pages that the kernel discarded must not
/// count as durable when the next sync succeeds.
#[test]
fn a_failed_sync_that_sled_does_not_look_at_is_fatal() {
    run_to_its_end(LogEngine::Sled, NOTICE, "1");
}

#[test]
fn a_start_without_space_for_a_rewrite_goes_on_with_the_old_file() {
    run_to_its_end(LogEngine::Sled, NO_SPACE, "1");
}

#[test]
fn names_that_an_earlier_process_did_not_sync_are_synced_before_the_first_write() {
    let mut lost = Vec::new();
    for (engine, file) in [
        (LogEngine::Segments, "data/log/0000000000000001"),
        (LogEngine::Segments, "IDENTITY"),
        (LogEngine::Sled, "data/log"),
    ] {
        let bench = run_to_its_end(engine, UNSYNCED, file);
        bench
            .disk
            .lose_power(0, Variant::None, Names::Lost)
            .expect("lose power");
        let last = Store::open(bench.disk.data(), Options::default()).map(|store| store.log.last_index());
        if !matches!(last, Ok(Some(1))) {
            lost.push((file, last));
        }
    }
    assert!(lost.is_empty(), "{lost:?}");
}

/// Runs the program with one of its variables set, and expects it to succeed.
fn run_to_its_end(engine: LogEngine, variable: &str, value: &str) -> Bench {
    let bench = Bench::new(engine, true, false);
    let mut command = bench.command(0);
    let status = command.env(variable, value).status().expect("start the program");
    assert!(
        status.success(),
        "{}",
        fs::read_to_string(bench.folder.path().join("output")).expect("its output")
    );
    bench
}

#[test]
fn without_the_sync_hook_the_same_cuts_lose_data() {
    LogEngine::ALL
        .into_iter()
        .for_each(cuts_without_the_hook_lose_data);
}

fn cuts_without_the_hook_lose_data(engine: LogEngine) {
    let seed = seed();
    println!("rerun: {}", rerun(seed, 0));
    let start = Instant::now();
    let tally = cut(engine, 24, seed, false, |tally| !tally.broken.is_empty());
    tally.print(&format!("{} without the hook", engine.name()), start.elapsed());
    for broken in &tally.broken {
        println!("{broken}");
        remove_kept(broken);
    }
    assert!(
        !tally.broken.is_empty(),
        "no loss in {} cuts without the hook",
        tally.cuts
    );
}

fn remove_kept(broken: &str) {
    if let Some((_, kept)) = broken.split_once("kept in ") {
        fs::remove_dir_all(Path::new(kept)).expect("remove what was kept");
    }
}
