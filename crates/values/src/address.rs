//! Hosts, and addresses of the form `host:port`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The default port of the gRPC API.
pub const CLIENT_PORT: u16 = 7400;
/// The default port for other nodes.
pub const PEER_PORT: u16 = 7401;

/// Parses a host name or an IP address.
///
/// # Errors
///
/// If it is empty, has a port, or has characters that no host has.
pub fn host(text: &str) -> Result<&str, String> {
    let text = text.trim();
    let is_foreign =
        |character: char| character.is_whitespace() || character.is_control() || "/=,@".contains(character);
    // An IPv6 address may have a zone, as in `fe80::1%2`.
    let without_zone = text.split_once('%').map_or(text, |(address, _)| address);
    let is_ipv6 = text.starts_with('[') && text.ends_with(']') || without_zone.parse::<Ipv6Addr>().is_ok();
    if text.is_empty() || text.contains(is_foreign) {
        Err(format!("{text:?} is not a host name or an IP address"))
    } else if text.contains(':') && !is_ipv6 {
        Err(format!("`{text}` has a port; give only the host"))
    } else {
        Ok(text)
    }
}

/// Parses `host:port`, or a host, which gets `default_port`.
///
/// # Errors
///
/// If it is neither, or the port would be 0, or an IPv6 address without brackets seems to end in a port.
pub fn address(text: &str, default_port: u16) -> Result<String, String> {
    let text = text.trim();
    if let Some((ip, port)) = text.rsplit_once(':')
        && ip.parse::<Ipv6Addr>().is_ok()
        && matches!(port.parse(), Ok(CLIENT_PORT | PEER_PORT))
    {
        return Err(format!(
            "`{text}` is ambiguous; write [{ip}]:{port}, or [{text}] for a host"
        ));
    }
    let parts = match (host(text), text.rsplit_once(':')) {
        // A number alone is more likely a port than a host.
        (Ok(host), _) => host.parse::<u32>().is_err().then_some((host, default_port)),
        (Err(_), Some((name, port))) => host(name).ok().zip(port.parse().ok()),
        (Err(_), None) => None,
    };
    match parts {
        Some((host, port @ 1..)) => Ok(host_port(host, port)),
        _ => Err(format!("`{}` is not of the form host:port", text.escape_debug())),
    }
}

/// Parses the address of a listener: an IP address, or `localhost` for 127.0.0.1.
///
/// # Errors
///
/// If it has a port or is another name, which may resolve differently at each start.
pub fn ip_address(text: &str) -> Result<IpAddr, String> {
    let text = host(text)?;
    if text.eq_ignore_ascii_case("localhost") {
        return Ok(Ipv4Addr::LOCALHOST.into());
    }
    text.trim_matches(['[', ']']).parse().map_err(|_| {
        format!("`{text}` is not an IP address; give one of this machine, localhost, or 0.0.0.0 for all")
    })
}

/// Joins a host and a port, with brackets around an IPv6 address.
#[must_use]
pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_the_default_port() {
        for (text, expected) in [
            ("a", "a:7"),
            ("\ta:1 ", "a:1"),
            ("10.0.0.1", "10.0.0.1:7"),
            ("::1", "[::1]:7"),
            ("[::1]", "[::1]:7"),
            ("fe80::1%2", "[fe80::1%2]:7"),
            ("[::1]:1", "[::1]:1"),
        ] {
            assert_eq!(address(text, 7).as_deref(), Ok(expected));
        }
        for wrong in [
            "",
            ":1",
            "a:",
            "a:0",
            "a:99999",
            "a b:1",
            "a:1:2",
            "http://a:1",
            "7400",
            "::1:7400",
        ] {
            assert!(address(wrong, 7).is_err(), "{wrong}");
        }
        assert!(address("a", 0).is_err());
        assert!(host("a:7400").unwrap_err().contains("has a port"));
    }
}
