//! Fits the log, the caches and the journal to a small machine.

use quorate_storage::Store;

use crate::config::Config;
use crate::error::StartError;

/// The lowest memory watermark, in bytes, that a new node accepts.
const MEMORY_BYTES_MIN: u64 = 128 << 20;
/// The smallest file system, in bytes, that a new node accepts.
const DISK_BYTES_MIN: u64 = 200 << 20;

impl Config {
    /// Lowers the sizes that have their default value to what this memory watermark and the data directory's file system
    /// allow. A new node is refused if they are too small. One that has data starts, so that it can be drained.
    pub fn fit_to_machine(&mut self, memory_max: u64) -> Result<(), StartError> {
        let disk = Store::disk_space_at(&self.data_dir).map(|disk| disk.total_bytes);
        // Some file systems report no size.
        let disk = disk.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
        self.fit(memory_max, disk);
        match shortage(memory_max, disk) {
            Some(problem) if Store::is_new(&self.data_dir) => return Err(StartError::Config(problem)),
            Some(problem) => tracing::warn!("{problem}"),
            None => {}
        }
        Ok(())
    }

    /// Lowers the root's sizes to those of one replica, of which a node has up to 16.
    pub(crate) fn fit_to_replica(&mut self) {
        let storage = &mut self.storage;
        for (size, divisor) in [
            (&mut self.snapshot_log_bytes, 4),
            (&mut self.replay_bytes_max, 4),
            (&mut self.log_keep_bytes, 4),
            (&mut storage.tail_bytes, 4),
            (&mut storage.log_segment_bytes, 4),
            (&mut storage.contents_volume_bytes, 4),
            (&mut storage.contents_cache_bytes, 8),
            (&mut storage.journal_bytes, 8),
        ] {
            *size = (*size / divisor).max((*size).min(1 << 20));
        }
    }

    fn fit(&mut self, memory: u64, disk: u64) {
        let usual = Self::default();
        // sled takes several times the size of its log, in memory and on disk.
        let log = (memory / 16).min(disk / 32);
        if log < usual.snapshot_log_bytes && self.snapshot_log_bytes == usual.snapshot_log_bytes {
            self.replay_bytes_max = log;
        }
        let (storage, of_storage) = (&mut self.storage, usual.storage);
        for (size, default, max) in [
            (&mut self.snapshot_log_bytes, usual.snapshot_log_bytes, log),
            (&mut self.log_keep_bytes, usual.log_keep_bytes, log / 2),
            (&mut storage.tail_bytes, of_storage.tail_bytes, memory / 32),
            (
                &mut storage.contents_cache_bytes,
                of_storage.contents_cache_bytes,
                memory / 16,
            ),
            (
                &mut storage.log_segment_bytes,
                of_storage.log_segment_bytes,
                disk / 128,
            ),
            (
                &mut storage.contents_volume_bytes,
                of_storage.contents_volume_bytes,
                disk / 128,
            ),
            (&mut storage.journal_bytes, of_storage.journal_bytes, disk / 16),
        ] {
            if *size == default {
                *size = default.min(max.max(1 << 20));
            }
        }
    }
}

fn shortage(memory: u64, disk: u64) -> Option<String> {
    if memory < MEMORY_BYTES_MIN {
        let (is, min) = (memory >> 20, MEMORY_BYTES_MIN >> 20);
        return Some(format!(
            "memory-max is {is} MiB, and a node needs {min} MiB: give the node 256 MiB of memory, and raise memory-max if you have set it"
        ));
    }
    let (is, min) = (disk >> 20, DISK_BYTES_MIN >> 20);
    (disk < DISK_BYTES_MIN).then(|| {
        format!(
            "the file system of the data directory has {is} MiB, and a node needs {min} MiB: use a larger one"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn defaults_shrink_on_a_small_machine_and_chosen_sizes_stay() {
        let sizes = |mut config: Config, memory: u64, disk: u64| {
            config.fit(memory * MIB, disk * MIB);
            let sizes = [
                config.snapshot_log_bytes,
                config.log_keep_bytes,
                config.storage.journal_bytes,
            ];
            sizes.map(|bytes| bytes / MIB)
        };
        assert_eq!(sizes(Config::default(), 2_048, 4_096), [128, 64, 256]);
        assert_eq!(sizes(Config::default(), 256, 4_096), [16, 8, 256]);
        assert_eq!(sizes(Config::default(), 2_048, 320), [10, 5, 20]);
        let chosen = Config {
            snapshot_log_bytes: 100 * MIB,
            ..Config::default()
        };
        assert_eq!(sizes(chosen, 256, 320), [100, 5, 20]);
    }

    #[test]
    fn a_new_node_with_too_little_memory_is_refused_before_it_writes() {
        let parent = tempfile::tempdir().unwrap();
        let mut config = Config {
            data_dir: parent.path().join("new"),
            ..Config::default()
        };
        let refused = config.fit_to_machine(100 * MIB).unwrap_err().to_string();
        assert!(
            refused.contains("memory-max is 100 MiB, and a node needs 128"),
            "{refused}"
        );
        assert!(!config.data_dir.exists());
        assert!(shortage(u64::MAX, 100 * MIB).is_some_and(|problem| problem.contains("file system")));
    }
}
