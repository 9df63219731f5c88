//! Logins with the tokens of an identity provider: what is accepted, what it may do, and the provider's keys.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lapin::BasicProperties;
use quorate_client::schedule::Schedule;
use quorate_client::{Binding, Client, Destination, IssuerSettings, Message, Reason, Role, Target};
use quorate_proto::v1::{self, cluster_client::ClusterClient};
use quorate_test_cluster::{Cluster, free_port};
use quorate_tests::{faults, program};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::tls::answer;
use super::{PASSWORD, log, logged, reason, secured, user};
use crate::amqp::{AmqpCluster, consume, next};
use crate::placements::settled;
use crate::provider::{ALL_SCOPES, AUDIENCE, Behaviour, HOUR, Key, Provider, after};

pub(super) async fn with_token(cluster: &AmqpCluster, token: &str) -> quorate_client::Result<Client> {
    let builder = Client::builder().api_token(token);
    builder.endpoints(cluster.nodes.endpoints()).connect().await
}

/// The text of the finding, on any node.
async fn finding(root: &Client) -> Option<String> {
    let nodes = root.cluster().details_all().await.into_iter();
    let mut findings = nodes
        .filter_map(|(_, node)| node.ok())
        .flat_map(|node| node.findings);
    findings
        .find(|it| it.kind == "issuer-unavailable")
        .map(|it| it.problem)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_token_is_refused_with_its_reason_and_is_not_logged() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1).setting("log", "debug"), 1).await?;
    let provider = Provider::of(&root).await?;
    let valid = provider.claims("ann", ALL_SCOPES, HOUR);
    let with_claim = |name: &str, value: Value| {
        let mut claims = valid.clone();
        claims[name] = value;
        provider.key.sign(&claims)
    };
    let with_header = |header: Value| provider.key.sign_with_header(&header, &valid);
    let unsigned = with_header(json!({ "alg": "none" }));
    let cases = [
        (
            unsigned[..=unsigned.rfind('.').unwrap()].to_owned(),
            "algorithm \"none\" is not accepted",
        ),
        (
            with_header(json!({ "alg": "HS256", "kid": "first" })),
            "algorithm \"HS256\" is not accepted",
        ),
        (
            with_header(json!({ "alg": "ES256", "kid": "first" })),
            "does not fit the key",
        ),
        (
            with_header(json!({ "alg": "EdDSA", "kid": "first", "crit": ["x"], "x": 1 })),
            "critical header",
        ),
        (Key::new("first")?.sign(&valid), "the signature is not of the key"),
        (Key::new("other")?.sign(&valid), "has no key \"other\""),
        (with_claim("iss", json!("https://other.example")), "claim iss"),
        (with_claim("aud", json!("other")), "claim aud"),
        (with_claim("aud", Value::Null), "claim aud"),
        (
            with_claim("exp", json!(after(Duration::ZERO) - 5.0)),
            "the token expired",
        ),
        (with_claim("exp", json!("tomorrow")), "no claim exp"),
        (with_claim("nbf", json!(after(HOUR))), "valid only in"),
        (with_claim("sub", Value::Null), "names no subject"),
        (with_claim("sub", json!("a\nb")), "subject is not usable"),
        (
            with_claim("padding", json!("x".repeat(8_000))),
            "more than 10240 bytes",
        ),
    ];
    for (number, (token, why)) in cases.iter().enumerate() {
        let explained = root.explain_token(token).await?.err().context(*why)?;
        assert!(explained.contains(why), "{explained}");
        let refused = cluster
            .connect(0, &format!(":{token}"), "%2f")
            .await
            .err()
            .context(*why)?;
        assert!(refused.to_string().contains(why), "{refused}");
        let lines = async || (log(&cluster.nodes, 0).matches("login failed").count() > number).then_some(());
        cluster.nodes.wait_until("the audit line", lines).await?;
    }
    assert_eq!(
        reason(with_token(&cluster, &cases[0].0).await)?,
        Reason::LoginRefused
    );
    let huge = with_claim("padding", json!("x".repeat(20_000)));
    assert!(cluster.connect(0, &format!(":{huge}"), "%2f").await.is_err());
    logged(&cluster.nodes, 0, "the login has more than").await?;

    let token = with_claim("padding", json!("x".repeat(7_000)));
    assert!(
        cluster
            .connect(0, &format!("{token}:mixed-up"), "%2f")
            .await
            .is_err()
    );
    logged(&cluster.nodes, 0, "(a token)").await?;
    cluster.connect(0, &format!("anyone:{token}"), "%2f").await?;
    let log = log(&cluster.nodes, 0);
    for token in cases.iter().map(|(token, _)| token).chain([&token]) {
        assert!(!log.contains(&token[token.find('.').unwrap()..][..40]));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_error_quotes_a_token_in_the_wrong_place() -> Result<()> {
    let ports @ [web, line, redis] = [free_port()?, free_port()?, free_port()?];
    let builder = ["web-port", "line-port", "redis-port"]
        .into_iter()
        .zip(ports)
        .fold(
            Cluster::builder(1).setting("log", "debug"),
            |builder, (name, port)| builder.setting(name, port.to_string()),
        );
    let cluster = AmqpCluster::of(builder, 1).await?;
    let client = cluster.nodes.client().await?;
    client.add_user("ann", None, Role::User).await?;
    let api_token = client.create_token("ann", "own", None).await?;
    for token in [api_token, Key::new("main")?.sign(&json!({ "sub": "ann" }))] {
        let mut errors = vec![
            format!("{:?}", client.describe_queue(&token).await.err()),
            format!("{:?}", Client::builder().endpoint(&token).connect_lazy().err()),
            format!("{:?}", cluster.connect(0, "guest:guest", &token).await.err()),
        ];
        for (port, request) in [
            (web, format!("GET /api/queues/{token}?{token} HTTP/1.0\r\n\r\n")),
            (
                web,
                format!("GET /api/v1/queues?{token}={token} HTTP/1.0\r\n\r\n"),
            ),
            (line, format!("{token}\n")),
            (redis, format!("AUTH {token}:ann wrong\r\n")),
            (redis, format!("{token}\r\n")),
        ] {
            let socket = TcpStream::connect(("127.0.0.1", port)).await?;
            errors.push(answer(socket, request.as_bytes()).await);
        }
        for (code, arguments) in [
            (2, ["queue", "list", "--json", &token]),
            (2, ["queue", "list", "--token-file", &token]),
            (1, ["issuer", "remove", "--json", &token]),
        ] {
            errors.push(program::run(&cluster.nodes, &arguments)?.exits(code)?.error);
        }
        errors.push(log(&cluster.nodes, 0));
        for error in errors {
            assert!(!error.contains(&token[token.len() - 20..]), "{error}");
        }
    }
    logged(&cluster.nodes, 0, "remove issuer (a token)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_no_request_can_carry_is_refused_and_audited() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    let ports = cluster.nodes.ports(0);
    let mut audited = 0;
    let mut wait_for_audit_line = async || {
        audited += 1;
        let lines =
            async || (log(&cluster.nodes, 0).matches("login failed").count() >= audited).then_some(());
        cluster.nodes.wait_until("the audit line", lines).await
    };
    let mut tokens = Vec::new();
    for bytes in [15_000, 40_000, 200_000] {
        let mut claims = provider.claims("ann", ALL_SCOPES, HOUR);
        claims["groups"] = "g".repeat(bytes).into();
        let token = provider.key.sign(&claims);

        let request = format!("GET /metrics HTTP/1.1\r\nauthorization: Bearer {token}\r\n\r\n");
        let socket = TcpStream::connect(("127.0.0.1", ports.http)).await?;
        let response = answer(socket, request.as_bytes()).await;
        assert!(!response.starts_with("HTTP/1.1 200"), "{response}");
        wait_for_audit_line().await?;

        let mut request = tonic::Request::new(v1::StatusRequest {});
        (request.metadata_mut()).insert("authorization", format!("Bearer {token}").parse()?);
        let mut grpc = ClusterClient::connect(format!("http://127.0.0.1:{}", ports.client)).await?;
        assert!(grpc.status(request).await.is_err());
        drop(grpc);
        wait_for_audit_line().await?;
        tokens.push(token);
    }
    assert!(!log(&cluster.nodes, 0).contains("no login within"));
    for token in tokens {
        let refused = with_token(&cluster, &token)
            .await
            .err()
            .context("it has logged in")?;
        assert!(refused.to_string().contains("more than 10240 bytes"), "{refused}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scopes_are_all_that_a_subject_has() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(3), 3).await?;
    let provider = Provider::of(&root).await?;
    root.cluster().create_placement("own", 1).await?;
    settled(&cluster.nodes).await?;
    root.declare_queue("secret").placement("own").send().await?;

    // The subject has the name of the stored administrator.
    let scopes = "mq.configure:%2F/{sub}-* mq.write:*/{sub}-* mq.read:*/{sub}-* mq.write:*/amq.topic/a.* mq.read:*/amq.topic/a.*";
    let token = provider.token("root", scopes, HOUR);
    let subject = with_token(&cluster, &token).await?;
    subject
        .declare_queue("root-placed")
        .placement("own")
        .send()
        .await?;
    subject.declare_queue("root-plain").send().await?;
    for node in 0..3 {
        let connection = cluster.connect(node, &format!(":{token}"), "%2f").await?;
        let channel = connection.create_channel().await?;
        for queue in ["root-placed", "root-plain"] {
            subject.publish(queue, "x").await?;
            next(&mut consume(&channel, queue).await?)
                .await?
                .ack(Default::default())
                .await?;
        }
        assert!(consume(&channel, "secret").await.is_err());
        connection.close(200, "".into()).await?;
    }
    let bind =
        |key| subject.bind(Binding::new("amq.topic", Destination::queue("root-plain")).routing_key(key));
    let publish = |key| subject.publish(Target::exchange("amq.topic"), Message::new("x").routing_key(key));
    bind("a.1").await?;
    publish("a.1").await?;
    let schedule = Schedule::new("hourly", "root-plain", "x").every(HOUR);
    for refused in [
        reason(bind("b.1").await),
        reason(publish("b.1").await),
        reason(subject.publish("secret", "x").await),
        reason(subject.declare_queue("other").send().await),
        reason(subject.describe_access().await),
        reason(subject.set_schedule(schedule).await),
    ] {
        assert_eq!(refused?, Reason::AccessRefused);
    }

    // A tag gives a role, and no access to messages.
    let token = provider.token("boss", "mq.tag:administrator", HOUR);
    let boss = with_token(&cluster, &token).await?;
    boss.add_user("new", None, Role::User).await?;
    assert_eq!(reason(boss.publish("secret", "x").await)?, Reason::AccessRefused);
    let refused = cluster.connect(0, &format!(":{token}"), "%2f").await;
    assert!(
        refused
            .err()
            .context("it connected")?
            .to_string()
            .contains("no scope for vhost")
    );

    for (subject, user_id, is_allowed) in [
        ("ann", "ann", true),
        ("root", "root", false),
        ("root", "corp:root", true),
    ] {
        let login = format!(":{}", provider.token(subject, ALL_SCOPES, HOUR));
        let connection = cluster.connect(0, &login, "%2f").await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(Default::default()).await?;
        let properties = BasicProperties::default().with_user_id(user_id.into());
        let sent = channel.basic_publish(
            "".into(),
            "root-plain".into(),
            Default::default(),
            b"",
            properties,
        );
        assert_eq!(
            sent.await?.await.is_ok_and(|it| it.is_ack()),
            is_allowed,
            "{subject} as {user_id}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mapped_token_is_its_stored_user_until_the_mapping_the_user_or_the_issuer_ends() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    root.declare_queue("jobs").send().await?;
    let mut claims = provider.claims("pod", "", HOUR);
    claims["kubernetes.io"] = json!({ "namespace": "shop" });
    let (token, claim) = (provider.key.sign(&claims), "kubernetes.io.namespace");
    user(&cluster.nodes, &root, "worker", ["", "", "^jobs$"]).await?;
    for end in ["mapping", "user", "issuer"] {
        root.map_issuer_claim("corp", claim, "shop", Some("worker"))
            .await?;
        let connection = cluster.connect(0, &format!(":{token}"), "%2f").await?;
        let channel = connection.create_channel().await?;
        let mut consumer = consume(&channel, "jobs").await?;
        assert_eq!(
            reason(with_token(&cluster, &token).await?.publish("jobs", "x").await)?,
            Reason::AccessRefused
        );
        match end {
            "mapping" => drop(root.map_issuer_claim("corp", claim, "shop", None).await?),
            "user" => drop(root.delete_user("worker").await?),
            _ => drop(root.delete_issuer("corp").await?),
        }
        assert!(
            next(&mut consumer)
                .await
                .unwrap_err()
                .to_string()
                .contains("has ended"),
            "{end}"
        );
        if end == "user" {
            user(&cluster.nodes, &root, "worker", ["", "", "^jobs$"]).await?;
            assert_eq!(root.explain_token(&token).await?.unwrap().user, "corp:pod");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_follow_a_rotation_and_outlive_their_provider() -> Result<()> {
    let (mut cluster, root) = secured(Cluster::builder(3), 3).await?;
    let provider = Provider::of(&root).await?;
    let claims = provider.claims("ann", ALL_SCOPES, HOUR);
    let second = Key::new("second")?;
    let (old, new) = (provider.key.sign(&claims), second.sign(&claims));
    with_token(&cluster, &old).await?;

    provider.behave(Behaviour::Serve(second));
    let follower = (cluster.nodes.leader().await? + 1) % 3;
    let logs_in = async || cluster.connect(follower, &format!(":{new}"), "%2f").await.ok();
    cluster.nodes.wait_until("the new key", logs_in).await?;
    assert!(root.explain_token(&old).await?.is_err());

    for (behaviour, why) in [
        (Behaviour::Garble("<html>"), "not JSON"),
        (
            Behaviour::Garble(r#"{"issuer":"https://other.example"}"#),
            "is of the issuer",
        ),
        (Behaviour::Hang, "has not answered"),
    ] {
        provider.behave(behaviour);
        assert_eq!(reason(with_token(&cluster, &old).await)?, Reason::LoginRefused);
        with_token(&cluster, &new)
            .await?
            .declare_queue("jobs")
            .send()
            .await?;
        let is_found = async || finding(&root).await.filter(|problem| problem.contains(why));
        cluster.nodes.wait_until(why, is_found).await?;
    }

    for node in 0..2 {
        root.cluster().snapshot(&cluster.nodes.endpoint(node)).await?;
    }
    faults::restart_all(&mut cluster.nodes).await?;
    for node in 0..3 {
        let logs_in = async || cluster.connect(node, &format!(":{new}"), "%2f").await.ok();
        cluster
            .nodes
            .wait_until("a login without the provider", logs_in)
            .await?;
    }
    cluster
        .nodes
        .wait_until("the finding", async || finding(&root).await)
        .await?;
    provider.behave(Behaviour::Serve(provider.key.clone()));
    let is_gone = async || finding(&root).await.is_none().then_some(());
    cluster.nodes.wait_until("the end of the finding", is_gone).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_set_without_a_usable_key_withdraws_the_stored_keys() -> Result<()> {
    let (_cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::start().await?;
    let token = provider.token("ann", ALL_SCOPES, HOUR);
    for (key_set, is_withdrawn) in [
        (r#"{"error":"busy"}"#, false),
        (r#"{"keys":[]}"#, true),
        (r#"{"keys":null}"#, true),
        (r#"{"keys":[{"kty":"oct","k":"c2VjcmV0"}]}"#, true),
    ] {
        provider.behave(Behaviour::Serve(provider.key.clone()));
        root.set_issuer("corp", provider.settings(), false).await?;
        assert!(root.explain_token(&token).await?.is_ok());
        provider.behave(Behaviour::KeySet(key_set));
        root.set_issuer("corp", provider.settings(), false).await?;
        assert_eq!(
            root.explain_token(&token).await?.is_err(),
            is_withdrawn,
            "{key_set}"
        );
        assert!(finding(&root).await.is_some(), "{key_set}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_provider_and_a_url_that_only_browsers_reach_give_their_keys() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let (provider, delay) = (Provider::start().await?, Duration::from_millis(2_500));
    provider.behave(Behaviour::Slow(provider.key.clone(), delay));
    root.set_issuer("corp", provider.settings(), false).await?;
    assert_eq!(root.list_issuers().await?[0].key_ids, ["first"]);
    let second = Key::new("second")?;
    let token = second.sign(&provider.claims("ann", ALL_SCOPES, HOUR));
    provider.behave(Behaviour::Slow(second, delay));
    cluster.connect(0, &format!(":{token}"), "%2f").await?;

    provider.behave(Behaviour::Serve(provider.key.clone()));
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    let mut settings = provider.settings();
    settings.url = format!("https://{}", silent.local_addr()?);
    settings.jwks_url = format!("{}/keys", provider.url);
    settings.dashboard_client_id = "dashboard".to_owned();
    root.set_issuer("corp", settings, true).await?;
    let issuer = root.list_issuers().await?.remove(0);
    assert_eq!(
        (issuer.key_ids, issuer.fetch_error),
        (vec!["first".to_owned()], None)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_address_of_the_same_keys_closes_no_connection() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    root.declare_queue("jobs").send().await?;
    let login = format!(":{}", provider.token("ann", ALL_SCOPES, HOUR));
    let connection = cluster.connect(0, &login, "%2f").await?;
    let channel = connection.create_channel().await?;
    let replace = async {
        for number in 0..10 {
            let mut settings = provider.settings();
            settings.jwks_url = format!("{}/keys-{number}", provider.url);
            root.set_issuer("corp", settings, true).await?;
        }
        anyhow::Ok(())
    };
    // Each get checks the token, and some do so between the new address and its keys.
    let get = async {
        loop {
            channel.basic_get("jobs".into(), Default::default()).await?;
        }
    };
    tokio::select! {
        replaced = replace => replaced,
        failed = get => failed,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_cluster_ignores_the_token_of_a_proxy() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let of_proxy = Key::new("proxy")?.sign(&json!({ "iss": "https://proxy.example", "exp": 1 }));
    let anonymous = with_token(&cluster, &of_proxy).await?;
    let provider = Provider::of(&anonymous).await?;
    with_token(&cluster, &of_proxy)
        .await?
        .declare_queue("jobs")
        .send()
        .await?;
    let expired = provider.token("ann", "", Duration::ZERO);
    let is_refused = async || with_token(&cluster, &expired).await.err();
    cluster.nodes.wait_until("a refusal", is_refused).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_cannot_work_are_refused_and_no_other_file_is_sent() -> Result<()> {
    let (_cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    let changes: [fn(&mut IssuerSettings); 7] = [
        |it| it.url = "http://127.0.0.1:1".to_owned(),
        |it| it.url = "https://ann:pw@127.0.0.1:1".to_owned(),
        |it| it.audience.clear(),
        |it| it.algorithms.push("HS256".to_owned()),
        |it| it.ca_file = "relative.pem".to_owned(),
        |it| drop(it.keys.insert("k".to_owned(), "no PEM".to_owned())),
        |it| (it.bearer_file, it.jwks_url) = ("/token".to_owned(), "https://127.0.0.1:1/keys".to_owned()),
    ];
    for change in changes {
        let mut settings = provider.settings();
        change(&mut settings);
        assert_eq!(
            reason(root.set_issuer("new", settings, false).await)?,
            Reason::InvalidArgument
        );
    }
    let mut settings = provider.settings();
    settings.bearer_file.clone_from(&settings.ca_file);
    assert_eq!(
        reason(root.set_issuer("corp", settings.clone(), false).await)?,
        Reason::InvalidArgument
    );
    let replaced = root.set_issuer("corp", settings, true).await;
    let error = replaced.err().context("it was sent")?.to_string();
    assert_eq!(root.list_issuers().await?[0].settings, provider.settings());
    ensure!(
        error.contains("does not have a token whose claim iss is"),
        "{error}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_adds_maps_and_explains() -> Result<()> {
    let (cluster, _root) = secured(Cluster::builder(1), 1).await?;
    let (key, dir) = (Key::new("main")?, tempfile::tempdir()?);
    let run = |code, line: &str| {
        let line = line.replace("DIR", &dir.path().display().to_string());
        let line = format!("{line} --user root --password {PASSWORD}");
        program::run(&cluster.nodes, &Vec::from_iter(line.split(' ')))?.exits(code)
    };
    let claims =
        json!({ "aud": AUDIENCE, "sub": "ann", "scope": "openid mq.read:shop/jobs-*", "exp": after(HOUR) });
    std::fs::write(dir.path().join("key.pem"), &key.public_pem)?;
    std::fs::write(
        dir.path().join("token"),
        format!("Bearer {}\r\n", key.sign(&claims)),
    )?;

    assert!(run(1, "issuer explain DIR/token")?.error.contains("no issuer"));
    run(0, "issuer add ci --key main=DIR/key.pem --audience mq")?;
    let explained = run(0, "issuer explain DIR/token --json")?.json()?.remove(0);
    assert_eq!(explained["user"], "ci:ann");
    assert_eq!(explained["ignored_scopes"], json!(["openid"]));
    let rule = json!({ "permission": "read", "vhost": "shop", "name": "jobs-*", "routing_key": "" });
    assert_eq!(explained["rules"], json!([rule]));

    run(1, "issuer map ci --claim sub=ann --as nobody")?;
    run(0, "issuer map ci --claim sub=ann --as root")?;
    assert!(run(0, "issuer list")?.output.contains("sub=ann"));
    assert!(run(0, "issuer explain DIR/token")?.output.contains("admin"));
    run(0, "issuer unmap ci --claim sub=ann")?;
    run(0, "issuer remove ci")?;
    assert!(run(0, "issuer list --json")?.json()?.is_empty());

    let provider = Provider::start().await?;
    let add = format!(
        "issuer add corp --replace --audience mq --ca-file {} --url {}",
        provider.settings().ca_file,
        provider.url
    );
    run(0, &add)?;
    provider.behave(Behaviour::Garble("<html>"));
    for (line, outcome) in [
        (format!("{add}/other"), "not replaced"),
        (format!("{add}/other --key main=DIR/key.pem"), "not replaced"),
        (add, "only its earlier keys"),
    ] {
        let error = run(1, &line)?.error;
        assert!(error.contains(outcome) && error.contains("not JSON"), "{error}");
    }
    Ok(())
}
