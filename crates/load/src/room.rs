//! Checks that a disk has enough free space for `bench --fill`, so that the nodes do not run out of it.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nix::sys::statvfs::statvfs;

use crate::Size;

/// Bytes on the disk of a node for each byte of a message, at worst: the log has it, the contents may have it again
/// before its log entry is purged, and two snapshots and the journal tell of it.
const FACTOR: u64 = 3;
/// What a message has besides its body, in bytes.
const ENVELOPE_BYTES: u64 = 64;

/// Bytes that a fill may need on nodes that share one disk, about.
#[must_use]
pub fn needed(nodes: u64, messages: u64, body_bytes: u64) -> u64 {
    nodes
        .saturating_mul(messages)
        .saturating_mul(body_bytes.saturating_add(ENVELOPE_BYTES))
        .saturating_mul(FACTOR)
}

/// Bytes that are left on the disk of a directory for who is not root.
///
/// # Errors
///
/// If the disk cannot be asked.
pub fn free(dir: &Path) -> Result<u64> {
    let disk = statvfs(dir).with_context(|| format!("read the free disk space of {}", dir.display()))?;
    #[allow(clippy::useless_conversion, reason = "these have 32 bits on some systems")]
    let (blocks, block_bytes) = (
        u64::from(disk.blocks_available()),
        u64::from(disk.fragment_size()),
    );
    Ok(blocks.saturating_mul(block_bytes))
}

/// Compares the bytes [`needed`] by so many nodes with those [`free`] in their directory.
///
/// # Errors
///
/// If they are more; it says what to do.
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
    fn a_fill_that_has_no_room_is_refused_with_what_to_do() {
        let dir = Path::new(".");
        let free = free(dir).unwrap();
        check(dir, 3, 1, free).unwrap();
        let told = check(dir, 3, 900_000_001 << 30, free).unwrap_err().to_string();
        for part in ["900000001GiB in .", "are free", "TMPDIR"] {
            assert!(told.contains(part), "{part} in {told}");
        }
    }
}
