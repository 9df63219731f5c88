//! Data directories that must be refused and left unchanged.

use std::fs;
use std::path::Path;

use quorate_storage::{LogEngine, OpenError, Options, Store};
use tempfile::{TempDir, tempdir};

use crate::common::{Acks, append, copy_dir, fingerprint, on_each_engine, record, with};

on_each_engine!(
    a_second_store_is_locked_out,
    a_newer_format,
    missing_and_damaged_files,
    a_path_that_cannot_be_looked_up_is_not_called_missing,
    the_log_of_another_node,
    an_older_copy_of_a_database,
    damage_inside_the_log_is_never_silent,
);

/// The file that holds a log that is not long.
fn log_file(engine: LogEngine) -> &'static str {
    match engine {
        LogEngine::Sled => "data/log/db",
        LogEngine::Segments => "data/log/0000000000000001",
    }
}

/// A directory with some of everything, closed in an orderly way.
fn filled(engine: LogEngine) -> TempDir {
    let dir = tempdir().unwrap();
    let options = Options {
        snapshot_bytes_per_second: None,
        ..with(engine)
    };
    let store = Store::open(dir.path(), options).unwrap();
    let acks = Acks::default();
    append(&store, 1..=300, 1000, &acks);
    let mut writer = store.snapshots.create().unwrap();
    writer.write(&[7; 50_000]).unwrap();
    writer.finish("meta".into()).unwrap();
    store.log.purge_to(10, "marker".into(), acks.done("purge"));
    append(&store, 301..=2000, 1000, &acks);
    store.log.put_vote("vote".into(), acks.done("vote"));
    acks.expect(4);
    for indexes in [0..50, 50..100] {
        // In a volume each.
        store.contents.begin_volume().unwrap();
        store
            .contents
            .put_all(&mut indexes.map(|index| (index, 0, record(index, 500).bytes)))
            .unwrap();
    }
    store.close().unwrap();
    dir
}

/// Opening is refused, the message names the file, and not a byte changes.
fn refused_untouched(dir: &Path, file: &str) -> OpenError {
    let before = fingerprint(dir);
    let error = Store::open(dir, Options::default())
        .err()
        .expect("opening must be refused");
    assert!(fingerprint(dir) == before, "a refused open changed something");
    assert!(error.to_string().contains(file), "{error}");
    error
}

fn a_second_store_is_locked_out(engine: LogEngine) {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), with(engine)).unwrap();
    let error = Store::open(dir.path(), Options::default()).err().unwrap();
    assert!(matches!(error, OpenError::Locked { .. }), "{error}");
    let log = store.log.clone();
    drop(store);
    let error = Store::open(dir.path(), Options::default()).err().unwrap();
    assert!(
        matches!(error, OpenError::Locked { .. }),
        "a clone of a handle keeps the lock: {error}"
    );
    drop(log);
    Store::open(dir.path(), Options::default()).unwrap();
}

#[test]
fn foreign_directories() {
    let dir = tempdir().unwrap();
    fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    let error = refused_untouched(dir.path(), "notes.txt");
    assert!(matches!(error, OpenError::Foreign { .. }), "{error}");

    let dir = tempdir().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    Store::open(dir.path(), Options::default()).unwrap();
}

fn a_newer_format(engine: LogEngine) {
    let dir = filled(engine);
    let body = "quorate data directory\nformat 9\nnode 0000000000000001\nsomething new\n";
    let text = format!("{body}check {:08x}\n", crc32fast::hash(body.as_bytes()));
    fs::write(dir.path().join("IDENTITY"), text).unwrap();
    let error = refused_untouched(dir.path(), "IDENTITY");
    assert!(
        matches!(
            error,
            OpenError::NewerFormat {
                found: 9,
                known: 8,
                ..
            }
        ),
        "{error}"
    );
}

fn a_path_that_cannot_be_looked_up_is_not_called_missing(engine: LogEngine) {
    let (dir, aside) = (filled(engine), tempdir().unwrap());
    let volume = "data/contents/0000000000000001/0000000000000001";
    for name in [
        "IDENTITY",
        "data/log",
        "data/snap",
        "data/contents",
        log_file(engine),
        volume,
    ] {
        let (path, moved) = (dir.path().join(name), aside.path().join("moved"));
        fs::rename(&path, &moved).unwrap();
        // A link to itself makes each look-up fail, as a failing disk does.
        std::os::unix::fs::symlink(&path, &path).unwrap();
        let error = Store::open(dir.path(), Options::default()).err().expect(name);
        assert!(
            matches!(&error, OpenError::Storage(cause) if cause.is_disk_failure()),
            "{name}: {error}"
        );
        fs::remove_file(&path).unwrap();
        fs::rename(&moved, &path).unwrap();
    }
    Store::open(dir.path(), Options::default()).unwrap();
}

fn missing_and_damaged_files(engine: LogEngine) {
    let dir = filled(engine);
    let image = fs::read_dir(dir.path().join("data/snap"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let image = image
        .strip_prefix(dir.path())
        .unwrap()
        .to_str()
        .unwrap()
        .to_owned();
    let mut files = vec![
        "IDENTITY".into(),
        "progress".into(),
        "progress-contents".into(),
        log_file(engine).into(),
        "data/contents/VOLUMES".into(),
        "data/contents/0000000000000001/0000000000000001".into(),
        "data/contents/0000000000000001/end".into(),
        "data/contents/0000000000000002/0000000000000001".into(),
        format!("{image}/conf"),
        format!("{image}/db"),
    ];
    if engine == LogEngine::Sled {
        files.push("data/log/conf".into());
    }
    for file in &files {
        let copy = tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        fs::remove_file(copy.path().join(file)).unwrap();
        if file.starts_with(&image) {
            // Only known once the log database is open.
            let error = Store::open(copy.path(), Options::default()).err().unwrap();
            assert!(
                matches!(&error, OpenError::Damaged { .. }) && error.to_string().contains(file),
                "{error}"
            );
        } else {
            // How many segments there were is not known then.
            let named = if file == log_file(LogEngine::Segments) {
                "data/log"
            } else {
                file
            };
            let error = refused_untouched(copy.path(), named);
            assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
        }
    }
    for file in files.iter().filter(|file| {
        ["conf", "end", "IDENTITY", "VOLUMES"]
            .iter()
            .any(|end| file.ends_with(end))
    }) {
        let copy = tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        let path = copy.path().join(file);
        let mut bytes = fs::read(&path).unwrap();
        bytes[20] ^= 4;
        fs::write(&path, bytes).unwrap();
        let error = Store::open(copy.path(), Options::default()).err().expect(file);
        assert!(
            matches!(&error, OpenError::Damaged { .. }) && error.to_string().contains(file),
            "{error}"
        );
        assert!(error.to_string().contains("`quorate cluster add`"), "{error}");
    }
}

fn the_log_of_another_node(engine: LogEngine) {
    let (one, other) = (filled(engine), filled(engine));
    for part in ["data/log", "data/contents"] {
        let mixed = tempdir().unwrap();
        copy_dir(one.path(), mixed.path());
        fs::remove_dir_all(mixed.path().join(part)).unwrap();
        copy_dir(&other.path().join(part), &mixed.path().join(part));
        let error = Store::open(mixed.path(), Options::default()).err().unwrap();
        assert!(
            error.to_string().contains(part) && error.to_string().contains("belongs to node"),
            "{error}"
        );
    }
}

fn an_older_copy_of_a_database(engine: LogEngine) {
    for part in ["data/log", "data/contents"] {
        let dir = filled(engine);
        let old = tempdir().unwrap();
        copy_dir(dir.path(), old.path());
        let store = Store::open(dir.path(), Options::default()).unwrap();
        let acks = Acks::default();
        append(&store, 2001..=2001, 10, &acks);
        acks.expect(1);
        let mut items = [(160, 0, record(160, 10).bytes)].into_iter();
        store.contents.put_all(&mut items).unwrap();
        store.close().unwrap();
        fs::remove_dir_all(dir.path().join(part)).unwrap();
        copy_dir(&old.path().join(part), &dir.path().join(part));
        for _ in 0..2 {
            let error = Store::open(dir.path(), Options::default())
                .err()
                .expect("must be refused, again and again");
            assert!(
                error.to_string().contains(part) && error.to_string().contains("was confirmed"),
                "{error}"
            );
        }
    }
}

#[test]
fn volumes_that_are_missing_foreign_or_not_at_their_end() {
    let engine = LogEngine::default();
    let dir = filled(engine);
    let volumes = Path::new("data/contents");
    let (first, second) = ("0000000000000001", "0000000000000002");
    let copy = |name: &str| {
        let copy = tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        let path = copy.path().join(volumes).join(name);
        (copy, path)
    };

    for name in [first, second] {
        let (copy, path) = copy(name);
        fs::remove_dir_all(path).unwrap();
        refused_untouched(copy.path(), name);
    }

    let other = filled(engine);
    for name in [first, second] {
        let (copy, path) = copy(name);
        fs::remove_dir_all(&path).unwrap();
        copy_dir(&other.path().join(volumes).join(name), &path);
        let error = Store::open(copy.path(), Options::default()).err().unwrap();
        assert!(
            error.to_string().contains(name) && error.to_string().contains("belongs to node"),
            "{error}"
        );
    }

    // The first one as it was before the second was begun: what came after that copy would be missing.
    let dir = tempdir().unwrap();
    let put = |store: &Store, index| {
        let mut items = [(index, 0, record(index, 10).bytes)].into_iter();
        store.contents.put_all(&mut items).unwrap();
    };
    let store = Store::open(dir.path(), Options::default()).unwrap();
    put(&store, 1);
    store.close().unwrap();
    let (unsealed, sealed) = (tempdir().unwrap(), tempdir().unwrap());
    let path = dir.path().join(volumes).join(first);
    copy_dir(&path, unsealed.path());
    let store = Store::open(dir.path(), Options::default()).unwrap();
    put(&store, 2);
    store.contents.begin_volume().unwrap();
    put(&store, 3);
    store.close().unwrap();
    copy_dir(&path, sealed.path());
    fs::remove_dir_all(&path).unwrap();
    copy_dir(unsealed.path(), &path);
    // What is not listed stays while the directory is refused.
    let unlisted = dir.path().join(volumes).join("0000000000000009");
    fs::create_dir(&unlisted).unwrap();
    fs::write(unlisted.join("end"), "half").unwrap();
    for _ in 0..2 {
        let error = Store::open(dir.path(), Options::default()).err().unwrap();
        assert!(
            error.to_string().contains(first) && error.to_string().contains("not the newest volume"),
            "{error}"
        );
        assert!(unlisted.exists());
    }
    fs::remove_dir_all(&path).unwrap();
    copy_dir(sealed.path(), &path);
    let store = Store::open(dir.path(), Options::default()).unwrap();
    assert!(!unlisted.exists());
    assert_eq!(store.contents.range((0, 0)).count(), 3);
}

/// One of `of` ways to damage a file: a flipped bit somewhere, or now and then a missing end.
fn damage(original: &[u8], attempt: usize, of: usize) -> Vec<u8> {
    let mut bytes = original.to_vec();
    if attempt % 4 == 3 {
        bytes.truncate(bytes.len() * (attempt + 1) / (of + 4));
    } else {
        let at = (bytes.len() / of * attempt + attempt * 37) % bytes.len();
        bytes[at] ^= 1 << (attempt % 8);
    }
    bytes
}

/// Flips bits in the log database and truncates it. Either no data was affected and all of it is there, or opening is
/// refused: nothing is lost silently. `QUORATE_DAMAGE_TRIES` makes the run longer.
fn damage_inside_the_log_is_never_silent(engine: LogEngine) {
    let dir = filled(engine);
    let db = Path::new(log_file(engine));
    let original = fs::read(dir.path().join(db)).unwrap();
    let mut refused = 0;
    let tries = std::env::var("QUORATE_DAMAGE_TRIES").map_or(40, |tries| tries.parse().expect("a number"));
    for attempt in 0..tries {
        let copy = tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        fs::write(copy.path().join(db), damage(&original, attempt, tries)).unwrap();
        match Store::open(copy.path(), Options::default()) {
            Ok(store) => {
                let records = store.log.read(0, u64::MAX, usize::MAX).unwrap();
                let expected: Vec<_> = (11..=2000).map(|index| record(index, 1000)).collect();
                assert!(
                    records == expected,
                    "attempt {attempt}: entries were lost without a word"
                );
                assert_eq!(store.log.vote().unwrap(), "vote");
                assert_eq!(store.log.purged().unwrap().0, 10);
                assert_eq!(store.snapshots.current().unwrap().bytes, 50_000);
            }
            Err(error) => {
                assert!(
                    matches!(&error, OpenError::Damaged { .. }),
                    "attempt {attempt}: {error}"
                );
                assert!(
                    error.to_string().contains("data/log"),
                    "attempt {attempt}: {error}"
                );
                let again = Store::open(copy.path(), Options::default());
                assert!(
                    again.is_err(),
                    "attempt {attempt}: refused once, then accepted; first {error}"
                );
                refused += 1;
            }
        }
    }
    assert!(
        refused > tries / 4,
        "only {refused} of {tries} were refused: the test tested nothing"
    );
}

#[test]
fn damage_to_confirmed_bodies_is_never_taken_for_a_crash() {
    let dir = tempdir().unwrap();
    let options = Options {
        split: Some(|record| Ok(vec![record.bytes.slice(10..)])),
        ..Options::default()
    };
    let store = Store::open(dir.path(), options).unwrap();
    store.raise_format().unwrap();
    let acks = Acks::default();
    for first in [1, 51, 101] {
        append(&store, first..=first + 49, 1000, &acks);
        acks.expect(1);
    }
    // The last group has bodies, as after a kill.
    drop(store);
    let bodies = Path::new("data/bodies/0000000000000001");
    let original = fs::read(dir.path().join(bodies)).unwrap();
    let used = original.iter().rposition(|byte| *byte != 0).unwrap();
    for attempt in 0..12 {
        let copy = tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        fs::write(copy.path().join(bodies), damage(&original[..=used], attempt, 12)).unwrap();
        for _ in 0..2 {
            let error = Store::open(copy.path(), Options::default())
                .err()
                .expect("it is refused");
            assert!(
                matches!(&error, OpenError::Damaged { .. }) && error.to_string().contains("data/bodies"),
                "attempt {attempt}: {error}"
            );
        }
    }
}

/// sled skips a segment whose header is damaged, and applies the segments after it.
#[test]
fn a_damaged_segment_header_in_sled_is_refused_before_anything_changes() {
    let dir = filled(LogEngine::Sled);
    let path = dir.path().join(log_file(LogEngine::Sled));
    let original = fs::read(&path).unwrap();
    for at in (0..original.len()).step_by(2 << 20) {
        let mut damaged = original.clone();
        damaged[at + 5] ^= 1;
        fs::write(&path, damaged).unwrap();
        refused_untouched(dir.path(), "data/log/db");
    }
}

/// The same for the contents, which are not all read at open: a damaged one is an error when it is read.
#[test]
fn damage_inside_the_contents_is_never_silent() {
    for volume in ["data/contents/0000000000000001", "data/contents/0000000000000002"] {
        damage_inside(Path::new(volume));
    }
}

fn damage_inside(volume: &Path) {
    let dir = filled(LogEngine::default());
    let db = volume.join("0000000000000001");
    let original = fs::read(dir.path().join(&db)).unwrap();
    let mut noticed = 0;
    const TRIES: usize = 24;
    for attempt in 0..TRIES {
        let copy = tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        // All that was ever written lies at the front; behind it the segment is empty.
        let used = original.iter().rposition(|byte| *byte != 0).unwrap();
        let damaged = [&damage(&original[..used], attempt, TRIES)[..], &original[used..]].concat();
        fs::write(copy.path().join(&db), damaged).unwrap();
        let Ok(store) = Store::open(copy.path(), Options::default()) else {
            noticed += 1;
            continue;
        };
        for index in 0..100 {
            match store.contents.get(index, 0, 500) {
                Ok(content) => assert_eq!(
                    content,
                    Some(record(index, 500).bytes),
                    "attempt {attempt}: {index}"
                ),
                Err(_) => noticed += 1,
            }
        }
    }
    assert!(
        noticed > TRIES / 4,
        "noticed {noticed} times in {TRIES}: the test tested nothing"
    );
}
