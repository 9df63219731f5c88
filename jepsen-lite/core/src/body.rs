//! Self-verifying message bodies, which reveal corruption and mix-ups.
//!
//! A body is its key in eight bytes, followed by filler whose length and contents derive from the key.

/// Most bodies are small; one in this many is large.
const LARGE_EVERY: u64 = 64;
/// Keys with this bit have large bodies, all of them.
const LARGE: u64 = 1 << 63;
/// Large keys with this bit, and without the next, have bodies just below the broker's limit. Process `u32::MAX` has both.
const LARGEST: u64 = 1 << 62;
/// How large, in KiB: on either side of what a storage engine may treat apart.
const LARGE_KIB: [u64; 4] = [100, 300, 700, 1_200];

/// The key beside this one whose body has 100 to 1,200 KiB.
#[must_use]
pub fn large(key: u64) -> u64 {
    key | LARGE
}

/// The key beside this one whose body has 15 MiB.
#[must_use]
pub fn largest(key: u64) -> u64 {
    key | LARGE | LARGEST
}

pub(crate) fn is_large(key: u64) -> bool {
    key & LARGE != 0
}

/// The length of the filler: mostly below a kilobyte, sometimes 40 KiB, so that both
/// one-chunk and many-chunk values are stored.
pub(crate) fn len(key: u64) -> u64 {
    let drawn = scatter(key);
    if key >> 61 == largest(0) >> 61 {
        15 << 20
    } else if is_large(key) {
        LARGE_KIB[(drawn % 4) as usize] * 1024
    } else if drawn.is_multiple_of(LARGE_EVERY) {
        40 * 1024
    } else {
        drawn % 1_000
    }
}

/// The body of a key.
#[must_use]
pub fn of(key: u64) -> Vec<u8> {
    let len = 8 + usize::try_from(len(key)).expect("small");
    let mut body = scatter(key).to_le_bytes().repeat(len.div_ceil(8));
    body.truncate(len);
    body[..8].copy_from_slice(&key.to_be_bytes());
    body
}

/// The digest of a key's body, as the audit log has it.
#[must_use]
pub fn digest(key: u64) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(&of(key)))
}

/// The key of a body; None if it is not the body of any key.
#[must_use]
pub fn key(body: &[u8]) -> Option<u64> {
    let key = u64::from_be_bytes(*body.first_chunk()?);
    (of(key) == body).then_some(key)
}

/// The finalizer of splitmix64: neighbours become strangers.
fn scatter(key: u64) -> u64 {
    let mixed = (key ^ (key >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_tells_its_key_and_nothing_else_does() {
        for number in (1..200).chain((1..5).map(large)) {
            let body = of(number);
            assert_eq!(key(&body), Some(number));
            assert_eq!(key(&body[..body.len() - 1]), None);
            let mut damaged = body.clone();
            *damaged.last_mut().expect("eight bytes or more") ^= 1;
            assert_eq!(key(&damaged), None);
        }
        assert_eq!(key(b""), None);
    }
}
