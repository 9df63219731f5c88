//! One parser for each kind of value that people type, shared by flags, environment variables and the settings file.
//!
//! A parser accepts the usual spellings, and refuses an ambiguous one with an error that says what to write.

#![forbid(unsafe_code)]

mod address;
mod duration;
mod path;
mod rate;
mod size;
mod stream_place;
pub mod text;
mod timestamp;

pub use self::address::{CLIENT_PORT, PEER_PORT, address, host, host_port, ip_address};
pub use self::duration::{Duration, duration};
pub use self::path::path;
pub use self::rate::Rate;
pub use self::size::Size;
pub use self::stream_place::{StreamPlace, stream_place};
pub use self::timestamp::{for_broker, timestamp_ms};

/// The items of a list whose parts are separated by commas or spaces. Spaces around the `=` of a pair do not separate.
pub fn items<S: AsRef<str>>(parts: &[S]) -> impl Iterator<Item = &str> {
    let between_commas = parts.iter().flat_map(|part| part.as_ref().split(','));
    let words = between_commas.flat_map(|item| {
        let is_pair = item.contains('=');
        item.split(move |character: char| !is_pair && character.is_whitespace())
    });
    words.map(str::trim).filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_list_may_have_spaces_and_trailing_commas() {
        let items: Vec<_> = super::items(&[" a,\tb ,", "", "c d", "e = f"]).collect();
        assert_eq!(items, ["a", "b", "c", "d", "e = f"]);
    }
}
