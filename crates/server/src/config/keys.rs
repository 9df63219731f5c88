//! The settings of TLS, and the loading of its files and of the cluster secret.

use std::collections::BTreeSet;
use std::net::IpAddr;

use quorate_node::tls::{ClusterSecrets, Port, Tls, TlsSettings, Usage};
use quorate_tls::ClusterSecret;
use serde::Deserialize as _;

use super::{Config, refuse};
use crate::cluster_secret;
use crate::exit::Fatal;
use crate::settings::Settings;

impl Config {
    /// Reads the files of TLS and the cluster secret. It writes nothing.
    pub(crate) fn load_keys(&mut self) -> Result<(), Fatal> {
        self.tls = self
            .tls_settings
            .clone()
            .map(Tls::load)
            .transpose()
            .map_err(Fatal::usage)?;
        for endpoint in &mut self.endpoints {
            let loaded = endpoint.tls.clone().map(Tls::load).transpose();
            endpoint.loaded_tls = loaded.map_err(Fatal::usage)?;
        }
        let configured = quorate_cli::cluster_secret(self.settings.cluster_secret_file.as_deref());
        let mut secrets = cluster_secret::with_kept(configured.map_err(Fatal::usage)?, self.data())?;
        let peer_ip = self.node.peer_listen.ip();
        if secrets.is_empty() && !peer_ip.to_canonical().is_loopback() {
            match &self.tls_settings {
                _ if self.node.is_standalone => secrets.push(ClusterSecret::generate()),
                Some(tls) if !tls.optional.contains(&Port::Peer) => {}
                Some(_) => {
                    return refuse(
                        "tls-optional",
                        format!("remove `peer`, or else: {}", lacks_secret(peer_ip)),
                    );
                }
                None => return refuse("cluster-secret-file", lacks_secret(peer_ip)),
            }
        }
        self.secrets = ClusterSecrets::new(secrets, self.tls.as_ref());
        self.secrets.set_retired(cluster_secret::retired(self.data())?);
        Ok(())
    }
}

fn lacks_secret(bind: IpAddr) -> String {
    format!(
        "a node that listens on {bind} needs the cluster's secret, so that no stranger can join.
  On one machine, run:    quorate secret new cluster.secret
  Copy that file to every node, and start each with:    --cluster-secret-file cluster.secret
See docs/first-cluster.md, or docs/upgrading.md for a cluster that runs"
    )
}

/// `host` is the name under which peers reach the node.
pub(super) fn tls_settings(settings: &Settings, host: String) -> Result<Option<TlsSettings>, Fatal> {
    let require_client_cert = settings.tls_require_client_cert == Some(true);
    let optional: Result<BTreeSet<Port>, _> = settings
        .tls_optional
        .iter()
        .flatten()
        .map(|text| port_kind(text))
        .collect();
    let optional = optional.or_else(|problem| refuse("tls-optional", problem))?;
    let client_ca = settings.tls_client_ca.clone();
    let client_ports =
        match [&settings.tls_client_ports_cert, &settings.tls_client_ports_key].map(Clone::clone) {
            [Some(cert), Some(key)] => Some((cert, key)),
            [None, None] => None,
            _ => {
                return refuse(
                    "tls-client-ports-cert",
                    "set both it and tls-client-ports-key, or neither",
                );
            }
        };
    let needs_tls =
        client_ca.is_some() || client_ports.is_some() || require_client_cert || !optional.is_empty();
    match [&settings.tls_cert, &settings.tls_key, &settings.tls_ca].map(Clone::clone) {
        [Some(cert), Some(key), Some(ca)] => Ok(Some(TlsSettings {
            cert,
            key,
            ca,
            usage: Usage::Node(host),
            client_ports,
            client_ca,
            require_client_cert,
            optional,
        })),
        [None, None, None] if !needs_tls => Ok(None),
        _ => refuse(
            "tls-cert",
            "TLS needs all of tls-cert, tls-key and tls-ca; `quorate tls init` writes them. If QUORATE_TLS_CA is set for a client, unset it",
        ),
    }
}

fn port_kind(text: &str) -> Result<Port, serde::de::value::Error> {
    Port::deserialize(serde::de::value::StrDeserializer::new(text))
}
