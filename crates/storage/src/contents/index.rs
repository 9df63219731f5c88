//! The file `index` of a sealed volume, with which it opens without reading its segment.
//!
//! ```text
//! for each value:   u8 space, u8 key length, key, u64 LE file offset, u32 LE length      (all wrapped as in `meta`)
//! ```
//!
//! The file is only a hint, so it may be missing or outdated.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::engine::{Engine, Space, ValuePlace};
use crate::meta;

pub(super) const INDEX: &str = "index";

/// What this process knows of the index of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum IndexState {
    /// It may be missing or outdated.
    #[default]
    Unchecked,
    /// This process has written it, or has checked it against the volume.
    Current,
    /// The volume still takes flushes, which its index does not have.
    Ignored,
}

/// `None` if the engine has no files.
pub(super) fn encode(engine: &dyn Engine, spaces: usize) -> Option<Bytes> {
    let mut payload = BytesMut::new();
    for space in 0..spaces {
        let files = engine.files(Space(space), &[]).into_iter();
        for ValuePlace { key, at, len } in files.flat_map(|file| file.values) {
            payload.put_u8(u8::try_from(space).ok()?);
            payload.put_u8(u8::try_from(key.len()).ok()?);
            payload.put_slice(&key);
            payload.put_u64_le(at);
            payload.put_u32_le(len);
        }
    }
    (!payload.is_empty()).then(|| meta::encode(INDEX, &payload))
}

/// `None` if it is damaged.
pub(super) fn decode(bytes: &Bytes, spaces: usize) -> Option<Vec<(Space, ValuePlace)>> {
    let mut payload = meta::decode(INDEX, bytes).ok()?;
    let mut values = Vec::new();
    while payload.has_remaining() {
        let space = Some(usize::from(payload.get_u8())).filter(|space| *space < spaces)?;
        let key_len = usize::from(payload.try_get_u8().ok()?);
        let key = (key_len <= payload.len()).then(|| payload.split_to(key_len))?;
        let (at, len) = (payload.try_get_u64_le().ok()?, payload.try_get_u32_le().ok()?);
        values.push((Space(space), ValuePlace { key, at, len }));
    }
    Some(values)
}
