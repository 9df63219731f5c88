//! Rebuilds the in-memory index from the segment files at open. Changes no data.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::frame::{self, HEAD, Record};
use super::{Place, RecoveryMode, SPARE, Segment, State, open_file, open_sealed, path_of};
use crate::error::{OpenError, StorageError};
use crate::files;

/// Reads all segments of a directory.
pub(super) fn read(dir: &Path, spaces: usize, recovery_mode: RecoveryMode) -> Result<State, OpenError> {
    if recovery_mode == RecoveryMode::Disk {
        // An earlier process may have ended between beginning a segment and making its name durable.
        files::sync(dir)?;
    }
    let mut numbers = Vec::new();
    let mut state = State::new(spaces);
    for name in files::names(dir)? {
        if name.starts_with(SPARE) {
            state.spares.push(dir.join(name));
        } else if name.len() == 16
            && let Ok(number) = u64::from_str_radix(&name, 16)
        {
            numbers.push(number);
        }
    }
    let Some((first, last)) = numbers.first().zip(numbers.last()) else {
        return Err(OpenError::damaged(dir, "it contains no segment files"));
    };
    for number in *first..=*last {
        if numbers.binary_search(&number).is_err() {
            return Err(OpenError::damaged(path_of(dir, number), "it is missing"));
        }
        state.read_segment(dir, number, number == *last, recovery_mode)?;
    }
    Ok(state)
}

impl State {
    fn read_segment(
        &mut self,
        dir: &Path,
        number: u64,
        is_last: bool,
        recovery_mode: RecoveryMode,
    ) -> Result<(), OpenError> {
        let path = path_of(dir, number);
        let damaged = |what: &str| OpenError::damaged(&path, what);
        if recovery_mode == RecoveryMode::Disk {
            // After a crash of the process alone, part of it may be in the page cache only.
            files::sync(&path)?;
            files::drop_cache(&path)?;
        }
        let (file, file_bytes) = match recovery_mode {
            RecoveryMode::Disk => open_file(&path, false)?,
            RecoveryMode::Cache => open_sealed(&path)?,
        };
        let bytes = read_all(&file, file_bytes, &path)?;
        self.segments.push_back(Segment {
            number,
            file: Arc::new(file),
            live: 0,
            ended: None,
        });

        let mut end = 0;
        while let Some(found) = frame::at(number, &bytes, end) {
            self.replay(number, end + HEAD, found.records)
                .ok_or_else(|| damaged("a frame contains an invalid record"))?;
            end += HEAD + found.records.len();
        }
        let ended = self.last().ended.is_some();
        if !ended && !is_last {
            return Err(damaged(&format!(
                "the data after byte {end} is unreadable, and this is not the last segment"
            )));
        }
        if !ended && confirms_more(number, &bytes, end) {
            return Err(damaged(&format!(
                "the data after byte {end} is unreadable, but was confirmed"
            )));
        }
        (self.end, self.durable, self.file_bytes) = (end as u64, end as u64, file_bytes);
        self.torn = !ended && bytes[end..].iter().any(|byte| *byte != 0);
        Ok(())
    }

    /// Applies the records of a frame, which begin at offset `start`, to the index. `None` if one is malformed.
    fn replay(&mut self, segment: u64, start: usize, records: &[u8]) -> Option<()> {
        for record in frame::records(records) {
            match record? {
                Record::Put { space, key, at, len } => {
                    let at = (start + at) as u64;
                    self.spaces.get(space.0)?;
                    self.index(
                        space,
                        Bytes::copy_from_slice(key),
                        Some(Place { segment, at, len }),
                    );
                }
                Record::Remove { space, key } => {
                    self.spaces.get(space.0)?;
                    self.index(space, Bytes::copy_from_slice(key), None);
                }
                Record::End => self.segments.back_mut()?.ended = Some((start + records.len()) as u64),
            }
        }
        Some(())
    }
}

fn read_all(file: &File, len: u64, path: &Path) -> Result<Vec<u8>, StorageError> {
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    file.read_exact_at(&mut bytes, 0)
        .map_err(StorageError::io(format!("read {}", path.display())))?;
    Ok(bytes)
}

/// Whether a frame after `end` records that data beyond `end` was durable. Frames that a crash partly preserved do not,
/// because they were never flushed.
fn confirms_more(number: u64, bytes: &[u8], end: usize) -> bool {
    let mut from = end;
    while let Some(at) = frame::next_mark(bytes, from) {
        if frame::at(number, bytes, at).is_some_and(|found| found.durable > end as u64) {
            return true;
        }
        from = at + 1;
    }
    false
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use tempfile::TempDir;

    use super::super::{RecoveryMode, Segments};
    use super::*;
    use crate::engine::{Engine as _, Space};

    const A: Space = Space(0);

    /// Writes a log with one value per flush. Returns it with its file and the offset of each value.
    fn log(values: u8) -> (TempDir, PathBuf, Vec<usize>) {
        let dir = tempfile::tempdir().unwrap();
        let log = Segments::create(dir.path(), 1, 1 << 20).unwrap();
        for value in 0..values {
            log.put(A, &[value], &[b'a' + value; 40]).unwrap();
            log.flush().unwrap();
        }
        let path = path_of(dir.path(), 1);
        let bytes = fs::read(&path).unwrap();
        let find = |value: u8| bytes.windows(40).position(|window| window == [b'a' + value; 40]);
        let places = (0..values).map(|value| find(value).unwrap()).collect();
        (dir, path, places)
    }

    fn harm(path: &Path, at: usize) {
        let mut bytes = fs::read(path).unwrap();
        bytes[at] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    fn keys(log: &Segments) -> Vec<u8> {
        log.ascend(A, &[]).map(|pair| pair.unwrap().0[0]).collect()
    }

    #[test]
    fn damage_in_what_was_confirmed_is_no_torn_end() {
        let (dir, path, places) = log(4);
        harm(&path, places[1]);
        let refused = Segments::open(dir.path(), 1, 1 << 20, RecoveryMode::Disk)
            .err()
            .unwrap();
        assert!(refused.to_string().contains("was confirmed"), "{refused}");
        harm(&path, places[1]);
        assert_eq!(
            keys(&Segments::open(dir.path(), 1, 1 << 20, RecoveryMode::Disk).unwrap()),
            [0, 1, 2, 3]
        );
    }

    #[test]
    fn what_a_crash_left_behind_a_torn_end_never_comes_back() {
        let (dir, path, places) = log(2);
        // Two frames that were written and never flushed, as large ones are.
        let log = Segments::open(dir.path(), 1, 1 << 20, RecoveryMode::Disk).unwrap();
        for value in [2, 3] {
            log.put(A, &[value], &[b'a' + value; 40]).unwrap();
            log.state.lock().write_frame().unwrap();
        }
        drop(log);
        let frame = places[1] - places[0];
        harm(&path, places[1] + frame);
        let log = Segments::open(dir.path(), 1, 1 << 20, RecoveryMode::Disk).unwrap();
        assert_eq!(keys(&log), [0, 1]);
        // As long as the torn one was.
        log.put(A, &[4], &[b'x'; 40]).unwrap();
        log.flush().unwrap();
        drop(log);
        assert_eq!(
            keys(&Segments::open(dir.path(), 1, 1 << 20, RecoveryMode::Disk).unwrap()),
            [0, 1, 4]
        );
    }

    #[test]
    fn small_frames_find_room_made_for_them_and_the_zeros_are_no_torn_end() {
        let (dir, path, _) = log(1);
        let len = || fs::metadata(&path).unwrap().len();
        let log = Segments::open(dir.path(), 1, 1 << 20, RecoveryMode::Disk).unwrap();
        let commit = |key: u8, chunks: u8| {
            let before = len();
            (0..chunks).for_each(|chunk| log.put(A, &[key, chunk], &[key; 5_000]).unwrap());
            log.flush().unwrap();
            let flushed = len();
            log.prepare().unwrap();
            (flushed - before, len() - flushed)
        };
        assert!(commit(1, 1).1 > 0);
        for key in 2..100 {
            assert_eq!(commit(key, 1).0, 0, "frame {key} made the file grow");
        }
        assert_eq!(
            commit(100, 50).1,
            0,
            "zeros for large frames would double what is written"
        );
        commit(101, 1);
        drop(log);
        let log = Segments::open(dir.path(), 1, 1 << 20, RecoveryMode::Disk).unwrap();
        assert_eq!(keys(&log).len(), 151);
        assert!(!log.state.lock().torn);
    }

    #[test]
    fn a_segment_is_whole_or_the_last() {
        let dir = tempfile::tempdir().unwrap();
        let log = Segments::create(dir.path(), 1, 1).unwrap();
        for value in 0..4 {
            log.put(A, &[value], b"value").unwrap();
            log.flush().unwrap();
        }
        drop(log);
        assert_eq!(
            keys(&Segments::open(dir.path(), 1, 1, RecoveryMode::Disk).unwrap()),
            [0, 1, 2, 3]
        );
        let second = path_of(dir.path(), 2);
        let whole = fs::read(&second).unwrap();
        let used = whole.iter().rposition(|byte| *byte != 0).unwrap();
        fs::write(&second, &whole[..used - HEAD]).unwrap();
        let refused = Segments::open(dir.path(), 1, 1, RecoveryMode::Disk)
            .err()
            .unwrap();
        assert!(
            refused.to_string().contains("this is not the last segment"),
            "{refused}"
        );
        fs::remove_file(&second).unwrap();
        let refused = Segments::open(dir.path(), 1, 1, RecoveryMode::Disk)
            .err()
            .unwrap();
        assert!(
            refused.to_string().contains("0002 is damaged: it is missing"),
            "{refused}"
        );
    }
}
