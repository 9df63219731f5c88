//! TLS on every port, and the errors that each side reports when it fails.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use quorate_client::{Builder, Client, Role, Tls};
use quorate_test_cluster::{Cluster, free_port};
use quorate_tests::{alive, faults, program};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::logged;
use crate::amqp::{AmqpCluster, PATIENCE};

/// What `quorate tls init` writes for the node `localhost` and the client `ann`.
pub(super) struct Files(TempDir);

impl Files {
    pub(super) fn new() -> Result<Self> {
        let files = Self(tempfile::tempdir()?);
        program::at(
            "",
            &[
                "tls",
                "init",
                "localhost",
                "--client",
                "ann",
                "--dir",
                &files.path(""),
            ],
        )?
        .exits(0)?;
        Ok(files)
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    fn settings(&self, optional: &str) -> [(&str, String); 4] {
        [
            ("tls-cert", self.path("localhost.pem")),
            ("tls-key", self.path("localhost.key")),
            ("tls-ca", self.path("ca.pem")),
            ("tls-optional", optional.to_owned()),
        ]
    }

    pub(super) fn cluster(&self, count: usize) -> quorate_test_cluster::Builder {
        let builder = Cluster::builder(count).client(self.client());
        self.settings("http")
            .into_iter()
            .fold(builder, |builder, (key, value)| builder.setting(key, value))
    }

    fn tls(&self) -> Tls {
        Tls::with_ca(self.read("ca.pem")).unwrap()
    }

    pub(super) fn client(&self) -> Builder {
        Client::builder().tls(self.tls())
    }

    /// A TLS connection to a port, with the certificate of this name.
    pub(super) async fn connect(
        &self,
        port: u16,
        identity: Option<&str>,
    ) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>> {
        let identity = identity.map(|name| {
            quorate_tls::identity(
                &self.read(&format!("{name}.pem")),
                &self.read(&format!("{name}.key")),
            )
            .unwrap()
        });
        let connector =
            quorate_tls::Connector::new(quorate_tls::roots(&self.read("ca.pem")).unwrap(), identity);
        Ok(connector
            .connect("localhost:0", TcpStream::connect(("127.0.0.1", port)).await?)
            .await?)
    }
}

/// Sends bytes, and returns the first that come back, or how the connection ended.
pub(super) async fn answer(mut socket: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) -> String {
    let mut buffer = vec![0; 4096];
    let exchange = async {
        socket.write_all(bytes).await?;
        socket.flush().await?;
        socket.read(&mut buffer).await
    };
    match tokio::time::timeout(PATIENCE, exchange)
        .await
        .expect("it is answered or closed")
    {
        Ok(count) => String::from_utf8_lossy(&buffer[..count]).into_owned(),
        Err(error) => format!("failed: {error}"),
    }
}

async fn failure(client: Builder, cluster: &Cluster) -> Result<String> {
    let client = client
        .endpoints(cluster.endpoints())
        .probe_timeout(PATIENCE)
        .connect_timeout(PATIENCE)
        .connect_lazy()?;
    let status = client.cluster().status_of(&cluster.endpoint(0)).await;
    Ok(status.err().context("it connected")?.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_moves_to_tls_one_node_at_a_time() -> Result<()> {
    let (files, mut cluster) = (Files::new()?, Cluster::start(3).await?);
    let plain = cluster.client().await?;
    for (optional, client) in [
        ("peer,client,http", &plain),
        (
            "http",
            &files.client().endpoints(cluster.endpoints()).connect_lazy()?,
        ),
    ] {
        for node in 0..3 {
            for (key, value) in files.settings(optional) {
                cluster.set_setting(node, key, value);
            }
            cluster.terminate(node).await?;
            cluster.restart(node).await?;
            cluster.ready().await?;
            alive::serves(client).await?;
        }
        cluster.set_client(files.client());
    }
    let said = failure(Client::builder(), &cluster).await?;
    ensure!(said.contains("this port needs TLS"), "{said}");
    faults::replace_leader(&mut cluster).await?;
    alive::serves(&cluster.client().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_peer_port_answers_a_node_certificate_and_nothing_else() -> Result<()> {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let (files, foreign) = (Files::new()?, Files::new()?);
    for ending in ["pem", "key"] {
        fs::copy(
            foreign.path(&format!("localhost.{ending}")),
            files.path(&format!("foreign.{ending}")),
        )?;
    }
    let cluster = files.cluster(1).start().await?;
    let port = cluster.ports(0).peer;
    // All calls between nodes are HTTP/2 on this port, and that begins with the server's SETTINGS.
    assert_eq!(
        answer(files.connect(port, Some("localhost")).await?, PREFACE)
            .await
            .as_bytes()[3],
        4
    );
    for (identity, why) in [
        (None, "has no certificate"),
        (Some("foreign"), "unknown CA"),
        (Some("client-ann"), "no node certificate"),
    ] {
        let answer = answer(files.connect(port, identity).await?, PREFACE).await;
        assert!(
            answer.is_empty() || answer.starts_with("failed"),
            "{identity:?}: {answer:?}"
        );
        logged(&cluster, 0, why).await?;
    }
    assert!(
        answer(TcpStream::connect(("127.0.0.1", port)).await?, PREFACE)
            .await
            .ends_with("this port needs TLS")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_peer_port_refuses_a_client_certificate_that_is_valid_for_every_use() -> Result<()> {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let ca = |name: &str| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params
    };
    let files = Files::new()?;
    let nodes = CertifiedIssuer::self_signed(ca("nodes"), KeyPair::generate()?)?;
    let clients = CertifiedIssuer::signed_by(ca("clients"), KeyPair::generate()?, &nodes)?;
    let trusted = [files.read("ca.pem"), nodes.pem().into_bytes()].concat();
    fs::write(files.path("ca.pem"), trusted)?;
    fs::write(files.path("clients.pem"), clients.pem())?;
    let cluster = files
        .cluster(1)
        .setting("tls-client-ca", files.path("clients.pem"));
    let cluster = cluster.start().await?;
    let host = || SanType::DnsName("web-7".try_into().unwrap());
    for (issuer, name, is_node) in [
        (&nodes, Some(host()), true),
        (&nodes, Some(SanType::IpAddress([10, 0, 0, 7].into())), true),
        (&nodes, None, false),
        (
            &nodes,
            Some(SanType::Rfc822Name("ann@example.com".try_into()?)),
            false,
        ),
        (
            &nodes,
            Some(SanType::URI("spiffe://example.com/ann".try_into()?)),
            false,
        ),
        (&clients, Some(host()), false),
    ] {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate()?);
        params.subject_alt_names.extend(name.clone());
        fs::write(
            files.path("other.pem"),
            params.signed_by(&key, issuer)?.pem() + &clients.pem(),
        )?;
        fs::write(files.path("other.key"), key.serialize_pem())?;
        let answer = answer(
            files.connect(cluster.ports(0).peer, Some("other")).await?,
            PREFACE,
        )
        .await;
        assert_eq!(
            answer.as_bytes().get(3) == Some(&4),
            is_node,
            "{name:?}: {answer:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_does_not_stand_in_for_a_wrong_password() -> Result<()> {
    let files = Files::new()?;
    let [line, redis, web] = [free_port()?, free_port()?, free_port()?];
    let ports = [("line-port", line), ("redis-port", redis), ("web-port", web)];
    let builder = (ports.iter()).fold(files.cluster(1), |builder, (key, port)| {
        builder.setting(key, port.to_string())
    });
    let cluster = builder.start().await?;
    let anonymous = cluster.client().await?;
    anonymous.add_user("ann", Some("unused"), Role::Admin).await?;
    let all = super::permissions([".*"; 3]);
    anonymous.set_permissions("ann", "/", Some(all)).await?;
    anonymous.declare_queue("jobs").send().await?;
    anonymous.set_auth_enabled(true).await?;
    for (port, request, refusal) in [
        (line, "PUBLISH jobs - 1\nx\n", "ERR"),
        (redis, "PUBLISH news x\r\n", "-"),
    ] {
        let mut socket = files.connect(port, Some("client-ann")).await?;
        for (sent, is_refused) in [(request, false), ("AUTH bob wrong\r\n", true), (request, true)] {
            let answer = answer(&mut socket, sent.as_bytes()).await;
            assert_eq!(answer.starts_with(refusal), is_refused, "{sent}: {answer}");
        }
    }
    // It is `bob:wrong`.
    for (login, status) in [("", " 200 "), ("Authorization: Basic Ym9iOndyb25n\r\n", " 401 ")] {
        for path in ["/api/v1/queues", "/api/queues"] {
            let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{login}\r\n");
            let answer = answer(files.connect(web, Some("client-ann")).await?, request.as_bytes()).await;
            assert!(answer.contains(status), "{path}: {answer}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_certificate_logs_in_over_grpc_and_amqp() -> Result<()> {
    certificate_logs_in_after(async |anonymous| {
        anonymous.delete_user("ann").await?;
        anonymous.add_user("ann", None, Role::Admin).await?;
        anonymous.set_auth_enabled(true).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_certificate_logs_in_an_imported_user_without_a_password() -> Result<()> {
    certificate_logs_in_after(async |anonymous| {
        // RabbitMQ stores this hash, of the empty password, for a user without one.
        let hash = "AAAAAN8/YZgEqS/bQFcZLcQ910jqd4rcUrxJjOgFJMAUuBEZ";
        let ann =
            serde_json::json!({ "users": [{ "name": "ann", "password_hash": hash, "tags": "administrator" }] });
        anonymous.import_definitions(ann.to_string(), false).await?;
        Ok(())
    })
    .await
}

/// `change` removes the password of `ann`, and makes the cluster require logins.
async fn certificate_logs_in_after(change: impl AsyncFnOnce(&Client) -> Result<()>) -> Result<()> {
    let files = Files::new()?;
    let cluster = AmqpCluster::of(files.cluster(1), 1).await?;
    let anonymous = cluster.nodes.client().await?;
    anonymous.add_user("root", Some("unused"), Role::Admin).await?;
    anonymous.add_user("ann", Some("unused"), Role::Admin).await?;
    // A client that prefers EXTERNAL would never send its password.
    let offered = answer(
        files.connect(cluster.ports[0], Some("client-ann")).await?,
        b"AMQP\0\0\x09\x01",
    )
    .await;
    assert!(offered.contains("PLAIN") && !offered.contains("EXTERNAL"));
    logged(&cluster.nodes, 0, "EXTERNAL was not offered").await?;
    change(&anonymous).await?;
    let run = |name: &str| {
        let [ca, cert, key] =
            ["ca.pem".to_owned(), format!("{name}.pem"), format!("{name}.key")].map(|file| files.path(&file));
        program::run(
            &cluster.nodes,
            &[
                "user",
                "list",
                "--tls-ca",
                &ca,
                "--tls-cert",
                &cert,
                "--tls-key",
                &key,
            ],
        )
    };
    run("client-ann")?.exits(0)?;
    assert!(run("localhost")?.exits(1)?.error.contains("common name"));

    let mut amqp = files.connect(cluster.ports[0], Some("client-ann")).await?;
    assert!(answer(&mut amqp, b"AMQP\0\0\x09\x01").await.contains("EXTERNAL"));
    let start_ok = b"\x01\0\0\0\0\0\x16\0\x0a\0\x0b\0\0\0\0\x08EXTERNAL\0\0\0\0\0\xce";
    assert_eq!(
        answer(&mut amqp, start_ok).await.get(7..11),
        Some("\0\x0a\0\x1e"),
        "connection.tune follows a login"
    );
    let without = answer(files.connect(cluster.ports[0], None).await?, b"AMQP\0\0\x09\x01").await;
    assert!(without.contains("PLAIN") && !without.contains("EXTERNAL"));
    assert!(
        answer(
            files.connect(cluster.nodes.ports(0).http, None).await?,
            b"GET /healthz HTTP/1.0\r\n\r\n"
        )
        .await
        .contains(" 200 ")
    );

    let plain = cluster.connect(0, "ann:unused", "%2f").await.unwrap_err();
    assert!(plain.to_string().contains("amqps://"), "{plain}");
    logged(&cluster.nodes, 0, "it sent plain text").await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_side_names_what_is_wrong_with_a_certificate() -> Result<()> {
    let files = Files::new()?;
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name
        .push(rcgen::DnType::CommonName, "a CA of the test");
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    fs::write(
        files.path("ca.pem"),
        [files.read("ca.pem"), ca.pem().into_bytes()].concat(),
    )?;
    let mut cluster = files.cluster(1).start().await?;
    // It sends nothing after its TLS handshake.
    let open = files.connect(cluster.ports(0).client, None).await?;
    assert!(!answer(open, b"").await.contains('\0'));
    logged(&cluster, 0, "its handshake took more than").await?;

    let cases = [
        ("expired", "has expired", "says that our certificate has expired"),
        ("wrong name", "is for another name", "may be for another name"),
        (
            "self-signed",
            "self-signed or from an unknown CA",
            "does not trust our certificate",
        ),
    ];
    for (case, client_says, node_says) in cases {
        let mut params = CertificateParams::new([if case == "wrong name" {
            "elsewhere"
        } else {
            "127.0.0.1"
        }
        .to_owned()])?;
        if case == "expired" {
            params.not_after = (SystemTime::now() - Duration::from_secs(60)).into();
        }
        let key = KeyPair::generate()?;
        let certificate = if case == "self-signed" {
            params.self_signed(&key)
        } else {
            params.signed_by(&key, &ca)
        }?;
        fs::write(files.path("localhost.pem"), certificate.pem())?;
        fs::write(files.path("localhost.key"), key.serialize_pem())?;
        // A running node would keep its certificate.
        cluster.kill(0).await?;
        cluster.restart(0).await?;
        logged(&cluster, 0, "other nodes will refuse").await?;
        let said = failure(files.client(), &cluster).await?;
        assert!(said.contains(client_says), "{case}: {said}");
        logged(&cluster, 0, node_says).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_to_a_plain_port_is_named_by_both_sides() -> Result<()> {
    let (files, cluster) = (Files::new()?, Cluster::start(1).await?);
    assert!(
        failure(files.client(), &cluster)
            .await?
            .contains("does not answer in TLS")
    );
    logged(&cluster, 0, "a TLS handshake on a plain-text port").await
}

#[test]
fn tls_init_refuses_a_ca_that_it_did_not_create_and_keeps_its_files() -> Result<()> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate()?;
    let own = (
        params.self_signed(&key)?.pem().into_bytes(),
        key.serialize_pem().into_bytes(),
    );
    let files = Files::new()?;
    let created = (files.read("ca.pem"), files.read("ca.key"));
    let init =
        |code| program::at("", &["tls", "init", "localhost", "new", "--dir", &files.path("")])?.exits(code);
    for (certificate, key) in [(Some(&own.0), &own.1), (Some(&created.0), &own.1), (None, &own.1)] {
        match certificate {
            Some(certificate) => fs::write(files.path("ca.pem"), certificate)?,
            None => fs::remove_file(files.path("ca.pem"))?,
        }
        fs::write(files.path("ca.key"), key)?;
        assert!(init(1)?.error.contains("another --dir"));
        assert_eq!(&files.read("ca.key"), key);
        assert!(!fs::exists(files.path("new.key"))? && !fs::exists(files.path("new.pem"))?);
    }
    // While the CA is being changed, ca.pem holds both.
    fs::write(files.path("ca.pem"), [own.0, created.0].concat())?;
    fs::write(files.path("ca.key"), created.1)?;
    assert!(init(0)?.output.contains("new.pem"));
    Ok(())
}
