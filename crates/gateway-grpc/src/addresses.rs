//! Selects the client addresses that a caller sees in responses.
//!
//! The membership holds one advertised client address per node. Callers on a second network, such as
//! containers beside nodes that advertise ports of the host, need other addresses: the aliases. A call whose
//! `:authority` is an alias came from that network, so its responses name nodes by their aliases.

use std::collections::BTreeMap;
use std::sync::Arc;

use tonic::Request;
use tonic::codegen::http;

/// The alias of each advertised client address that has one, both as `host:port`.
pub type ClientAliases = BTreeMap<String, String>;

/// The addresses of nodes for one caller. By default, the advertised ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Addresses(Option<Arc<ClientAliases>>);

impl Addresses {
    /// Marks a request that was sent to an alias. gRPC handlers do not see the authority, so this runs before them.
    pub(crate) fn select<B>(aliases: &Arc<ClientAliases>, mut request: http::Request<B>) -> http::Request<B> {
        let authority = request.uri().authority();
        // The comparison ignores case, as host names do.
        if authority.is_some_and(|authority| aliases.values().any(|alias| authority == alias)) {
            request.extensions_mut().insert(Self(Some(Arc::clone(aliases))));
        }
        request
    }

    /// Those that were selected for a request.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Where the caller reaches the node that advertises this address.
    pub(crate) fn translate(&self, advertised: &str) -> String {
        let alias = self.0.as_ref().and_then(|aliases| aliases.get(advertised));
        alias.map_or(advertised, String::as_str).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(uri: &str, advertised: &str) -> String {
        let aliases = [("127.0.0.1:7400", "a:7400"), ("127.0.0.1:7410", "b:7400")];
        let aliases = Arc::new(aliases.map(|(from, to)| (from.to_owned(), to.to_owned())).into());
        let request = Addresses::select(&aliases, http::Request::post(uri).body(()).unwrap());
        Addresses::of(&Request::from_http(request)).translate(advertised)
    }

    #[test]
    fn only_a_call_to_an_alias_is_told_aliases() {
        for uri in ["http://a:7400/call", "http://b:7400/call", "http://A:7400/call"] {
            assert_eq!(told(uri, "127.0.0.1:7410"), "b:7400", "{uri}");
        }
        for uri in ["http://localhost:7400/call", "http://a:7410/call", "/call"] {
            assert_eq!(told(uri, "127.0.0.1:7410"), "127.0.0.1:7410", "{uri}");
        }
    }

    #[test]
    fn a_node_without_an_alias_keeps_its_advertised_address() {
        assert_eq!(told("http://a:7400/call", "c:7400"), "c:7400");
    }
}
