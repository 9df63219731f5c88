//! The frames of ZMTP 3 (RFC 23): flags, a length of one or eight bytes, and a body.

use bytes::{Buf as _, Bytes, BytesMut};
use quorate_node::socket::Buffered;

const MORE: u8 = 1;
const LONG: u8 = 2;
const COMMAND: u8 = 4;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// A part of a message.
    Part {
        body: Bytes,
        is_last: bool,
    },
    Command {
        name: Bytes,
        data: Bytes,
    },
}

/// Takes the next frame off the input, if that holds all of it. An error is final.
pub(crate) fn take(input: &mut BytesMut, bytes_max: usize) -> Result<Option<Frame>, String> {
    let (flags, length, start) = match input[..] {
        [flags, ..] if flags > MORE | LONG | COMMAND => return Err("a frame has unknown flags".to_owned()),
        [flags, length, ..] if flags & LONG == 0 => (flags, length.into(), 2),
        [flags, a, b, c, d, e, f, g, h, ..] => (flags, u64::from_be_bytes([a, b, c, d, e, f, g, h]), 9),
        _ => return Ok(None),
    };
    let length = usize::try_from(length).ok().filter(|length| *length <= bytes_max);
    let end = start + length.ok_or("a message is too large")?;
    if input.len() < end {
        return Ok(None);
    }
    input.advance(start);
    let mut body = Buffered::take_owned(input, end - start);
    if flags & COMMAND == 0 {
        return Ok(Some(Frame::Part {
            body,
            is_last: flags & MORE == 0,
        }));
    }
    let name = short(&mut body).ok_or("a command has no name")?;
    Ok(Some(Frame::Command { name, data: body }))
}

/// Takes a string that has its length in one byte.
pub(crate) fn short(data: &mut Bytes) -> Option<Bytes> {
    let length = usize::from(data.try_get_u8().ok()?);
    (length <= data.len()).then(|| data.split_to(length))
}

/// The value of a property in the metadata of `READY` or `INITIATE`.
pub(crate) fn property(mut metadata: Bytes, wanted: &str) -> Option<Bytes> {
    loop {
        let (name, length) = (short(&mut metadata)?, metadata.try_get_u32().ok()? as usize);
        let value = (length <= metadata.len()).then(|| metadata.split_to(length))?;
        if name.eq_ignore_ascii_case(wanted.as_bytes()) {
            return Some(value);
        }
    }
}

pub(crate) fn put_message(output: &mut Vec<u8>, parts: &[impl AsRef<[u8]>]) {
    for (place, part) in parts.iter().enumerate() {
        put(
            output,
            if place + 1 < parts.len() { MORE } else { 0 },
            part.as_ref(),
        );
    }
}

pub(crate) fn put_command(output: &mut Vec<u8>, name: &str, data: &[u8]) {
    put(
        output,
        COMMAND,
        &[&[name.len() as u8], name.as_bytes(), data].concat(),
    );
}

fn put(output: &mut Vec<u8>, flags: u8, body: &[u8]) {
    if let Ok(length) = u8::try_from(body.len()) {
        output.extend([flags, length]);
    } else {
        output.push(flags | LONG);
        output.extend((body.len() as u64).to_be_bytes());
    }
    output.extend_from_slice(body);
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn frames_survive_and_damaged_ones_break_nothing() {
        for seed in 0..std::env::var("QUORATE_ROUNDS").map_or(2_000, |rounds| rounds.parse().unwrap()) {
            let mut random = StdRng::seed_from_u64(seed);
            let body: Bytes = (0..random.random_range(0..300))
                .map(|_| random.random_range(0..8))
                .collect();
            let mut bytes = Vec::new();
            put_command(&mut bytes, "READY", &body);
            put_message(&mut bytes, &[&body, &body]);
            let (mut input, mut frames) = (BytesMut::new(), Vec::new());
            for part in bytes.chunks(random.random_range(1..20)) {
                input.extend_from_slice(part);
                frames.extend(std::iter::from_fn(|| take(&mut input, 400).unwrap()));
            }
            let part = |is_last| Frame::Part {
                body: body.clone(),
                is_last,
            };
            let ready = Frame::Command {
                name: "READY".into(),
                data: body.clone(),
            };
            assert_eq!(frames, [ready, part(false), part(true)], "seed {seed}");

            let place = random.random_range(0..bytes.len().min(16));
            bytes[place] = random.random();
            let mut input = BytesMut::from(&bytes[..]);
            while let Ok(Some(Frame::Command { data: body, .. } | Frame::Part { body, .. })) =
                take(&mut input, 400)
            {
                assert!(
                    body.len() <= 400 && property(body, "Socket-Type").is_none(),
                    "seed {seed}"
                );
            }
        }
    }
}
