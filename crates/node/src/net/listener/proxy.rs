//! The PROXY protocol, versions 1 and 2: a proxy names its client before the first byte of TLS or of any protocol.
//!
//! A listed source must send a header, and no other source may. If the header were optional, a client could send its own
//! through a proxy that sends none.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use proxy_header::{Error, ParseConfig, ProxyHeader};

use super::stream::Accepted;

/// Version 1 has at most 107 bytes. The extensions of version 2 that proxies send have a few hundred.
const HEADER_BYTES_MAX: usize = 4096;
const SIGNATURES: [&[u8]; 3] = [b"PROXY TCP", b"PROXY UNKNOWN", b"\r\n\r\n\0\r\nQUIT\n"];

/// The addresses whose connections begin with a PROXY header. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Proxies(Arc<[IpNet]>);

impl Proxies {
    /// Parses IP addresses and networks.
    ///
    /// # Errors
    ///
    /// For anything else, with what to write.
    pub fn new(sources: &[String]) -> Result<Self, String> {
        sources
            .iter()
            .map(|text| network(text))
            .collect::<Result<_, _>>()
            .map(Self)
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        // A listener on `::` sees an IPv4 source as a mapped address.
        let forms = [address, address.to_canonical()];
        self.0
            .iter()
            .any(|network| forms.iter().any(|form| network.contains(form)))
    }
}

fn network(text: &str) -> Result<IpNet, String> {
    let address = text.trim_matches(['[', ']']).parse::<IpAddr>();
    match address.map(IpNet::from).or_else(|_| text.parse()) {
        Ok(network) if network == network.trunc() => Ok(network),
        Ok(network) => Err(format!(
            "`{text}` is ambiguous; write {} for the address, or {} for the network",
            network.addr(),
            network.trunc()
        )),
        Err(_) => Err(format!(
            "`{text}` is not an IP address or a network such as 10.0.0.0/24"
        )),
    }
}

/// Whether these first bytes of a connection are those of a header.
pub(super) fn is_header(bytes: &[u8]) -> bool {
    SIGNATURES.iter().any(|signature| bytes.starts_with(signature))
}

/// Consumes the header, and sets `from` to the client that it names. A proxy's own health check names none. False if the
/// connection has ended.
pub(super) async fn read_header(connection: &mut Accepted, from: &mut SocketAddr) -> Result<bool, String> {
    loop {
        let bytes = &connection.unread()[..connection.unread().len().min(HEADER_BYTES_MAX)];
        match ProxyHeader::parse(bytes, ParseConfig::default()) {
            Ok((header, length)) => {
                if let Some(client) = header.proxied_address().map(|addresses| addresses.source) {
                    *from = SocketAddr::new(client.ip().to_canonical(), client.port());
                }
                connection.skip(length);
                return Ok(true);
            }
            Err(Error::BufferTooShort) if bytes.len() < HEADER_BYTES_MAX => {}
            Err(Error::BufferTooShort) => {
                return Err(format!("its PROXY header has more than {HEADER_BYTES_MAX} bytes"));
            }
            Err(_) => {
                return Err(
                    "it sent no valid PROXY header, and its address is in --proxy-protocol-from".to_owned(),
                );
            }
        }
        if !connection.read_ahead().await {
            return Ok(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_addresses_or_networks() {
        let proxies =
            Proxies::new(&["10.1.0.0/16", "192.0.2.1", "[::1]", "fd00::/8"].map(str::to_owned)).unwrap();
        for listed in ["10.1.2.3", "::ffff:10.1.2.3", "192.0.2.1", "::1", "fd12::1"] {
            assert!(proxies.contains(listed.parse().unwrap()), "{listed}");
        }
        for other in ["10.2.0.1", "192.0.2.2", "fe00::1"] {
            assert!(!proxies.contains(other.parse().unwrap()), "{other}");
        }
        assert!(network("10.1.2.3/16").unwrap_err().contains("10.1.0.0/16"));
        for wrong in ["proxy.example", "10.0.0.0/33", "10.0.0.1:80", "*"] {
            assert!(network(wrong).is_err(), "{wrong}");
        }
    }
}
