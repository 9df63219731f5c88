//! `quorate tls init`: creates a CA and issues certificates for nodes and clients.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anstream::println;
use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};

use crate::exit::Fatal;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CA_DAYS: u32 = 3_650;
/// Added to every node certificate, for commands that run on the same machine.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

#[derive(Debug, Subcommand)]
pub(crate) enum TlsCommand {
    /// Create a CA and a certificate for each node. Existing files are kept, so run it again to add nodes and clients
    #[command(after_help = "Example:\n  quorate tls init a b c,10.0.0.3 --client alice")]
    Init(InitArgs),
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// One argument per node: the host name or IP address that it advertises, then any others, separated by commas
    #[arg(value_name = "HOST[,HOST…]", required_unless_present = "client")]
    nodes: Vec<String>,
    /// Also write a client certificate for this user; may be repeated
    #[arg(long, value_name = "USER")]
    client: Vec<String>,
    /// Output directory
    #[arg(long, default_value = "tls")]
    dir: PathBuf,
    /// Validity of the certificates in days. The CA is valid for ten years
    #[arg(long, default_value_t = 730, value_parser = clap::value_parser!(u32).range(1..=i64::from(CA_DAYS)))]
    days: u32,
    /// Replace the named certificates if they exist
    #[arg(long)]
    renew: bool,
}

pub(crate) fn run(TlsCommand::Init(args): TlsCommand) -> Result<(), Fatal> {
    let wanted = wanted(&args).map_err(|error| Fatal::usage(format!("{error:#}")))?;
    let created = quorate_node::private::create_dir(&args.dir);
    created.with_context(|| format!("create {}", args.dir.display()))?;
    let (ca, ca_file) = (ca(&args.dir)?, args.dir.join("ca.pem"));
    for (name, params) in &wanted {
        let file = args.dir.join(format!("{name}.pem"));
        if file.exists() && !args.renew {
            match read(&file).and_then(|kept| verify(&kept, &ca_file)) {
                Ok(()) => println!("kept {}", file.display()),
                Err(error) => println!("kept {}, but {error:#}; --renew replaces it", file.display()),
            }
            continue;
        }
        if !args.renew {
            check_no_key(&args.dir, name)?;
        }
        let key = KeyPair::generate().context("make a key")?;
        let certificate = params.signed_by(&key, &ca).context("sign a certificate")?.pem();
        verify(certificate.as_bytes(), &ca_file).context(
            "ca.pem and ca.key are not a CA that `quorate tls init` created. Issue certificates with the tools of that CA, or \
             use another --dir",
        )?;
        write_pair(&args.dir, name, &certificate, &key)?;
    }
    println!("A node needs ca.pem and its own two files; a client needs ca.pem. Keep ca.key off the nodes.");
    Ok(())
}

/// The file name and parameters of each requested certificate.
fn wanted(args: &InitArgs) -> Result<Vec<(String, CertificateParams)>> {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let mut wanted = Vec::new();
    for node in &args.nodes {
        let hosts: Vec<&str> = node
            .split(',')
            .map(str::trim)
            .filter(|host| !host.is_empty())
            .map(without_port)
            .collect();
        let is_host = |host: &&str| {
            host.chars()
                .all(|letter| letter.is_ascii_alphanumeric() || "-_.:*".contains(letter))
        };
        let name = hosts
            .first()
            .filter(|_| hosts.iter().all(is_host))
            .with_context(|| format!("{node:?} is not a host name or an IP address"))?;
        let all: BTreeSet<String> = hosts.iter().chain(&LOOPBACK).map(ToString::to_string).collect();
        // A node's common name cannot match a user, because user names have no colon.
        let mut params = params(&format!("node:{name}"), all.into_iter().collect(), args.days)?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        wanted.push(((*name).to_owned(), params));
    }
    for user in &args.client {
        ensure!(
            !user.is_empty() && !user.contains(['/', ':']),
            "{user:?} is not a valid user name for a certificate: it must not be empty or contain '/' or ':'"
        );
        let mut params = params(user, Vec::new(), args.days)?;
        params.extended_key_usages = vec![ClientAuth];
        wanted.push((format!("client-{user}"), params));
    }
    let mut names = BTreeSet::from(["ca"]);
    for (name, _) in &wanted {
        ensure!(names.insert(name), "two certificates would be named {name}.pem");
    }
    Ok(wanted)
}

/// Strips a port, so that addresses can be pasted from `--peers`.
fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() && (name.ends_with(']') || !name.contains(':')) => {
            name
        }
        _ => host,
    }
    .trim_matches(['[', ']'])
}

/// Loads the CA from `dir`, or creates it.
fn ca(dir: &Path) -> Result<Issuer<'static, KeyPair>> {
    let (key_file, exists) = (dir.join("ca.key"), dir.join("ca.pem").exists());
    let key = if exists {
        let pem = fs::read_to_string(&key_file)
            .with_context(|| format!("read {}, which signs new certificates", key_file.display()))?;
        KeyPair::from_pem(&pem).with_context(|| format!("read {}", key_file.display()))?
    } else {
        check_no_key(dir, "ca")?;
        KeyPair::generate().context("make a key")?
    };
    // The name follows from the key, so it is the same in a later run and differs between clusters.
    let id: String = key
        .public_key_raw()
        .iter()
        .rev()
        .take(6)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let mut params = params(&format!("Quorate CA {id}"), Vec::new(), CA_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    if !exists {
        write_pair(dir, "ca", &params.self_signed(&key)?.pem(), &key)?;
    }
    Ok(Issuer::new(params, key))
}

/// A key without a certificate is not from a complete run, and may be the operator's only copy.
fn check_no_key(dir: &Path, name: &str) -> Result<()> {
    let file = dir.join(format!("{name}.key"));
    ensure!(
        !file.exists(),
        "{} exists without {name}.pem; move it away, or use another --dir",
        file.display()
    );
    Ok(())
}

/// Verifies a certificate as a node would. Those of nodes are valid for clients too.
fn verify(certificate: &[u8], ca_file: &Path) -> Result<()> {
    let verified =
        quorate_tls::roots(&read(ca_file)?).and_then(|roots| quorate_tls::verify_client(certificate, roots));
    verified.map_err(|cause| anyhow!("{} does not verify the certificate: {cause}", ca_file.display()))
}

fn read(file: &Path) -> Result<Vec<u8>> {
    fs::read(file).with_context(|| format!("read {}", file.display()))
}

fn params(common_name: &str, hosts: Vec<String>, days: u32) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // Another machine's clock may be behind.
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = (SystemTime::now() + DAY * days).into();
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn write_pair(dir: &Path, name: &str, certificate: &str, key: &KeyPair) -> Result<()> {
    for (ending, text, mode) in [
        ("key", key.serialize_pem().as_str(), 0o600),
        ("pem", certificate, 0o644),
    ] {
        let file = dir.join(format!("{name}.{ending}"));
        let opened = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode)
            .open(&file);
        opened
            .and_then(|mut opened| {
                // The mode above applies only to a new file. Not every file system has modes.
                if ending == "key" {
                    let _ = opened.set_permissions(Permissions::from_mode(mode));
                }
                opened.write_all(text.as_bytes())
            })
            .with_context(|| format!("write {}", file.display()))?;
        println!("wrote {}", file.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_port_is_left_out_of_a_name() {
        let hosts = ["a:7401", "a", "10.0.0.1:1", "[::1]:7401", "fe80::1"].map(super::without_port);
        assert_eq!(hosts, ["a", "a", "10.0.0.1", "::1", "fe80::1"]);
    }
}
