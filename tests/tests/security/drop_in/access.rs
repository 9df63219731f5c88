//! The node refuses what RabbitMQ's image refuses.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{SinkExt as _, StreamExt as _};
use quorate_client::schedule::Schedule;
use quorate_client::{Client, Reason};
use quorate_test_cluster::{free_port, wait_until};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use super::DropIn;
use crate::amqp::PATIENCE;
use crate::security::reason;
use crate::security::tls::{Files, answer};

const REBOUND_PAGE: &str =
    "Host: page.example\r\nUser-Agent: Mozilla/5.0\r\nReferer: http://page.example/\r\n";

async fn connect(port: u16) -> Result<TcpStream> {
    Ok(TcpStream::connect(("127.0.0.1", port)).await?)
}

/// The status of a request without a body. `login` is empty, or a user and a password.
async fn status(port: u16, request: &str, login: &str, headers: &str) -> Result<u16> {
    let login = match login {
        "" => String::new(),
        _ => format!("Authorization: Basic {}\r\n", STANDARD.encode(login)),
    };
    let request = format!("{request} HTTP/1.0\r\n{login}{headers}\r\n");
    let response = answer(connect(port).await?, request.as_bytes()).await;
    Ok(response.get(9..12).context("no answer")?.parse()?)
}

/// Whether a WebSocket of a page of this host logs in with its first message.
async fn websocket_logs_in(port: u16, host: &str, user: &str, password: &str) -> Result<bool> {
    let mut request = format!("ws://{host}/api/v1/ws").into_client_request()?;
    request
        .headers_mut()
        .insert("origin", format!("http://{host}").parse()?);
    let (mut socket, _) = tokio_tungstenite::client_async(request, connect(port).await?).await?;
    let login = json!({ "id": 1, "op": "login", "user": user, "password": password });
    socket.send(login.to_string().into()).await?;
    let reply = timeout(PATIENCE, socket.next()).await?.context("no reply")??;
    Ok(!reply.is_close()
        && serde_json::from_str::<Value>(reply.to_text()?)?
            .get("problem")
            .is_none())
}

/// Whether AMQP 1.0 offers `ANONYMOUS`, and whether a client that uses it regardless logs in.
async fn anonymous_login(port: u16) -> Result<(bool, bool)> {
    let mut socket = connect(port).await?;
    let init = b"AMQP\x03\x01\0\0\0\0\0\x19\x02\x01\0\0\0\x53\x41\xc0\x0c\x01\xa3\x09ANONYMOUS";
    socket.write_all(init).await?;
    let frames = async {
        let mut frames = [Vec::new(), Vec::new()];
        socket.read_u64().await?;
        for frame in &mut frames {
            frame.resize(usize::try_from(socket.read_u32().await?)? - 4, 0);
            socket.read_exact(frame).await?;
        }
        anyhow::Ok(frames)
    };
    let [mechanisms, outcome] = timeout(PATIENCE, frames).await??;
    let is_offered = String::from_utf8_lossy(&mechanisms).contains("ANONYMOUS");
    Ok((is_offered, outcome.ends_with(b"\x50\0")))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_port_needs_a_login_and_the_web_port_a_tag() -> Result<()> {
    let (mut node, web) = (DropIn::new()?, free_port()?);
    let conf = format!(
        "management.tcp.port = {web}\nprometheus.tcp.port = {}",
        free_port()?
    );
    assert!(node.start(&conf).await?, "{}", node.log()?);
    let anonymous = node.client(Client::builder())?;
    assert_eq!(reason(anonymous.describe_access().await)?, Reason::LoginRefused);
    assert_eq!(status(node.ports.http, "GET /metrics", "", "").await?, 401);
    assert_ne!(
        status(web, "GET /api/health/checks/is-in-service", "", "").await?,
        401
    );
    node.tool(0, "rabbitmqctl add_user kept secret")?;
    node.tool(0, "rabbitmqctl set_user_tags kept protected")?;
    for request in ["DELETE /api/users/kept", "DELETE /api/v1/users/kept"] {
        assert_eq!(status(web, request, "guest:guest", "").await?, 400, "{request}");
    }
    node.tool(0, "rabbitmqctl delete_user kept")?;
    node.tool(0, "rabbitmqctl add_user shop secret")?;
    node.tool(0, "rabbitmqctl set_permissions shop .* .* .*")?;
    node.amqp("shop:secret").await?;
    for (tag, expected) in [("impersonator", 401), ("management", 200), ("policymaker", 200)] {
        node.tool(0, &format!("rabbitmqctl set_user_tags shop {tag}"))?;
        for request in ["GET /api/whoami", "GET /api/queues", "GET /api/v1/queues"] {
            for (login, expected) in [("", 401), ("guest:guest", 200), ("shop:secret", expected)] {
                assert_eq!(
                    status(web, request, login, "").await?,
                    expected,
                    "{request} {login} {tag}"
                );
            }
        }
        assert_eq!(
            websocket_logs_in(web, "localhost", "shop", "secret").await?,
            expected == 200
        );
    }
    node.tool(0, "rabbitmqctl add_vhost other")?;
    node.tool(0, "rabbitmqctl set_user_tags shop monitoring")?;
    for (path, expected) in [
        ("nodes", 200),
        ("exchanges/%2F", 200),
        ("exchanges/other", 401),
        ("consumers/other", 200),
        ("exchanges/missing", 404),
        ("vhosts/%2F", 401),
        ("global-parameters", 401),
    ] {
        assert_eq!(
            status(web, &format!("GET /api/{path}"), "shop:secret", "").await?,
            expected,
            "{path}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_is_bound_by_its_permissions() -> Result<()> {
    let (mut node, web) = (DropIn::new()?, free_port()?);
    let conf = format!("management.tcp.port = {web}\ndefault_permissions.configure = ^own");
    assert!(node.start(&conf).await?, "{}", node.log()?);
    node.tool(0, "rabbitmqctl add_vhost other")?;
    for (request, expected) in [
        ("PUT /api/queues/%2F/own", 201),
        ("PUT /api/queues/%2F/orders", 401),
        ("PUT /api/queues/other/own", 401),
        ("PUT /api/vhosts/created", 201),
        ("PUT /api/queues/created/orders", 201),
    ] {
        assert_eq!(
            status(web, request, "guest:guest", "").await?,
            expected,
            "{request}"
        );
    }
    let file = json!({
        "vhosts": [{ "name": "imported" }],
        "queues": [{ "name": "orders", "vhost": "other", "durable": true }],
    })
    .to_string();
    let login = STANDARD.encode("guest:guest");
    let import = format!(
        "POST /api/definitions HTTP/1.0\r\nAuthorization: Basic {login}\r\nContent-Length: {}\r\n\r\n{file}",
        file.len()
    );
    let imported = answer(connect(web).await?, import.as_bytes()).await;
    assert!(imported.contains("204 No Content"), "{imported}");

    node.tool(0, "rabbitmqadmin declare vhost name=declared")?;
    for vhost in ["imported", "declared"] {
        let request = format!("PUT /api/queues/{vhost}/orders");
        assert_eq!(status(web, &request, "guest:guest", "").await?, 201, "{request}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebound_page_gets_no_metrics_and_cannot_log_in_as_guest() -> Result<()> {
    let (mut node, web, metrics) = (DropIn::new()?, free_port()?, free_port()?);
    let conf = format!("management.tcp.port = {web}\nprometheus.tcp.port = {metrics}");
    assert!(node.start(&conf).await?, "{}", node.log()?);
    for (port, request, login) in [
        (metrics, "GET /metrics", ""),
        (node.ports.http, "GET /metrics", "guest:guest"),
        (web, "GET /api/queues", "guest:guest"),
        (web, "GET /api/v1/queues", "guest:guest\r\n"),
    ] {
        for (headers, expected) in [
            (REBOUND_PAGE, 403),
            (&REBOUND_PAGE.replace("page.example", "rabbitmq"), 200),
            ("Host: rabbitmq.shop.svc\r\nUser-Agent: curl/8\r\n", 200),
        ] {
            assert_eq!(
                status(port, request, login, headers).await?,
                expected,
                "{request}\n{headers}"
            );
        }
    }
    assert!(!websocket_logs_in(web, "page.example", "guest", "guest").await?);
    assert!(websocket_logs_in(web, "rabbitmq", "guest", "guest").await?);

    // No page knows this password.
    node.tool(0, "rabbitmqctl change_password guest secret")?;
    assert_eq!(
        status(web, "GET /api/queues", "guest:secret", REBOUND_PAGE).await?,
        200
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn restrictions_hold_from_the_start_that_has_them() -> Result<()> {
    let (mut node, metrics) = (DropIn::new()?, free_port()?);
    let ports = format!("prometheus.tcp.port = {metrics}\n");
    for (conf, anonymous, scrape) in [
        ("", (true, true), 200),
        (
            "anonymous_login_user = none\nprometheus.authentication.enabled = true",
            (false, false),
            401,
        ),
        ("anonymous_login_user = nobody", (true, false), 200),
        ("auth_mechanisms.1 = PLAIN", (false, false), 200),
    ] {
        assert!(node.start(&format!("{ports}{conf}")).await?, "{}", node.log()?);
        assert_eq!(anonymous_login(node.amqp_port).await?, anonymous, "{conf}");
        assert_eq!(status(metrics, "GET /metrics", "", "").await?, scrape, "{conf}");
        assert_eq!(status(metrics, "GET /metrics", "guest:guest", "").await?, 200);
        node.amqp("guest:guest").await?;
    }
    assert!(
        node.start("auth_mechanisms.1 = AMQPLAIN").await?,
        "{}",
        node.log()?
    );
    assert!(node.amqp("guest:guest").await.is_err());
    assert!(!node.start("management.disable_basic_auth = true").await?);
    assert!(node.log()?.contains("management.disable_basic_auth"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loopback_user_does_not_log_in_through_a_proxy() -> Result<()> {
    let (mut node, web) = (DropIn::new()?, free_port()?);
    for (conf, expected) in [("", 200), ("loopback_users.guest = true", 401)] {
        assert!(
            node.start(&format!("management.tcp.port = {web}\n{conf}"))
                .await?,
            "{}",
            node.log()?
        );
        for (headers, expected) in [("", 200), ("X-Forwarded-For: 192.0.2.1\r\n", expected)] {
            assert_eq!(
                status(web, "GET /api/whoami", "guest:guest", headers).await?,
                expected,
                "{conf}"
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permission_that_cannot_be_imported_refuses_a_later_start() -> Result<()> {
    let mut node = DropIn::new()?;
    for (read, starts) in [(".*", true), ("(", false)] {
        let definitions = json!({
            "users": [{"name": "reader", "password": "secret", "tags": ""}],
            "permissions": [{"user": "reader", "vhost": "/", "configure": "", "write": "", "read": read}],
        });
        fs::write(node.dir.path().join("all.json"), definitions.to_string())?;
        assert_eq!(
            node.start("load_definitions = all.json").await?,
            starts,
            "{}",
            node.log()?
        );
    }
    assert!(node.log()?.contains("permissions of 'reader'"), "{}", node.log()?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_keeps_to_its_ciphers_and_its_depth() -> Result<()> {
    let (mut node, files, port) = (DropIn::new()?, Files::new()?, free_port()?);
    let params = |name: &str, is_ca| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        params
    };
    let authority = |name| params(name, IsCa::Ca(BasicConstraints::Unconstrained));
    let root = CertifiedIssuer::self_signed(authority("root"), KeyPair::generate()?)?;
    let middle = CertifiedIssuer::signed_by(authority("middle"), KeyPair::generate()?, &root)?;
    let key = KeyPair::generate()?;
    let leaf = params("deep", IsCa::NoCa).signed_by(&key, &middle)?;
    fs::write(files.path("root.pem"), root.pem())?;
    fs::write(
        files.path("deep.pem"),
        [leaf.pem(), middle.pem(), root.pem()].concat(),
    )?;
    fs::write(files.path("both.pem"), [root.pem(), middle.pem()].concat())?;
    fs::write(files.path("deep.key"), key.serialize_pem())?;
    let [cert, key, ca] = ["localhost.pem", "localhost.key", "root.pem"].map(|name| files.path(name));
    let listener = format!(
        "listeners.ssl.1 = {port}\nssl_options.verify = verify_peer\nssl_options.certfile = {cert}\n\
         ssl_options.keyfile = {key}\nssl_options.cacertfile = {ca}"
    );
    let with_both = |depth| {
        format!(
            "depth = {depth}\nssl_options.cacertfile = {}",
            files.path("both.pem")
        )
    };
    for (option, is_served) in [
        ("depth = 1", true),
        ("depth = 0", false),
        (&with_both(1), true),
        (&with_both(0), false),
        ("versions.1 = tlsv1.2", true),
        // The node's key is not RSA.
        ("ciphers.1 = ECDHE-RSA-AES256-GCM-SHA384", false),
    ] {
        assert!(
            node.start(&format!("{listener}\nssl_options.{option}")).await?,
            "{}",
            node.log()?
        );
        let greeting = match files.connect(port, Some("deep")).await {
            Ok(socket) => answer(socket, b"AMQP\0\0\x09\x01").await,
            Err(error) => error.to_string(),
        };
        assert_eq!(greeting.contains("PLAIN"), is_served, "{option}: {greeting}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_health_port_is_no_way_around_restricted_metrics() -> Result<()> {
    let mut node = DropIn::new()?;
    assert!(
        node.start("prometheus.tcp.listener = none").await?,
        "{}",
        node.log()?
    );
    for (path, expected) in [("healthz", 200), ("metrics", 404)] {
        assert_eq!(
            status(node.ports.http, &format!("GET /{path}"), "guest:guest", "").await?,
            expected
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_first_start_leaves_the_users_to_the_next() -> Result<()> {
    let mut node = DropIn::new()?;
    let unusable = json!({ "users": [{ "name": "old", "password_hash": "AAAA", "tags": "" }] });
    fs::write(node.dir.path().join("all.json"), unusable.to_string())?;
    assert!(!node.start("load_definitions = all.json").await?);
    assert!(
        node.start("default_user = shop\ndefault_pass = secret").await?,
        "{}",
        node.log()?
    );
    node.amqp("shop:secret").await?;

    // The administrator of the file may come after the user whom it replaces.
    let users = [("shop", "management"), ("admin", "administrator")];
    let users = users.map(|(name, tags)| json!({ "name": name, "password": "secret", "tags": tags }));
    fs::write(
        node.dir.path().join("all.json"),
        json!({ "users": users }).to_string(),
    )?;
    assert!(
        node.start("load_definitions = all.json").await?,
        "{}",
        node.log()?
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_tag_is_logged_and_an_allowed_list_is_not() -> Result<()> {
    let (mut node, web) = (DropIn::new()?, free_port()?);
    assert!(
        node.start(&format!("management.tcp.port = {web}")).await?,
        "{}",
        node.log()?
    );
    node.tool(0, "rabbitmqctl add_user app secret")?;
    node.tool(0, "rabbitmqctl set_user_tags app management")?;
    node.tool(0, "rabbitmqctl set_permissions app ^own ^own ^own")?;
    node.tool(0, "rabbitmqctl add_user watcher secret")?;
    node.tool(0, "rabbitmqctl set_user_tags watcher monitoring")?;
    assert_eq!(
        status(web, "GET /api/exchanges", "watcher:secret", "").await?,
        200
    );
    for (request, expected) in [
        ("GET /api/exchanges", 200),
        ("GET /api/connections/username/app", 200),
        ("GET /api/connections/username/guest", 401),
        ("GET /api/policies/%2F/any", 401),
        ("PUT /api/feature-flags/stream_queue/enable", 401),
    ] {
        assert_eq!(
            status(web, request, "app:secret", "").await?,
            expected,
            "{request}"
        );
    }
    let is_logged = async || {
        node.log()
            .ok()
            .filter(|log| log.contains("needs one of the tags administrator"))
    };
    wait_until("the refusal's line", PATIENCE, is_logged).await?;
    assert!(!node.log()?.contains("amq.default"), "{}", node.log()?);
    assert!(!node.log()?.contains("has no permissions"), "{}", node.log()?);
    Ok(())
}

/// Release 0.6.0 stored no owner for `guest`, and neither does a node without logins.
#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_without_an_owner_publishes_as_guest_also_to_a_shard() -> Result<()> {
    let mut node = DropIn::new()?;
    node.spawn("--data=volume/quorate")?;
    let anonymous = node.client(Client::builder().timeout(PATIENCE))?;
    anonymous.cluster().create_placement("placed", 1).await?;
    anonymous.declare_queue("jobs").placement("placed").send().await?;
    let poll = Schedule::new("poll", "jobs", "tick").every(Duration::from_millis(100));
    anonymous.set_schedule(poll).await?;

    assert!(node.start("").await?, "{}", node.log()?);
    let guest = node.client(Client::builder().password("guest", "guest"))?;
    let before = guest.get_schedule("poll").await?.counts;
    let has_more = async || {
        let counts = guest.get_schedule("poll").await.ok()?.counts;
        (counts.published > before.published).then_some(())
    };
    wait_until("another occurrence", PATIENCE, has_more).await
}
