use super::*;
use crate::engine::memory::Memory;

/// The chunks `own`, `slot` and `file` under the keys `a` to `c`, and one in the files that nothing refers to.
fn of_format_7() -> (Indirect, Arc<Memory>, Arc<Memory>) {
    let (db, files) = (Arc::new(Memory::default()), Arc::new(Memory::default()));
    db.put(LOG, b"a", b"own").unwrap();
    db.put(LOG, b"b", b"\x03\0\0\0\0\0\0\0\x01").unwrap();
    db.put(SLOTS, &4_u64.to_be_bytes(), b"slot").unwrap();
    db.put(LOG, b"c", b"\x04\0\0\0\0\0\0\0\x01").unwrap();
    files.put(CHUNKS, &1_u64.to_be_bytes(), b"file").unwrap();
    files.put(CHUNKS, &2_u64.to_be_bytes(), b"orphan").unwrap();
    db.flush().unwrap();
    (Indirect::new(db.clone(), files.clone()), db, files)
}

fn values(engine: &dyn Engine, space: Space) -> Vec<Bytes> {
    engine.ascend(space, &[]).map(|pair| pair.unwrap().1).collect()
}

#[test]
fn a_reference_reads_as_its_chunk_and_a_missing_chunk_is_damage() {
    let (log, _db, files) = of_format_7();
    assert_eq!(values(&log, LOG), ["own", "slot", "file"]);
    assert_eq!(log.first_slot_from(b"a").unwrap(), 4_u64.to_be_bytes());

    files.remove(CHUNKS, &1_u64.to_be_bytes()).unwrap();
    let lost = log.get(LOG, b"c").unwrap_err();
    assert!(lost.to_string().contains("is missing"), "{lost}");
}

#[test]
fn a_chunk_is_freed_with_its_reference_and_no_earlier() {
    let (log, db, files) = of_format_7();
    log.remove_orphans().unwrap();
    log.remove(LOG, b"b").unwrap();
    log.remove(LOG, b"c").unwrap();
    assert_eq!(values(&*db, SLOTS), [""]);
    assert_eq!(values(&*files, CHUNKS), ["file"]);

    log.reclaim_some().unwrap();
    assert_eq!(values(&db.crash(0), LOG), ["own"]);
    assert!(values(&*files, CHUNKS).is_empty());
}
