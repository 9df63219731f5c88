//! Checks that a disk has enough free space for `bench --fill`, so that the nodes do not run out of it.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nix::sys::statvfs::statvfs;

use quorate_values::Size;

/// Worst-case disk bytes on a node per message byte: one copy in the log, one in the contents until the log entry is
/// purged, and metadata in two snapshots and the journal.
const FACTOR: u64 = 3;
/// Overhead per message, in bytes.
const ENVELOPE_BYTES: u64 = 64;

/// Estimated bytes that a fill needs on nodes that share one disk.
#[must_use]
pub fn needed(nodes: u64, messages: u64, body_bytes: u64) -> u64 {
    nodes
        .saturating_mul(messages)
        .saturating_mul(body_bytes.saturating_add(ENVELOPE_BYTES))
        .saturating_mul(FACTOR)
}

/// Bytes available to unprivileged users on the file system of `dir`.
///
/// # Errors
///
/// If the file system cannot be queried.
pub fn free(dir: &Path) -> Result<u64> {
    let disk = statvfs(dir).with_context(|| format!("read the free disk space of {}", dir.display()))?;
    #[allow(clippy::useless_conversion, reason = "these have 32 bits on some systems")]
    let (blocks, block_bytes) = (
        u64::from(disk.blocks_available()),
        u64::from(disk.fragment_size()),
    );
    Ok(blocks.saturating_mul(block_bytes))
}

/// Checks the bytes [`needed`] by the nodes against those [`free`] in their directory.
///
/// # Errors
///
/// If there is too little space. The error says what to do.
pub fn check(dir: &Path, nodes: u64, needed: u64, free: u64) -> Result<()> {
    let about = |bytes: u64| match bytes >> 20 {
        mib if mib < 10 << 10 => Size(mib << 20),
        mib => Size(mib >> 10 << 30),
    };
    ensure!(
        needed <= free,
        "the fill may need {} in {} ({nodes} nodes × messages × message size × {FACTOR}), and {} are free: fill less, \
         or point TMPDIR at another disk",
        about(needed),
        dir.display(),
        about(free),
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fill_that_lacks_disk_space_is_refused_with_what_to_do() {
        let dir = Path::new(".");
        let free = free(dir).unwrap();
        check(dir, 3, 1, free).unwrap();
        let told = check(dir, 3, 900_000_001 << 30, free).unwrap_err().to_string();
        for part in ["900000001GiB in .", "are free", "TMPDIR"] {
            assert!(told.contains(part), "{part} in {told}");
        }
    }
}
