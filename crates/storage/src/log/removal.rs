//! Removes entries from either end of the log's database.

use bytes::Bytes;

use super::bodies::Bodies;
use super::entries::last_index;
use crate::chunk::{Chunk, ChunkKey, Packer};
use crate::engine::Engine;
use crate::error::StorageError;
use crate::meta::LOG;

/// Chunks removed in one go by a truncation.
const TRUNCATE_SLICE: usize = 256;

/// Removes every entry from `index` on, from the end backwards, so that a crash on the way leaves no hole.
pub(super) fn remove_from(
    engine: &dyn Engine,
    bodies: Option<&Bodies>,
    index: u64,
) -> Result<(), StorageError> {
    let mut cut = None;
    let mut finished = false;
    while !finished {
        let mut keys: Vec<Bytes> = Vec::new();
        finished = true;
        for pair in engine.descend(LOG, &[0xff; ChunkKey::LEN]) {
            let (key, value) = pair?;
            if ChunkKey::decode(&key)?.index < index {
                cut = Some((key, value));
                break;
            }
            keys.push(key);
            if keys.len() == TRUNCATE_SLICE {
                finished = false;
                break;
            }
        }
        for key in keys {
            engine.remove(LOG, &key)?;
        }
    }
    if let Some((key, value)) = cut
        && last_index(&key, &value)? >= index
    {
        shorten(engine, &key, &value, index)?;
    }
    bodies.map_or(Ok(()), |bodies| bodies.remove_from(index, engine))
}

/// Rewrites a run without its entries from `index` on.
fn shorten(engine: &dyn Engine, key: &Bytes, value: &Bytes, index: u64) -> Result<(), StorageError> {
    let key = ChunkKey::decode(key)?;
    let Chunk::Run(entries) = Chunk::decode(key, value)? else {
        unreachable!("only a run reaches past its own index")
    };
    let mut put =
        |key: ChunkKey, head: &[u8], rest: Bytes| engine.put_with_head(LOG, &key.encode(), head, rest);
    let mut packer = Packer::new();
    for entry in entries.iter().take_while(|entry| entry.record.index < index) {
        packer.push(entry, &mut put)?;
    }
    packer.finish(&mut put)
}

/// Removes at most `slice` chunks that hold nothing after `upto`, and returns how many it removed.
pub(super) fn remove_to(engine: &dyn Engine, upto: u64, slice: usize) -> Result<usize, StorageError> {
    let keys = engine.keys(LOG, &[], slice + 1)?;
    let mut removed = 0;
    for (key, next) in keys.iter().zip((1..).map(|next| keys.get(next))).take(slice) {
        // Derive the chunk's last index from the next key, to avoid reading it. The next chunk may be a part of the
        // same entry.
        let last = match next {
            Some(next) => {
                let first = ChunkKey::decode(key)?.index;
                first.max(ChunkKey::decode(next)?.index.saturating_sub(1))
            }
            None => match engine.get(LOG, key)? {
                Some(value) => last_index(key, &value)?,
                None => break,
            },
        };
        if last > upto {
            break;
        }
        engine.remove(LOG, key)?;
        removed += 1;
    }
    Ok(removed)
}
