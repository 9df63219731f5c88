//! Certificates that are renewed, refused or about to expire, and the certificate of the client ports.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use quorate_client::{Client, CriticalGroup, Tls};
use quorate_test_cluster::{Cluster, free_port};
use quorate_tests::wrong_clock::{Clock, FILE_VARIABLE, WrongClock};
use quorate_tests::{alive, faults};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::net::TcpStream;

use super::tls::{Files, answer};
use super::{log, logged};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new(name: &str, days: u32) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = (SystemTime::now() + DAY * days).into();
        Ok(Self(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    /// Writes `NAME.pem` and `NAME.key`: those of a node on this machine, apart from the change. Returns the certificate.
    fn issue(&self, files: &Files, name: &str, change: impl Fn(&mut CertificateParams)) -> Result<Vec<u8>> {
        let mut params = CertificateParams::new(["localhost", "127.0.0.1"].map(str::to_owned))?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        change(&mut params);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.0)?;
        fs::write(files.path(&format!("{name}.pem")), certificate.pem())?;
        fs::write(files.path(&format!("{name}.key")), key.serialize_pem())?;
        Ok(certificate.der().to_vec())
    }

    /// The certificate that a port presents for a host, if this CA has signed it.
    async fn served(&self, host: &str, port: u16) -> Option<Vec<u8>> {
        let connector = quorate_tls::Connector::new(quorate_tls::roots(self.0.pem().as_bytes()).ok()?, None);
        let tcp = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        let stream = connector.connect(&format!("{host}:0"), tcp).await.ok()?;
        Some(stream.get_ref().1.peer_certificates()?[0].to_vec())
    }

    async fn until_served(&self, cluster: &Cluster, host: &str, certificate: &[u8]) -> Result<()> {
        for node in 0..cluster.node_count() {
            let is_served =
                async || (self.served(host, cluster.ports(node).client).await? == certificate).then_some(());
            cluster.wait_until("the certificate", is_served).await?;
        }
        Ok(())
    }
}

/// The files of a node, from a CA of the test.
fn files_of(ca: &Ca) -> Result<(Files, Vec<u8>)> {
    let files = Files::new()?;
    fs::write(files.path("ca.pem"), ca.0.pem())?;
    let certificate = ca.issue(&files, "localhost", |_| {})?;
    Ok((files, certificate))
}

fn named(host: &str) -> impl Fn(&mut CertificateParams) {
    move |params| {
        params.subject_alt_names = CertificateParams::new([host.to_owned()])
            .unwrap()
            .subject_alt_names;
    }
}

async fn reload(cluster: &Cluster) -> Result<()> {
    let reloads = || log(cluster, 0).matches(" reloaded").count();
    let (before, process) = (reloads(), cluster.process_id(0).context("it runs")?);
    std::process::Command::new("sh")
        .args(["-c", &format!("kill -HUP {process}")])
        .status()?;
    cluster
        .wait_until("a reload", async || (reloads() > before).then_some(()))
        .await
}

/// Waits until the first node has a finding of this kind with this text, or with None until it has none.
async fn until_finding(cluster: &Cluster, kind: &str, text: Option<&str>) -> Result<()> {
    let is_so = async || {
        let findings = cluster.details(0).await.ok()?.findings;
        match (findings.iter().find(|finding| finding.kind == kind), text) {
            (Some(finding), Some(text)) => finding.problem.contains(text).then_some(()),
            (found, _) => (found.is_none() && text.is_none()).then_some(()),
        }
    };
    cluster.wait_until(&format!("{kind}: {text:?}"), is_so).await
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_files_are_loaded_from_a_swapped_symlink_and_one_by_one() -> Result<()> {
    let ca = Ca::new("ca", 900)?;
    let (files, _) = files_of(&ca)?;
    // As Kubernetes updates a volume.
    let swap = |directory: &str| {
        fs::create_dir(files.path(directory))?;
        let certificate = ca.issue(&files, &format!("{directory}/tls"), |_| {})?;
        symlink(directory, files.path("..new"))?;
        fs::rename(files.path("..new"), files.path("..data"))?;
        anyhow::Ok(certificate)
    };
    swap("first")?;
    for ending in ["pem", "key"] {
        let link = files.path(&format!("localhost.{ending}"));
        fs::remove_file(&link)?;
        symlink(format!("..data/tls.{ending}"), link)?;
    }
    let cluster = files.cluster(1).start().await?;
    let second = swap("second")?;
    ca.until_served(&cluster, "localhost", &second).await?;

    let third = ca.issue(&files, "third", |_| {})?;
    fs::copy(files.path("third.pem"), files.path("localhost.pem"))?;
    until_finding(&cluster, "certificate-refused", Some("does not belong")).await?;
    assert_eq!(
        ca.served("localhost", cluster.ports(0).client).await,
        Some(second)
    );
    fs::copy(files.path("third.key"), files.path("localhost.key"))?;
    ca.until_served(&cluster, "localhost", &third).await?;
    until_finding(&cluster, "certificate-refused", None).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_peers_would_refuse_is_not_loaded() -> Result<()> {
    let (ca, other) = (Ca::new("ca", 900)?, Ca::new("other", 900)?);
    let (files, working) = files_of(&ca)?;
    let cluster = files.cluster(1).start().await?;
    let now = SystemTime::now();
    type Change<'a> = &'a dyn Fn(&mut CertificateParams);
    let cases: [(&Ca, Change<'_>, &str); 6] = [
        (&other, &|_| {}, "unknown CA"),
        (&ca, &|it| it.not_after = (now - DAY).into(), "it expired at"),
        (&ca, &|it| it.not_before = (now + DAY).into(), "not valid before"),
        (
            &ca,
            &|it| it.extended_key_usages = vec![ServerAuth],
            "not valid for a client",
        ),
        (
            &ca,
            &|it| it.extended_key_usages = vec![ClientAuth],
            "server authentication",
        ),
        (&ca, &named("elsewhere"), "not for 127.0.0.1"),
    ];
    for (ca_of_case, change, why) in cases {
        ca_of_case.issue(&files, "localhost", change)?;
        reload(&cluster).await?;
        logged(&cluster, 0, why).await?;
        until_finding(&cluster, "certificate-refused", Some(why)).await?;
        assert_eq!(
            ca.served("localhost", cluster.ports(0).client).await.as_ref(),
            Some(&working)
        );
    }
    fs::remove_file(files.path("localhost.key"))?;
    until_finding(
        &cluster,
        "certificate-refused",
        Some("localhost.key: No such file"),
    )
    .await?;

    // It is loaded when its time has come.
    let soon = SystemTime::now() + Duration::from_secs(4);
    let early = ca.issue(&files, "localhost", |it| it.not_before = soon.into())?;
    ca.until_served(&cluster, "localhost", &early).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_renews_a_certificate_that_was_never_fit_for_peers() -> Result<()> {
    let ca = Ca::new("ca", 900)?;
    let (files, _) = files_of(&ca)?;
    let mut cluster = files.cluster(1).start().await?;
    let for_servers = || {
        ca.issue(&files, "localhost", |it| {
            it.extended_key_usages = vec![ServerAuth];
        })
    };
    cluster.kill(0).await?;
    for_servers()?;
    cluster.restart(0).await?;
    ca.until_served(&cluster, "localhost", &for_servers()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_is_changed_in_three_steps_and_no_connection_is_dropped() -> Result<()> {
    let (old, new) = (Ca::new("old", 10)?, Ca::new("new", 900)?);
    let (files, _) = files_of(&old)?;
    let mut cluster = files.cluster(3).start().await?;
    let trusts_old = cluster.client().await?;
    trusts_old.declare_queue("jobs").send().await?;
    until_finding(&cluster, "certificate-expiry", Some("ca.pem that expires")).await?;

    fs::write(files.path("ca.pem"), old.0.pem() + &new.0.pem())?;
    cluster.set_client(files.client());
    for node in 0..3 {
        logged(&cluster, node, "certificates reloaded").await?;
    }
    let renewed = new.issue(&files, "localhost", |_| {})?;
    new.until_served(&cluster, "localhost", &renewed).await?;
    fs::write(files.path("ca.pem"), new.0.pem())?;
    until_finding(&cluster, "certificate-expiry", None).await?;

    trusts_old
        .cluster()
        .status_of(&cluster.endpoint(cluster.leader().await?))
        .await?;
    faults::replace_leader(&mut cluster).await?;
    alive::serves(&cluster.client().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiry_is_announced_until_the_certificate_is_renewed() -> Result<()> {
    let ca = Ca::new("ca", 900)?;
    let (files, _) = files_of(&ca)?;
    let (web, end) = (free_port()?, SystemTime::now() + DAY * 29);
    ca.issue(&files, "localhost", |it| it.not_after = end.into())?;
    let cluster = files
        .cluster(1)
        .setting("web-port", web.to_string())
        .start()
        .await?;
    let check = async |within: &str| {
        let request = format!("GET /api/health/checks/certificate-expiration/{within} HTTP/1.0\r\n\r\n");
        anyhow::Ok(answer(files.connect(web, None).await?, request.as_bytes()).await[9..12].to_owned())
    };
    until_finding(&cluster, "certificate-expiry", Some("localhost.pem that expires")).await?;
    let (_, metrics) = cluster.http(0, "/metrics").await?;
    let seconds = end.duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    assert!(metrics.contains(&format!(
        "quorate_certificate_expiry_seconds{{certificate=\"node\"}} {seconds}"
    )));
    assert!(metrics.contains("quorate_node_finding{kind=\"certificate-expiry\"} 1"));
    for (within, status) in [
        ("28/days", "200"),
        ("4/weeks", "200"),
        ("1/months", "503"),
        ("4294967295/years", "503"),
        ("-1/days", "400"),
        ("1/hours", "400"),
    ] {
        assert_eq!(check(within).await?, status, "{within}");
    }

    ca.issue(&files, "localhost", |it| it.not_after = (end + DAY * 2).into())?;
    until_finding(&cluster, "certificate-expiry", None).await?;
    assert_eq!(check("1/months").await?, "200");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_is_safe_to_stop_while_the_others_have_expired_certificates() -> Result<()> {
    let ca = Ca::new("ca", 900)?;
    let (files, _) = files_of(&ca)?;
    let valid_for = |days: u32| {
        let end = SystemTime::now() + DAY * days;
        ca.issue(&files, "localhost", |it| it.not_after = end.into())
    };
    valid_for(5)?;
    let library = WrongClock::build()?;
    let clock = Clock::create(files.path("clock").as_ref())?;
    let builder = (0..3).fold(files.cluster(3), |builder, node| {
        let builder = builder.env_of(node, "LD_PRELOAD", library.library());
        builder.env_of(node, FILE_VARIABLE, clock.path())
    });
    let cluster = builder.start().await?;
    let (client, node) = (cluster.client().await?, cluster.status(0).await?.node_id);
    let until = async |what: &str, is_so: fn(&[CriticalGroup]) -> bool| {
        let check = async || is_so(&client.cluster().critical_groups(node).await.ok()?).then_some(());
        cluster.wait_until(what, check).await
    };
    until("the node to be safe to stop", <[_]>::is_empty).await?;
    clock.set_wall((DAY * 6).as_millis().try_into()?)?;
    until("the certificates to be named", |groups| {
        groups.iter().any(|it| it.problem.contains("expired certificate"))
    })
    .await?;
    valid_for(90)?;
    until("the renewal to count", <[_]>::is_empty).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_ports_have_a_certificate_of_their_own() -> Result<()> {
    let (ca, public) = (Ca::new("ca", 900)?, Ca::new("public", 900)?);
    let (files, of_node) = files_of(&ca)?;
    let issue = |host: &str, days: u32| {
        public.issue(&files, "public", |params| {
            params.subject_alt_names = CertificateParams::new([host, "127.0.0.1"].map(str::to_owned))
                .unwrap()
                .subject_alt_names;
            params.extended_key_usages = vec![ServerAuth];
            params.not_after = (SystemTime::now() + DAY * days).into();
        })
    };
    let (first, web) = (issue("mq.example", 90)?, free_port()?);
    let cluster = files
        .cluster(3)
        .setting("tls-client-ports-cert", files.path("public.pem"))
        .setting("tls-client-ports-key", files.path("public.key"))
        .setting_of(0, "web-port", web.to_string())
        .client(Client::builder().tls(Tls::with_ca(public.0.pem())?))
        .start()
        .await?;
    alive::serves(&cluster.client().await?).await?;
    assert_eq!(public.served("mq.example", web).await, Some(first));
    assert_eq!(
        ca.served("127.0.0.1", cluster.ports(0).http).await.as_ref(),
        Some(&of_node)
    );
    assert_eq!(ca.served("localhost", web).await, Some(of_node));
    // The HTTP API asks the other nodes over their peer ports.
    let request = b"GET /api/healthchecks/node/NAME HTTP/1.0\r\n\r\n";
    let request = String::from_utf8_lossy(request).replace("NAME", &cluster.status(0).await?.members[1].name);
    let relayed = answer(files.connect(web, None).await?, request.as_bytes()).await;
    assert!(relayed.contains(" 200 "), "{relayed}");

    issue("other.example", 90)?;
    until_finding(&cluster, "certificate-refused", Some("none of the names in use")).await?;
    // That refusal does not hold the node's certificate back.
    ca.until_served(&cluster, "localhost", &ca.issue(&files, "localhost", |_| {})?)
        .await?;
    public
        .until_served(&cluster, "mq.example", &issue("mq.example", 7)?)
        .await?;
    until_finding(&cluster, "certificate-expiry", Some("public.pem that expires")).await
}
