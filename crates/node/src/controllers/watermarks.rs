//! Raises an alarm while this node is short of disk space or memory.
//!
//! Each Raft group decides by itself. Its members hold the same messages, so all would run out together. While its leader has an alarm, or no majority is
//! without one, publishes are refused; everything that removes messages goes on, and the alarm ends by itself.
//! Before a watermark is reached, the node releases its log, shrinks its caches, trims the histories of queues, and
//! [limits](crate::net::growth) what else clients may add.
//!
//! A measurement that hangs or fails neither raises nor ends an alarm, and does not stop the other measurement.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use quorate_core::StateMachine;
use quorate_core::stream::Chunk;
use quorate_raft::{Alarm, Condition, DiskSpace};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::common::config::Config;
use crate::groups::{Member, RaftGroups};
use crate::net::Usage;
use crate::net::growth::Kind;
use crate::shard::Shard;
use crate::shard::alarm::{MEASURE_EVERY, SHORT_ALARM};

/// A measurement is stuck once this many rounds have waited for it, which take 10 s. Rounds do not pass while the process is suspended.
const STUCK_AFTER_ROUNDS: u32 = 50;

/// The default for free disk space is a quarter of the file system, and at most this.
const DISK_FREE_DEFAULT: u64 = 1 << 30;

/// The default for memory. The rest is for snapshots, which keep old pages of the state, and for the page cache.
const MEMORY_DEFAULT_PERCENT: u64 = 60;

/// An alarm ends this far on the safe side of its watermark, so that it does not flap.
const HYSTERESIS_PERCENT: u64 = 5;

/// Memory is short from this share of its watermark on.
const MEMORY_PRESSURE_PERCENT: u64 = 80;

/// A trim that frees this many bytes is worth the snapshot that gives them back.
pub(crate) const SNAPSHOT_FREED_BYTES: u64 = 8 << 20;

/// The memory of a group that has no messages and a bucket that refills.
const EMPTY_GROUP_BYTES: u64 = 600;

const DIVERGED: &str = "has diverged";

const REMEDY: &str = "consume or purge messages, or add disk space or memory";

/// The last measurement of memory and disk space. A value that cannot be measured is 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct Levels {
    /// Resident memory.
    pub resident_bytes: u64,
    /// Its watermark.
    pub memory_max_bytes: Option<u64>,
    /// Whether this node has a memory alarm.
    pub has_memory_alarm: bool,
    /// Free disk space, less what the next snapshot needs.
    pub disk_free_bytes: u64,
    /// Its watermark.
    pub disk_free_min_bytes: u64,
    /// Whether this node has a disk alarm.
    pub has_disk_alarm: bool,
    /// Whether the free disk space could be measured.
    pub is_disk_known: bool,
    /// Whether that measurement does not end.
    pub is_disk_stuck: bool,
}

pub(crate) struct Watermarks {
    node_name: String,
    data_dir: Arc<Path>,
    disk_free_min: Option<u64>,
    memory_max: Option<u64>,
    is_disk_low: bool,
    /// Set while resident memory is past its watermark.
    memory_full: Option<MemoryFull>,
    /// The memory alarm began while the copy of a move was growing.
    is_full_by_move: bool,
}

/// State of a memory alarm. Caches and the allocator keep and reuse the memory of removed messages, so an
/// alarm also ends when half of the messages are gone. It returns when the count is back at its peak or
/// resident memory grows further.
#[derive(Clone, Copy)]
struct MemoryFull {
    /// The peak number of messages in all queues during the alarm.
    messages: u64,
    /// Resident bytes when the alarm ended; None while it lasts.
    ended_at: Option<u64>,
}

/// A value that is measured again and again, on at most one blocking thread.
struct Measurement<T> {
    running: Option<JoinHandle<Option<T>>>,
    /// The rounds that have waited for `running` in vain.
    rounds: u32,
    /// The last value that was measured.
    last: Option<T>,
    has_failed: bool,
}

impl Watermarks {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            node_name: config.name.clone(),
            data_dir: config.data_dir.as_path().into(),
            disk_free_min: config.disk_free_min,
            memory_max: config
                .memory_max
                .or_else(|| Some(memory_limit()? / 100 * MEMORY_DEFAULT_PERCENT)),
            is_disk_low: false,
            memory_full: None,
            is_full_by_move: false,
        }
    }

    /// The memory watermark in bytes; the largest number if there is none.
    pub(crate) fn memory_max(&self) -> usize {
        let max = self.memory_max.filter(|max| *max > 0);
        max.and_then(|max| usize::try_from(max).ok())
            .unwrap_or(usize::MAX)
    }

    pub(crate) async fn watch(mut self, groups: RaftGroups, published: Arc<Mutex<Levels>>) {
        let (consensus, mut raised) = (&groups.root().consensus, false);
        let (mut space, mut usage) = (Measurement::new(), Measurement::new());
        loop {
            let node = consensus.clone();
            tokio::join!(
                space.update(move || node.disk_space()),
                usage.update(|| Usage::read().ok().map(|usage| usage.resident_bytes)),
            );
            let (disk, resident) = (space.last, usage.last);
            let members = Vec::from_iter(groups.replicas().into_iter().chain([groups.root_member()]));
            let memory_max = self.memory_max() as u64;
            let messages = || {
                let queued =
                    consensus.with_state(StateMachine::totals).queued() + groups.messages_in_replicas();
                let chunks = significant(
                    &members,
                    StateMachine::stream_chunks,
                    size_of::<Chunk>() as u64,
                    memory_max,
                );
                queued
                    + chunks
                    + significant(
                        &members,
                        StateMachine::empty_groups,
                        EMPTY_GROUP_BYTES,
                        memory_max,
                    )
            };
            let is_disk_short = disk.is_some_and(|disk| disk.free_bytes / 2 < self.disk_free_min(disk));
            let is_memory_short = resident > Some(self.memory_max() as u64 / 100 * MEMORY_PRESSURE_PERCENT);
            limit_growth(&groups, is_memory_short, self.memory_max());
            let memory = resident.and_then(|resident| {
                let had_alarm = self.has_memory_alarm();
                let is_moving = resident > self.memory_max() as u64 / 2 && groups.current_move().is_some();
                self.end_alarm_of_move(resident, is_moving);
                let alarm = self.memory_alarm(resident, messages);
                self.is_full_by_move = alarm.is_some() && is_moving && (self.is_full_by_move || !had_alarm);
                alarm
            });
            self.divide_history_excess(&groups, &members, disk.filter(|_| is_disk_short));
            let disk_alarm = disk.and_then(|disk| self.disk_alarm(disk));
            let levels = Levels {
                resident_bytes: usage.current().unwrap_or(0),
                memory_max_bytes: self.memory_max.filter(|max| *max > 0),
                has_memory_alarm: memory.is_some(),
                disk_free_bytes: space.current().map_or(0, |disk| disk.free_bytes),
                disk_free_min_bytes: disk.map_or(0, |disk| self.disk_free_min(disk)),
                has_disk_alarm: disk_alarm.is_some(),
                is_disk_known: space.current().is_some(),
                is_disk_stuck: space.is_stuck(),
            };
            *published.lock() = levels;
            groups.set_past_watermark(levels.has_disk_alarm || levels.has_memory_alarm);
            let since = *groups.root().alarm_since.lock();
            let is_lasting = memory.is_some() && since.is_some_and(|at| at.elapsed() >= SHORT_ALARM);
            groups
                .sockets()
                .has_memory_alarm
                .store(is_lasting, Ordering::Relaxed);
            // Unread output takes only space that is well above the watermark.
            let spare = |disk: DiskSpace| {
                disk.free_bytes
                    .saturating_sub(self.disk_free_min(disk).saturating_mul(2))
            };
            *groups.sockets().spill_space.lock() =
                space.current().map(|disk| (self.data_dir.clone(), spare(disk)));
            let alarm = disk_alarm.or(memory);
            match (&alarm, raised) {
                (Some(alarm), false) => tracing::warn!("publishes are refused: {}", alarm.reason),
                (None, true) => tracing::info!("the disk or memory alarm has cleared"),
                _ => {}
            }
            raised = alarm.is_some();

            let unfit = (groups
                .root()
                .check_not_diverged()
                .is_err()
                .then(|| DIVERGED.to_owned()))
            .or_else(|| levels.is_disk_stuck.then(|| "has a stuck disk".to_owned()))
            .or_else(|| groups.stall());
            for member in members {
                let Shard {
                    consensus,
                    alarm_since,
                    ..
                } = &**member.shard();
                consensus.set_pressure(is_disk_short, is_memory_short);
                let shard = member.shard();
                for (known, is_short) in [
                    (&shard.is_disk_short, is_disk_short),
                    (&shard.is_memory_short, is_memory_short),
                ] {
                    known.send_if_modified(|known| std::mem::replace(known, is_short) != is_short);
                }
                consensus.set_alarm(alarm.clone());
                let has_diverged = consensus.divergence().borrow().is_some();
                consensus.set_condition(Condition {
                    unfit: unfit
                        .clone()
                        .or_else(|| has_diverged.then(|| DIVERGED.to_owned())),
                    spare_memory_bytes: (levels.memory_max_bytes.zip(usage.current()))
                        .map(|(max, resident)| max.saturating_sub(resident)),
                    spare_disk_bytes: (levels.is_disk_known)
                        .then(|| levels.disk_free_bytes.saturating_sub(levels.disk_free_min_bytes)),
                });
                let since = alarm_since.lock().unwrap_or_else(Instant::now);
                *alarm_since.lock() = consensus.alarm().map(|_| since);
            }
            tokio::time::sleep(MEASURE_EVERY).await;
        }
    }

    /// Tells each member how much of its histories to remove, in proportion to their size. `short` is set while the disk is close to its
    /// watermark. The alarm of a standby refuses no publish.
    fn divide_history_excess(&self, groups: &RaftGroups, members: &[Member], short: Option<DiskSpace>) {
        let short = short.filter(|_| !groups.is_standby());
        let size = |state: &StateMachine| state.history_sizes().map(|(_, bytes)| bytes).sum::<u64>();
        let sizes = Vec::from_iter(
            members
                .iter()
                .map(|member| short.map_or(0, |_| member.consensus().with_state(size))),
        );
        let total = sizes.iter().sum();
        let excess = short.map_or(0, |disk| {
            history_excess(total, disk.free_bytes, self.disk_free_min(disk))
        });
        for (member, size) in members.iter().zip(sizes) {
            let share = u128::from(excess) * u128::from(size) / u128::from(total.max(1));
            (member.shard().history_excess_bytes).store(share as u64, Ordering::Relaxed);
        }
    }

    fn disk_free_min(&self, disk: DiskSpace) -> u64 {
        self.disk_free_min
            .unwrap_or(DISK_FREE_DEFAULT.min(disk.total_bytes / 4))
    }

    fn disk_alarm(&mut self, disk: DiskSpace) -> Option<Alarm> {
        let min = self.disk_free_min(disk);
        let margin = if self.is_disk_low { hysteresis(min) } else { 0 };
        self.is_disk_low = disk.free_bytes < min.saturating_add(margin);
        let (node, free, min) = (&self.node_name, disk.free_bytes >> 20, min >> 20);
        self.is_disk_low.then(|| Alarm {
            reason: format!(
                "node {node} has {free} MiB of disk space to spare, and disk-free-min is {min} MiB; {REMEDY}"
            ),
            disk: true,
        })
    }

    fn has_memory_alarm(&self) -> bool {
        self.memory_full.is_some_and(|full| full.ended_at.is_none())
    }

    /// The end of a move frees its source or its copy. So the alarm that it has raised ends, until resident memory grows further.
    fn end_alarm_of_move(&mut self, resident: u64, is_moving: bool) {
        if self.is_full_by_move && !is_moving {
            self.memory_full = Some(MemoryFull {
                messages: u64::MAX,
                ended_at: Some(resident),
            });
        }
    }

    fn memory_alarm(&mut self, resident: u64, messages: impl FnOnce() -> u64) -> Option<Alarm> {
        let max = self.memory_max.filter(|max| *max > 0)?;
        let is_raised = self.has_memory_alarm();
        if resident <= max - if is_raised { hysteresis(max) } else { 0 } {
            self.memory_full = None;
            return None;
        }
        let messages = messages();
        let full = match self.memory_full {
            // No consumer could end the alarm.
            _ if messages == 0 => MemoryFull {
                messages: self.memory_full.map_or(0, |full| full.messages),
                ended_at: Some(resident),
            },
            Some(full) if is_raised => MemoryFull {
                messages: messages.max(full.messages),
                ended_at: (2 * messages < full.messages).then_some(resident),
            },
            Some(full)
                if messages < full.messages && full.ended_at >= Some(resident - hysteresis(resident)) =>
            {
                full
            }
            _ => MemoryFull {
                messages,
                ended_at: None,
            },
        };
        self.memory_full = Some(full);
        let (node, resident, max) = (&self.node_name, resident >> 20, max >> 20);
        full.ended_at.is_none().then(|| Alarm {
            reason: format!(
                "node {node} uses {resident} MiB of memory, and memory-max is {max} MiB; {REMEDY}"
            ),
            disk: false,
        })
    }
}

impl<T: Copy + Send + 'static> Measurement<T> {
    fn new() -> Self {
        Self {
            running: None,
            rounds: 0,
            last: None,
            has_failed: false,
        }
    }

    /// Starts `measure` unless an earlier one still runs, and waits for at most [`MEASURE_EVERY`].
    async fn update(&mut self, measure: impl FnOnce() -> Option<T> + Send + 'static) {
        let running = self
            .running
            .get_or_insert_with(|| tokio::task::spawn_blocking(measure));
        let Ok(ended) = tokio::time::timeout(MEASURE_EVERY, running).await else {
            self.rounds = self.rounds.saturating_add(1);
            return;
        };
        let measured = ended.ok().flatten();
        *self = Self {
            last: measured.or(self.last),
            has_failed: measured.is_none(),
            ..Self::new()
        };
    }

    fn is_stuck(&self) -> bool {
        self.rounds >= STUCK_AFTER_ROUNDS
    }

    fn current(&self) -> Option<T> {
        self.last.filter(|_| !self.has_failed && !self.is_stuck())
    }
}

fn limit_growth(groups: &RaftGroups, is_memory_short: bool, memory_max: usize) {
    let kinds = [
        Kind::Queues,
        Kind::Exchanges,
        Kind::Bindings,
        Kind::Schedules,
        Kind::Policies,
    ];
    for (kind, count) in kinds
        .into_iter()
        .zip(groups.look_at_root(StateMachine::definition_counts))
    {
        groups.growth().set_count(kind, count);
    }
    groups.growth().follow_memory(is_memory_short, memory_max);
}

/// The chunks of streams and the empty groups of rate limits count as messages once they take a tenth of the watermark. Fewer are not
/// why memory is short, and no consumer removes them, so they would keep an alarm from ending.
fn significant(members: &[Member], count: fn(&StateMachine) -> u64, bytes_each: u64, memory_max: u64) -> u64 {
    let count: u64 = members
        .iter()
        .map(|member| member.consensus().with_state(count))
        .sum();
    if count * bytes_each >= memory_max / 10 {
        count
    } else {
        0
    }
}

fn hysteresis(bytes: u64) -> u64 {
    bytes / 100 * HYSTERESIS_PERCENT
}

/// The machine's memory, or the limit of this process's cgroup or of one above it if that is less. Linux only.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let machine = total.split_whitespace().next()?.parse::<u64>().ok()? << 10;

    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = cgroups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        let limit = |group: &Path| {
            fs::read_to_string(Path::new(root).join(group).join(file))
                .ok()?
                .trim()
                .parse()
                .ok()
        };
        Path::new(path).ancestors().filter_map(limit).min()
    });
    limits.chain([machine]).min()
}

/// How many bytes a node's histories must give up, of the `total` that they have. It aims at twice the watermark of free space, or else
/// just above the watermark. It is 0 if the histories cannot give that, or are too small to free a file.
fn history_excess(total: u64, free_bytes: u64, watermark: u64) -> u64 {
    let aims = [
        watermark.saturating_mul(2),
        watermark.saturating_add(watermark / 4),
    ];
    let lacking = aims.into_iter().filter(|aim| *aim > free_bytes);
    let mut needs = lacking.map(|aim| (aim - free_bytes).max(SNAPSHOT_FREED_BYTES));
    needs.find(|need| *need <= total).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn histories_are_cut_only_if_that_gives_the_space_that_is_lacking() {
        let excess = |total: u64, free: u64| history_excess(total << 20, free << 20, 1_000 << 20) >> 20;
        assert_eq!(excess(5_000, 2_000), 0);
        assert_eq!(excess(5_000, 1_900), 100);
        assert_eq!(excess(5_000, 1_999), 8, "a smaller cut frees no file");
        assert_eq!(excess(300, 1_400), 0, "the alarm is not close");
        assert_eq!(excess(300, 1_100), 150);
        assert_eq!(excess(300, 500), 0, "the alarm would stay");
    }

    #[tokio::test]
    async fn a_measurement_that_hangs_or_fails_is_unknown_and_is_not_started_twice() {
        let mut measurement = Measurement::new();
        let finish = async |measurement: &mut Measurement<u64>, value| {
            measurement.update(move || value).await;
            while measurement.running.is_some() {
                measurement.update(|| Some(0)).await;
            }
            (measurement.current(), measurement.last)
        };
        assert_eq!(finish(&mut measurement, Some(1)).await, (Some(1), Some(1)));
        assert_eq!(finish(&mut measurement, None).await, (None, Some(1)));
        assert_eq!(finish(&mut measurement, Some(2)).await, (Some(2), Some(2)));

        let (release, released) = std::sync::mpsc::channel();
        measurement.update(move || released.recv().ok()).await;
        assert_eq!(measurement.current(), Some(2));
        measurement.rounds = STUCK_AFTER_ROUNDS - 1;
        measurement.update(|| Some(0)).await;
        assert!(measurement.is_stuck());
        assert_eq!((measurement.current(), measurement.last), (None, Some(2)));
        release.send(3).unwrap();
        assert_eq!(finish(&mut measurement, Some(0)).await, (Some(3), Some(3)));
    }

    #[test]
    fn the_default_for_the_disk_fits_small_and_large_file_systems() {
        let is_low = |free: u64, total: u64| {
            let (free_bytes, total_bytes) = (free * MIB, total * MIB);
            let disk = DiskSpace {
                free_bytes,
                total_bytes,
            };
            Watermarks::new(&Config::default()).disk_alarm(disk).is_some()
        };
        assert_eq!([is_low(99, 400), is_low(100, 400)], [true, false]);
        assert_eq!([is_low(1_023, 100_000), is_low(1_024, 100_000)], [true, false]);
    }

    #[test]
    fn a_memory_alarm_ends_below_its_watermark_or_when_half_of_the_messages_are_gone() {
        let mut watermarks = Watermarks::new(&Config {
            memory_max: Some(1_000),
            ..Config::default()
        });
        for (resident, messages, is_raised) in [
            (1_000, 80, false),
            (1_001, 80, true),
            (951, 80, true),
            (950, 80, false),
            (1_010, 100, true),
            (1_010, 50, true),
            (1_010, 49, false),
            (1_020, 99, false),
            (1_020, 100, true),
            (1_020, 0, false),
            (1_100, 10, true),
            (1_200, 0, false),
            (900, 0, false),
            (1_001, 0, false),
        ] {
            let alarm = watermarks.memory_alarm(resident, || messages);
            assert_eq!(
                alarm.is_some(),
                is_raised,
                "{resident} bytes, {messages} messages"
            );
        }
    }
}
