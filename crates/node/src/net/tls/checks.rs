//! The checks that the other side of a connection makes of a certificate.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_tls::provider;
use quorate_tls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use quorate_tls::rustls::pki_types::{CertificateDer, UnixTime};
use quorate_tls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use quorate_tls::rustls::{CertificateError, Error, RootCertStore};

use super::x509;

/// In the order in which faults are reported: the dates also fail the later checks, with a less clear cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Dates,
    AsServer,
    AsClient,
    Name,
}

/// The checks that a certificate fails, each with the cause.
pub(super) type Faults = BTreeMap<Check, String>;

/// As another node checks it, which dials `host`. The chain is not empty.
pub(super) fn of_node(chain: &[CertificateDer<'_>], roots: &Arc<RootCertStore>, host: &str) -> Faults {
    let name = x509::has_name(&chain[0], host).then_some(());
    let name = name
        .ok_or_else(|| format!("it is not for {host}, which this node advertises; issue it with that name"));
    faults([
        (Check::Dates, dates(&chain[0])),
        (Check::AsServer, is_node(chain, roots)),
        (Check::AsClient, as_client(chain, roots)),
        (Check::Name, name),
    ])
}

/// As a client checks it, except for the CA: a node does not know the CAs of its clients, or the names that they dial. So a
/// renewed certificate must keep one name of the `previous` one. The chain is not empty.
pub(super) fn of_client_ports(chain: &[CertificateDer<'_>], previous: Option<&CertificateDer<'_>>) -> Faults {
    // The issuer is checked last.
    let as_server = match as_server(&chain[0], &[], &RootCertStore::empty()) {
        Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => Ok(()),
        result => result.map_err(|error| quorate_tls::explain(&error)),
    };
    let names = previous.map_or_default(x509::dns_names);
    let is_kept =
        |name: &String| x509::has_name(&chain[0], name) || x509::dns_names(&chain[0]).contains(name);
    let name = (names.is_empty() || names.iter().any(is_kept)).then_some(());
    let name = name.ok_or_else(|| {
        let names = names.join(", ");
        format!("it is for none of the names in use ({names}); keep one of them, or restart the node")
    });
    faults([
        (Check::Dates, dates(&chain[0])),
        (Check::AsServer, as_server),
        (Check::Name, name),
    ])
}

/// Whether the peer port admits it. `client_cas` are the [separate CAs of clients](separate_client_cas).
pub(super) fn is_peer(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    client_cas: &RootCertStore,
) -> Result<(), String> {
    is_node(chain, roots)?;
    // A certificate without an extended key usage is valid for every use. Other nodes can dial only one with a host.
    if !x509::has_host(&chain[0]) {
        return Err("it names no host or IP address, so it is a client's".to_owned());
    }
    match is_node(chain, client_cas) {
        Ok(()) => Err("it is from --tls-client-ca, so it is a client's".to_owned()),
        Err(_) => Ok(()),
    }
}

/// The CAs that sign only for clients. One of them may be below the nodes' CA. Empty if one has signed this node's `own` chain.
pub(super) fn separate_client_cas(
    own: &[CertificateDer<'_>],
    node_roots: &RootCertStore,
    client_roots: &RootCertStore,
) -> RootCertStore {
    let others = client_roots
        .roots
        .iter()
        .filter(|ca| !node_roots.roots.contains(ca));
    let others = RootCertStore::from_iter(others.cloned());
    match is_node(own, &others) {
        Ok(()) => RootCertStore::empty(),
        Err(_) => others,
    }
}

/// Whether the nodes' CA has signed it for server use.
pub(super) fn is_node(chain: &[CertificateDer<'_>], roots: &RootCertStore) -> Result<(), String> {
    let (leaf, intermediates) = chain.split_first().ok_or("there is no certificate")?;
    as_server(leaf, intermediates, roots).map_err(|error| quorate_tls::explain(&error))
}

fn faults(results: impl IntoIterator<Item = (Check, Result<(), String>)>) -> Faults {
    let results = results.into_iter();
    results
        .filter_map(|(check, result)| Some((check, result.err()?)))
        .collect()
}

fn dates(leaf: &CertificateDer<'_>) -> Result<(), String> {
    let (from, until) = x509::validity(leaf)?;
    let now = jiff::Timestamp::now();
    if now < from {
        Err(format!(
            "it is not valid before {from}; wait until then, or check the clocks"
        ))
    } else if now > until {
        Err(format!("it expired at {until}; renew it"))
    } else {
        Ok(())
    }
}

fn as_server(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
) -> Result<(), Error> {
    let (leaf, algorithms) = (
        ParsedCertificate::try_from(leaf)?,
        provider().signature_verification_algorithms,
    );
    verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, UnixTime::now(), algorithms.all)
}

fn as_client(chain: &[CertificateDer<'_>], roots: &Arc<RootCertStore>) -> Result<(), String> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build();
    let verifier = verifier.map_err(|error| error.to_string())?;
    let verified = verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
    verified.map(drop).map_err(|error| {
        format!(
            "it is not valid for a client, as which a node dials the others; issue it for both uses, and give one that is \
             for servers only to --tls-client-ports-cert ({error})"
        )
    })
}
