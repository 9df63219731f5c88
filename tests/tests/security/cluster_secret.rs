//! The cluster secret: who may join, and how the secret changes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use quorate_client::{Client, Reason};
use quorate_test_cluster::{Builder, Cluster};
use quorate_tests::{faults, program};
use quorate_tls::ClusterSecret;
use tempfile::TempDir;
use tokio::net::TcpStream;

use super::tls::Files;
use super::{log, logged, reason};
use crate::amqp::PATIENCE;

/// A file of the secret for each node, all with the same one at first.
pub(crate) struct Secrets {
    directory: TempDir,
    pub(crate) first: ClusterSecret,
}

impl Secrets {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            directory: tempfile::tempdir()?,
            first: ClusterSecret::generate(),
        })
    }

    /// Nodes that listen on every address. An older release ignores the variable.
    pub(crate) fn on_a_network(&self, count: usize) -> Result<Builder> {
        let mut builder = Cluster::builder(count)
            .setting("bind", "0.0.0.0")
            .setting("advertise-host", "127.0.0.1");
        for node in 0..count {
            self.give(node, &self.first)?;
            builder = builder.env_of(node, "QUORATE_CLUSTER_SECRET_FILE", self.file(node));
        }
        Ok(builder)
    }

    pub(crate) fn give(&self, node: usize, secret: &ClusterSecret) -> Result<()> {
        Ok(fs::write(self.file(node), secret.expose())?)
    }

    pub(crate) fn file(&self, node: usize) -> PathBuf {
        self.directory.path().join(node.to_string())
    }
}

pub(crate) fn operator(secret: &ClusterSecret) -> quorate_client::Builder {
    Client::builder().api_token(&secret.operator_token())
}

pub(crate) async fn pending_secret(cluster: &Cluster, node: usize) -> Result<Option<String>> {
    let findings = cluster.details(node).await?.findings.into_iter();
    let mut pending = findings.filter(|finding| finding.kind == "secret-pending");
    Ok(pending.next().map(|finding| finding.problem))
}

/// Starts a node on loopback that lists the cluster's nodes, and waits until one of them has refused it.
pub(crate) async fn refuses_a_stranger(cluster: &Cluster, secret: &str, why: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let own = quorate_test_cluster::free_port()?;
    let ports = (0..cluster.node_count()).map(|node| cluster.ports(node).peer);
    let peers = Vec::from_iter(ports.chain([own]).map(|port| format!("127.0.0.1:{port}")));
    let refusals = || log(cluster, 0).matches(why).count();
    let before = refusals();
    let _stranger = tokio::process::Command::new(program::path()?)
        .args([
            "serve",
            "--auto-join",
            "--client-port=0",
            "--http-port=0",
            "--log=error",
        ])
        .args([
            format!("--peer-port={own}"),
            format!("--peers={}", peers.join(",")),
        ])
        .env("QUORATE_CLUSTER_SECRET", secret)
        .current_dir(directory.path())
        .kill_on_drop(true)
        .spawn()?;
    cluster
        .wait_until(why, async || (refusals() > before).then_some(()))
        .await?;
    let added = cluster
        .client()
        .await?
        .cluster()
        .add(format!("127.0.0.1:{own}"))
        .await;
    ensure!(added.is_err(), "an administrator has added the stranger");
    let members = cluster.status(cluster.leader().await?).await?.members;
    ensure!(members.len() == cluster.node_count(), "{members:?}");
    Ok(())
}

#[test]
fn a_node_on_a_network_writes_nothing_without_a_usable_secret() -> Result<()> {
    let directory = tempfile::tempdir()?;
    program::at(
        "",
        &[
            "tls",
            "init",
            "a",
            "--dir",
            &directory.path().join("tls").display().to_string(),
        ],
    )?
    .exits(0)?;
    fs::write(directory.path().join("short"), "too short\n")?;
    fs::write(directory.path().join("binary"), [0x80; 40])?;
    let tls = "--tls-ca=tls/ca.pem --tls-cert=tls/a.pem --tls-key=tls/a.key";
    for (flags, told) in [
        ("--open", "quorate secret new"),
        ("--cluster-secret-file=short", "at least 32 characters"),
        ("--cluster-secret-file=binary", "one line of text"),
        ("--cluster-secret-file=tls/ca.pem", "must be one line"),
        ("--cluster-secret-file=missing", "missing: cannot read"),
        (&format!("{tls} --tls-optional=peer"), "remove `peer`"),
    ] {
        let output = Command::new(program::path()?)
            .args(["serve", "--bind=0.0.0.0", "--data=data"])
            .args(flags.split(' '))
            .current_dir(directory.path())
            .output()?;
        let error = String::from_utf8(output.stderr)?;
        ensure!(
            output.status.code() == Some(2) && error.contains(told),
            "{flags}: {error}"
        );
        ensure!(!directory.path().join("data").exists(), "{flags}");
    }
    Ok(())
}

#[test]
fn secret_new_writes_a_private_file_once() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("cluster.secret");
    let new = || program::at("", &["secret", "new", &file.display().to_string()]);
    new()?.exits(0)?;
    let first = fs::read_to_string(&file)?;
    ensure!(first.parse::<ClusterSecret>().is_ok());
    assert_eq!(fs::metadata(&file)?.permissions().mode() & 0o777, 0o600);
    new()?.exits(0)?;
    assert_eq!(fs::read_to_string(&file)?, first);

    fs::write(&file, "")?;
    new()?.exits(2)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_node_with_the_secret_joins_also_an_open_cluster() -> Result<()> {
    let secrets = Secrets::new()?;
    let builder = secrets.on_a_network(3)?.setting("open", "true");
    // As an editor on Windows saves it.
    fs::write(
        secrets.file(1),
        format!("\u{feff}{} \r\n", secrets.first.expose()),
    )?;
    let mut cluster = builder.setting("auto-join", "true").start().await?;
    refuses_a_stranger(&cluster, "", "this port needs the cluster secret").await?;
    refuses_a_stranger(
        &cluster,
        ClusterSecret::generate().expose(),
        "another cluster secret",
    )
    .await?;

    // Silent strangers take every slot of the peer ports.
    let mut silent = Vec::new();
    for node in [0, 1] {
        for _ in 0..300 {
            silent.push(TcpStream::connect(("127.0.0.1", cluster.ports(node).peer)).await?);
        }
    }
    cluster.kill(2).await?;
    cluster.wipe(2)?;
    cluster.restart(2).await?;
    cluster.ready().await?;
    ensure!(!cluster.logs().contains("closing new connections"));

    let backup = secrets.directory.path().join("backup");
    program::run(&cluster, &["cluster", "backup", &backup.display().to_string()])?.exits(0)?;
    let written = [
        cluster.logs(),
        String::from_utf8_lossy(&fs::read(backup)?).into_owned(),
    ];
    ensure!(written.iter().all(|text| !text.contains(secrets.first.expose())));
    Ok(())
}

/// A new cluster passes through the machine versions of the releases that had no secret.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_accepts_no_plain_text_under_an_older_machine_version() -> Result<()> {
    let secrets = Secrets::new()?;
    let builder = secrets.on_a_network(1)?.client(operator(&secrets.first));
    let mut cluster = builder.setting(crate::upgrade::HOLD, "6").start().await?;
    cluster.restart(0).await?;
    cluster.ready().await?;
    refuses_a_stranger(&cluster, "", "this port needs the cluster secret").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_secret_replaces_the_former_one_when_every_member_has_it() -> Result<()> {
    let secrets = Secrets::new()?;
    let (former, new) = (&secrets.first, ClusterSecret::generate());
    let mut cluster = secrets.on_a_network(3)?.client(operator(former)).start().await?;
    for node in 0..3 {
        cluster
            .client()
            .await?
            .declare_queue(format!("before-{node}"))
            .send()
            .await?;
        secrets.give(node, &new)?;
        cluster.restart(node).await?;
        if node == 0 {
            // The node remembers the former secret.
            cluster.restart(node).await?;
            logged(&cluster, 0, "run with the new one: node-").await?;
            cluster.ready().await?;
            ensure!(pending_secret(&cluster, 0).await?.is_some());
        }
        cluster.ready().await?;
    }

    cluster.set_client(operator(&new));
    for node in 0..3 {
        logged(&cluster, node, "the former one is no longer valid").await?;
        assert_eq!(pending_secret(&cluster, node).await?, None);
    }
    cluster.restart(0).await?;
    cluster.ready().await?;
    let with_former = operator(former).endpoints(cluster.endpoints()).connect_lazy()?;
    assert_eq!(reason(with_former.describe_access().await)?, Reason::LoginRefused);
    refuses_a_stranger(&cluster, former.expose(), "another cluster secret").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_of_the_former_secret_ends_with_it() -> Result<()> {
    let secrets = Secrets::new()?;
    let new = ClusterSecret::generate();
    let mut cluster = secrets
        .on_a_network(3)?
        .client(operator(&secrets.first))
        .start()
        .await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    for node in [0, 1] {
        secrets.give(node, &new)?;
        cluster.restart(node).await?;
        cluster.ready().await?;
    }
    let with_new = format!("--cluster-secret-file={}", secrets.file(0).display());
    let names_the_refusal = async || {
        faults::lead(&cluster, &client, 2).await?;
        for command in [["cluster", "status"], ["user", "list"]] {
            let told = program::run(&cluster, &[&command[..], &[&with_new]].concat())?.exits(1)?;
            ensure!(told.error.contains("the cluster secret is not"), "{told:?}");
        }
        Ok(())
    };
    cluster
        .wait_until_ok("the leader's refusal", names_the_refusal)
        .await?;
    faults::lead(&cluster, &client, 0).await?;
    let mut consumer = client.consume("jobs").open().await?;
    secrets.give(2, &new)?;
    cluster.restart(2).await?;
    let ended = tokio::time::timeout(PATIENCE, consumer.next()).await?;
    assert_eq!(
        reason(ended.context("it gives no reason")?)?,
        Reason::LoginRefused
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_with_another_secret_forms_no_cluster_at_a_members_address() -> Result<()> {
    let secrets = Secrets::new()?;
    let mut cluster = secrets
        .on_a_network(3)?
        .client(operator(&secrets.first))
        .start()
        .await?;
    cluster.kill(2).await?;
    let directory = tempfile::tempdir()?;
    let log = directory.path().join("log");
    let _node = tokio::process::Command::new(program::path()?)
        .args(["serve", "--standalone", "--bind=0.0.0.0", "--http-port=0"])
        .arg(format!("--client-port={}", cluster.ports(2).client))
        .arg(format!("--peer-port={}", cluster.ports(2).peer))
        .current_dir(directory.path())
        .stderr(fs::File::create(&log)?)
        .kill_on_drop(true)
        .spawn()?;
    let decided = async || {
        let log = fs::read_to_string(&log).ok()?;
        ["forming no cluster", "formed a cluster"]
            .into_iter()
            .find(|text| log.contains(text))
    };
    assert_eq!(
        cluster.wait_until("a decision", decided).await?,
        "forming no cluster"
    );

    // It cannot know while the members are down. Then it says so when they return.
    cluster.kill_together(&[0, 1]).await?;
    let has_formed = async || {
        fs::read_to_string(&log)
            .ok()?
            .contains("formed a cluster")
            .then_some(())
    };
    cluster.wait_until("a second cluster", has_formed).await?;
    cluster.restart(0).await?;
    let secret = fs::read_to_string(directory.path().join("quorate-data/CLUSTER_SECRET"))?;
    let (endpoint, own) = (cluster.endpoint(2), operator(&secret.parse().unwrap()));
    let own = own.endpoint(&endpoint).connect_lazy()?;
    let reports = async || {
        let findings = own.cluster().details_of(&endpoint).await.ok()?.findings;
        findings
            .iter()
            .any(|finding| finding.kind == "foreign-caller")
            .then_some(())
    };
    cluster.wait_until("a finding", reports).await?;
    Ok(())
}

/// The lost nodes have missed the change of the secret.
#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_cluster_stops_the_lost_nodes_that_have_a_former_secret() -> Result<()> {
    let secrets = Secrets::new()?;
    let mut cluster = secrets.on_a_network(3)?.setting("open", "true").start().await?;
    cluster.kill_together(&[0, 1, 2]).await?;
    secrets.give(0, &ClusterSecret::generate())?;
    cluster.start_with(0, &["--force-new-cluster"]).await?;
    logged(&cluster, 0, "the former one is no longer valid").await?;
    cluster.restart(0).await?;
    cluster.ready().await?;

    // It may exit before this has seen it listen.
    if cluster.restart(1).await.is_ok() {
        assert_eq!(cluster.wait_exit(1).await?.code(), Some(11));
    }
    ensure!(cluster.node_dir(1).join("SUPERSEDED").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_start_with_a_secret_does_not_shut_a_node_out_of_a_cluster_without_one() -> Result<()> {
    let secrets = Secrets::new()?;
    secrets.give(0, &secrets.first)?;
    let mut cluster = Cluster::start(3).await?;
    let file = secrets.file(0).display().to_string();
    cluster.kill(0).await?;
    cluster.start_with(0, &["--cluster-secret-file", &file]).await?;
    logged(&cluster, 0, "does not have this node's cluster secret").await?;

    cluster.restart(0).await?;
    cluster.ready().await?;
    faults::lead(&cluster, &cluster.client().await?, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistaken_secret_of_a_new_node_does_not_become_a_former_one() -> Result<()> {
    let secrets = Secrets::new()?;
    let mut cluster = secrets
        .on_a_network(3)?
        .client(operator(&secrets.first))
        .start()
        .await?;
    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.wipe(0)?;
    for secret in [&ClusterSecret::generate(), &secrets.first] {
        secrets.give(0, secret)?;
        cluster.restart(0).await?;
    }
    let pending = cluster.wait_until_ok("its findings", async || pending_secret(&cluster, 0).await);
    assert_eq!(pending.await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_certificates_keeps_the_former_secret_until_every_member_has_the_new_one() -> Result<()> {
    let (secrets, files, new) = (Secrets::new()?, Files::new()?, ClusterSecret::generate());
    let mut builder = files.cluster(3);
    for node in 0..3 {
        secrets.give(node, &secrets.first)?;
        builder = builder.env_of(node, "QUORATE_CLUSTER_SECRET_FILE", secrets.file(node));
    }
    let mut cluster = builder.start().await?;
    for node in 0..3 {
        secrets.give(node, &new)?;
        cluster.restart(node).await?;
        cluster.ready().await?;
        if node == 0 {
            logged(&cluster, 0, "run with the new one: node-").await?;
        }
    }
    logged(&cluster, 0, "the former one is no longer valid").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_could_not_reach_a_member_is_not_added_during_a_change() -> Result<()> {
    let (secrets, new) = (Secrets::new()?, ClusterSecret::generate());
    let mut cluster = secrets
        .on_a_network(3)?
        .client(operator(&secrets.first))
        .start()
        .await?;
    for node in 0..3 {
        secrets.give(node, &new)?;
    }
    cluster.restart(0).await?;
    cluster.ready().await?;
    let client = cluster.client().await?;
    faults::lead(&cluster, &client, 0).await?;
    cluster.kill(2).await?;
    cluster.wipe(2)?;
    cluster.restart(2).await?;
    let peer = format!("127.0.0.1:{}", cluster.ports(2).peer);
    // Node 1 could not reach it at all, and says so if it has taken the lead meanwhile.
    let is_refused = async || match client.cluster().add(&peer).await {
        Ok(_) => panic!("it was added"),
        Err(refused) => (refused.to_string().contains("with the former one first")).then_some(()),
    };
    cluster.wait_until("a refusal", is_refused).await?;

    secrets.give(2, &secrets.first)?;
    cluster.restart(2).await?;
    cluster
        .wait_until_ok("its addition", async || Ok(client.cluster().add(&peer).await?))
        .await?;
    cluster.ready().await
}
