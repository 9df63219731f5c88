//! `RECEIVED`: how far the transfer of a snapshot's contents has come, so that the next transfer continues there.
//!
//! ```text
//! 16 bytes cluster id, u64 LE base, u64 LE index, u64 LE index and u32 LE number of `next`; wrapped as in `meta`
//! ```
//!
//! It is only a hint: without it, or with a damaged one, the contents are sent again.

use bytes::{Buf as _, BufMut as _};

use super::{Contents, Id};
use crate::error::StorageError;
use crate::meta;

const NAME: &str = "RECEIVED";

/// The part of a snapshot's contents that is durable here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferProgress {
    /// Of the log that the snapshot belongs to.
    pub cluster: [u8; 16],
    /// The index of this store's own snapshot during the transfer. A later one may have dropped the contents.
    pub base: u64,
    /// Of the snapshot that was sent.
    pub index: u64,
    /// Its contents below this id are here.
    pub next: Id,
}

impl Contents {
    /// Makes everything written so far durable, and then records the progress.
    pub fn note_progress(&self, progress: TransferProgress) -> Result<(), StorageError> {
        self.flush()?;
        let mut payload = progress.cluster.to_vec();
        for number in [progress.base, progress.index, progress.next.0] {
            payload.put_u64_le(number);
        }
        payload.put_u32_le(progress.next.1);
        let (backend, path) = (&self.inner.volume_cache.backend, self.inner.dir.join(NAME));
        self.write(|| backend.replace(&path, &meta::encode(NAME, &payload)))
    }

    /// The last recorded progress, if it can be read.
    #[must_use]
    pub fn progress(&self) -> Option<TransferProgress> {
        let value = self.inner.volume_cache.backend.read(&self.inner.dir.join(NAME));
        let mut payload = meta::decode(NAME, &value.ok()??).ok()?;
        Some(TransferProgress {
            cluster: payload.try_get_u128().ok()?.to_be_bytes(),
            base: payload.try_get_u64_le().ok()?,
            index: payload.try_get_u64_le().ok()?,
            next: (payload.try_get_u64_le().ok()?, payload.try_get_u32_le().ok()?),
        })
    }

    /// The first of these ascending ids that is outside the range of every volume. It reads nothing from the disk.
    #[must_use]
    pub fn first_outside_volumes(&self, mut ids: &[Id]) -> Option<Id> {
        let mut ranges = Vec::from_iter(self.volumes().iter().filter_map(|volume| volume.summary().ids));
        ranges.sort_unstable();
        for (lowest, highest) in ranges {
            if *ids.first()? < lowest {
                break;
            }
            ids = &ids[ids.partition_point(|id| *id <= highest)..];
        }
        ids.first().copied()
    }
}
