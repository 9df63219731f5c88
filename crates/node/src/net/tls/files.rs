//! A certificate with its key and CAs, kept current with their files.
//!
//! The files are read by path and compared by content, so a swapped symlink is a change like any other.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_tls::rustls::RootCertStore;
use quorate_tls::rustls::pki_types::CertificateDer;
use quorate_tls::rustls::sign::CertifiedKey;
use tracing::{error, warn};

use super::checks::{self, Faults};
use super::{Certificate, Expiry, Reload, x509};

/// Several times the bundle of all public CAs.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Files that are loaded together or not at all.
#[derive(Debug)]
pub(super) struct Paths {
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
    /// None for the certificate of the client ports.
    pub(super) node: Option<NodePaths>,
}

/// What the certificate of the client ports lacks.
#[derive(Debug)]
pub(super) struct NodePaths {
    pub(super) ca: PathBuf,
    pub(super) client_ca: Option<PathBuf>,
    /// The host that the other nodes dial. None if only clients get the certificate.
    pub(super) host: Option<String>,
}

/// The parsed files.
#[derive(Debug)]
pub(super) struct Credentials {
    pub(super) identity: Arc<CertifiedKey>,
    /// Empty for the certificate of the client ports, as are the `client_roots`.
    pub(super) node_roots: Arc<RootCertStore>,
    pub(super) client_roots: Arc<RootCertStore>,
    /// The certificates of the `client_roots`.
    pub(super) client_bundle: Vec<CertificateDer<'static>>,
    pub(super) expiries: Vec<Expiry>,
    /// As of the time of loading.
    faults: Faults,
}

/// The credentials in use, and the state of their files.
pub(super) struct Files {
    paths: Paths,
    /// Whether one was a pipe at the start. Otherwise no pipe is opened, because that might never return.
    has_pipe: bool,
    pub(super) credentials: Credentials,
    in_use: Contents,
    last_read: Result<Contents, String>,
    /// Why the files differ from the credentials in use.
    pub(super) refusal: Option<String>,
    /// Whether the log has the refusal of `last_read`.
    is_logged: bool,
}

#[derive(Clone, PartialEq, Eq)]
struct Contents {
    cert: Vec<u8>,
    key: Vec<u8>,
    ca: Option<Vec<u8>>,
    client_ca: Option<Vec<u8>>,
}

impl Files {
    /// A certificate with faults is loaded, because there is no other.
    pub(super) fn load(paths: Paths) -> Result<Self, String> {
        let contents = paths.read(read)?;
        let credentials = paths.parse(&contents, None)?;
        if let Some(why) = credentials.faults.values().next() {
            let who = if paths.node.as_ref().is_some_and(|node| node.host.is_some()) {
                "other nodes"
            } else {
                "clients"
            };
            warn!(file = %paths.cert.display(), "{who} will refuse this node's certificate: {why}");
        }
        let has_pipe = paths.all().any(|path| !path.is_file());
        Ok(Self {
            has_pipe,
            paths,
            credentials,
            last_read: Ok(contents.clone()),
            in_use: contents,
            refusal: None,
            is_logged: false,
        })
    }

    /// Reads the files, and uses them if they work. Refused files are tried at every call, because time may make them valid.
    /// Returns whether the credentials were replaced.
    pub(super) fn reload(&mut self, when: Reload) -> bool {
        let read = self.paths.read(if self.has_pipe { read } else { read_regular });
        let has_settled = read == self.last_read;
        self.is_logged &= has_settled && when == Reload::OnceSettled;
        self.last_read = read.clone();
        if when == Reload::OnceSettled && read.as_ref() == Ok(&self.in_use) {
            self.refusal = None;
            return false;
        }
        if when == Reload::OnceSettled && !has_settled {
            return false;
        }
        self.refusal = read.and_then(|contents| self.replace(contents)).err();
        if let Some(why) = self.refusal.as_ref().filter(|_| !self.is_logged) {
            error!("certificates not reloaded, the previous ones stay in use: {why}");
        }
        self.is_logged = true;
        self.refusal.is_none()
    }

    /// A fault that the credentials in use have had since they were loaded is no reason to refuse their renewal: a single node works with
    /// a certificate that no other node would accept.
    fn replace(&mut self, contents: Contents) -> Result<(), String> {
        let (old, file) = (&self.credentials, self.paths.cert.display());
        let new = self.paths.parse(&contents, old.identity.cert.first())?;
        let faults_now = self.paths.parse(&self.in_use, None)?.faults;
        let is_known = |check| old.faults.contains_key(check) && faults_now.contains_key(check);
        let mut faults = new.faults.iter();
        if let Some((_, why)) = faults.find(|(check, _)| !is_known(check)) {
            return Err(format!("{file}: {why}"));
        }
        let is_trusted = |roots| checks::is_node(&new.identity.cert, roots).is_ok();
        if is_trusted(&new.node_roots) && !is_trusted(&old.node_roots) {
            warn!(%file, "the certificate and its CA changed together; nodes refuse new connections until they have that CA");
        }
        (self.credentials, self.in_use) = (new, contents);
        Ok(())
    }
}

impl Paths {
    fn all(&self) -> impl Iterator<Item = &PathBuf> {
        let cas = self
            .node
            .iter()
            .flat_map(|node| node.client_ca.iter().chain([&node.ca]));
        cas.chain([&self.cert, &self.key])
    }

    fn read(&self, read: fn(&Path) -> Result<Vec<u8>, String>) -> Result<Contents, String> {
        let node = self.node.as_ref();
        Ok(Contents {
            cert: read(&self.cert)?,
            key: read(&self.key)?,
            ca: node.map(|node| read(&node.ca)).transpose()?,
            client_ca: node
                .and_then(|node| node.client_ca.as_deref())
                .map(read)
                .transpose()?,
        })
    }

    fn parse(
        &self,
        contents: &Contents,
        previous: Option<&CertificateDer<'_>>,
    ) -> Result<Credentials, String> {
        let identity = quorate_tls::identity(&contents.cert, &contents.key)
            .map_err(|why| format!("{} with {}: {why}", self.cert.display(), self.key.display()))?;
        let Some((node, ca)) = self.node.as_ref().zip(contents.ca.as_ref()) else {
            let no_roots = Arc::new(RootCertStore::empty());
            return Ok(Credentials {
                expiries: vec![expiry(Certificate::ClientPorts, &self.cert, &contents.cert)?],
                faults: checks::of_client_ports(&identity.cert, previous),
                identity,
                node_roots: no_roots.clone(),
                client_roots: no_roots,
                client_bundle: Vec::new(),
            });
        };
        let mut expiries = vec![expiry(Certificate::Node, &self.cert, &contents.cert)?];
        let mut roots = |certificate, path: &Path, pem: &[u8]| {
            expiries.push(expiry(certificate, path, pem)?);
            let roots = quorate_tls::roots(pem).map(Arc::new);
            roots.map_err(|why| format!("{}: {why}", path.display()))
        };
        let node_roots = roots(Certificate::Ca, &node.ca, ca)?;
        let client_roots = match node.client_ca.as_ref().zip(contents.client_ca.as_ref()) {
            Some((path, pem)) => roots(Certificate::ClientCa, path, pem)?,
            None => node_roots.clone(),
        };
        Ok(Credentials {
            faults: match &node.host {
                Some(host) => checks::of_node(&identity.cert, &node_roots, host),
                None => checks::of_client_ports(&identity.cert, previous),
            },
            identity,
            node_roots,
            client_roots,
            client_bundle: quorate_tls::certificates(contents.client_ca.as_ref().unwrap_or(ca))?,
            expiries,
        })
    }
}

fn read_regular(path: &Path) -> Result<Vec<u8>, String> {
    match path.metadata() {
        Ok(metadata) if !metadata.is_file() => Err(format!("{}: not a regular file", path.display())),
        _ => read(path),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(count) if count as u64 <= FILE_BYTES_MAX => Ok(bytes),
        Ok(_) => Err(format!(
            "{}: expected PEM of at most {} MiB",
            path.display(),
            FILE_BYTES_MAX >> 20
        )),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// The first expiry of the certificates in a file.
fn expiry(certificate: Certificate, file: &Path, pem: &[u8]) -> Result<Expiry, String> {
    let in_file = |why| format!("{}: {why}", file.display());
    let mut at = jiff::Timestamp::MAX;
    for one in quorate_tls::certificates(pem).map_err(in_file)? {
        at = at.min(x509::validity(&one).map_err(in_file)?.1);
    }
    Ok(Expiry {
        certificate,
        file: file.to_owned(),
        at,
    })
}
