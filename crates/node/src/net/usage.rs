//! CPU, memory and disk usage of this process, read from Linux's `/proc` (proc(5)).

use std::time::Duration;
use std::{fs, io};

/// The unit of times in `/proc/self/stat`; fixed in Linux's ABI.
const TICK_MS: u64 = 10;

/// What this process has used since it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Processor time of all threads, in user and system mode.
    pub cpu: Duration,
    /// Written to disks, in whole pages; 0 if the kernel does not count them.
    pub written_bytes: u64,
    /// Resident memory now.
    pub resident_bytes: u64,
    /// Peak resident memory.
    pub resident_peak_bytes: u64,
}

impl Usage {
    /// Asks the kernel.
    ///
    /// # Errors
    ///
    /// If `/proc` is not mounted, or not that of Linux.
    pub fn read() -> io::Result<Self> {
        let file = |name| fs::read_to_string(format!("/proc/self/{name}"));
        Self::parse(&file("stat")?, &file("io").unwrap_or_default(), &file("status")?)
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(stat: &str, io: &str, status: &str) -> Option<Self> {
        // The name of the command may hold spaces: fields are counted after its ')'.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
        let mut ticks = || fields.next()?.parse::<u64>().ok();
        let value = |text: &str, key: &str| {
            let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
            rest.split_whitespace().next()?.parse::<u64>().ok()
        };
        Some(Self {
            cpu: Duration::from_millis((ticks()? + ticks()?) * TICK_MS),
            written_bytes: value(io, "write_bytes:").unwrap_or(0),
            resident_bytes: value(status, "VmRSS:")? << 10,
            resident_peak_bytes: value(status, "VmHWM:")? << 10,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_files_are_understood() {
        let stat = "42 (quorate (x) y) S 1 42 42 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 9 0 100 1000 200";
        let io = "rchar: 1\nwchar: 2\nwrite_bytes: 4096\ncancelled_write_bytes: 0\n";
        let status = "Name:\tquorate\nVmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        let expected = Usage {
            cpu: Duration::from_secs(3),
            written_bytes: 4096,
            resident_bytes: 1 << 20,
            resident_peak_bytes: 2 << 20,
        };
        assert_eq!(Usage::parse(stat, io, status), Some(expected));
        assert_eq!(Usage::parse("42 (quorate) S", io, status), None);
        assert!(Usage::read().unwrap().resident_bytes > 0);
    }
}
