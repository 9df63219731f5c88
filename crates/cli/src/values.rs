//! Parses and formats the values of options.

use std::time::Duration;

use quorate_client::MessageState;
pub(crate) use quorate_values::duration;
use quorate_values::{CLIENT_PORT, PEER_PORT, Size, address, items};

/// At least a millisecond: the API would round a shorter duration to zero, which means none.
pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        span if span < Duration::from_millis(1) => Err("it must be at least 1ms".to_owned()),
        span => Ok(span),
    }
}

/// Formats a duration: `5m`, `1s 500ms`.
pub(crate) fn span(span: Duration) -> String {
    humantime::format_duration(span).to_string()
}

/// `4096`, `64KiB`, `1.5MiB`, `2GB`.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    text.parse().map(|Size(bytes)| bytes)
}

/// Formats a size, rounded: `1.5 KiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes).to_string()
}

/// The client address of a node.
pub(crate) fn client_address(text: &str) -> Result<String, String> {
    let (scheme, rest) = text.trim().split_once("://").unwrap_or(("", text));
    let address = address(rest.trim_end_matches('/'), CLIENT_PORT)?;
    Ok(if scheme.is_empty() {
        address
    } else {
        format!("{}://{address}", scheme.to_lowercase())
    })
}

/// Parses the values of `--endpoint`.
///
/// # Errors
///
/// If one is not a host, `host:port` or a URL.
pub fn endpoints(given: &[String]) -> Result<Vec<String>, String> {
    items(given)
        .map(|item| client_address(item).map_err(|problem| format!("endpoint {problem}")))
        .collect()
}

pub(crate) fn peer_address(text: &str) -> Result<String, String> {
    address(text, PEER_PORT)
}

/// `name=value`; the value may contain `=`.
pub(crate) fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write it like name=value".to_owned()),
    }
}

/// `queue=body`; the body may contain `=`, and may be empty.
pub(crate) fn queue_and_body(text: &str) -> Result<(String, String), String> {
    header(text).map_err(|_| "write it like queue=body".to_owned())
}

/// `group=weight`: the weight is from 1 to 1,000.
pub(crate) fn group_weight(text: &str) -> Result<(String, u32), String> {
    // The weight has no `=`, the name of a group may have.
    let (group, weight) = text
        .rsplit_once('=')
        .filter(|(group, _)| !group.is_empty())
        .ok_or("write it like group=5")?;
    match weight.parse() {
        Ok(weight @ 1..=1_000) => Ok((group.to_owned(), weight)),
        _ => Err(format!("{weight:?} is not a weight from 1 to 1,000")),
    }
}

/// One value of `--state`.
#[derive(Clone, Debug)]
pub(crate) struct States(pub(crate) Vec<MessageState>);

/// Parses a list of the states with these names.
pub(crate) fn states(names: &'static [&'static str]) -> impl Fn(&str) -> Result<States, String> + Clone {
    move |text| {
        let text = [text.to_lowercase()];
        let state = |name| names.contains(&name).then(|| name.parse().ok())?;
        let states: Option<Vec<_>> = items(&text).map(state).collect();
        states
            .filter(|states| !states.is_empty())
            .map(States)
            .ok_or_else(|| format!("possible values: {}", names.join(", ")))
    }
}

/// `3 messages`, `1 message`.
pub(crate) fn messages(count: u64) -> String {
    if count == 1 {
        "1 message".to_owned()
    } else {
        format!("{count} messages")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        assert_eq!(size("4096"), Ok(4096));
        assert_eq!(size("64KiB"), Ok(65_536));
        assert_eq!(size("1.5MiB"), Ok(1_572_864));
        assert_eq!(size("2 GB"), Ok(2_000_000_000));
        assert_eq!(size("1k".to_uppercase().as_str()), Ok(1_024));
        for bad in ["", "x", "-1", "1XB", "1.x", "99999999999999999999", "20000000TiB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(u64::MAX), "16.0 EiB");
    }

    #[test]
    fn durations() {
        assert_eq!(duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("1h 30m"), Ok(Duration::from_secs(5_400)));
        assert!(duration("30").is_err());
        assert!(positive_duration("0s").is_err());
        assert_eq!(span(Duration::from_millis(61_500)), "1m 1s 500ms");
    }

    #[test]
    fn headers() {
        assert_eq!(header("a=b=c"), Ok(("a".to_owned(), "b=c".to_owned())));
        assert_eq!(header("a="), Ok(("a".to_owned(), String::new())));
        assert!(header("a").is_err() && header("=b").is_err());
        assert_eq!(queue_and_body("q="), Ok(("q".to_owned(), String::new())));
        assert_eq!(queue_and_body("q"), Err("write it like queue=body".to_owned()));
    }

    #[test]
    fn weights() {
        assert_eq!(group_weight("tenant-a=5"), Ok(("tenant-a".to_owned(), 5)));
        assert_eq!(group_weight("a=b=1000"), Ok(("a=b".to_owned(), 1_000)));
        for bad in ["", "a", "=5", "a=", "a=0", "a=1001", "a=-1", "a=x"] {
            assert!(group_weight(bad).is_err(), "{bad}");
        }
    }
}
