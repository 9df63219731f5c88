//! RabbitMQ's definitions files.

use anyhow::Result;
use lapin::types::AMQPValue;
use quorate_test_cluster::Cluster;
use quorate_tests::program;
use serde_json::{Value, json};

use super::Nodes;
use crate::amqp::{consume, declare, next, table, text};
use crate::security::cluster_secret::operator;

/// The hash is of the password `test12`.
fn supported() -> Value {
    json!({
        "rabbit_version": "4.2.0",
        "vhosts": [{ "name": "shop" }],
        "users": [
            { "name": "ann", "password_hash": "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR", "tags": ["monitoring"] },
            { "name": "bob", "password": "plain", "tags": "management, administrator" },
        ],
        "permissions": [{ "user": "ann", "vhost": "shop", "configure": ".*", "write": ".*", "read": ".*" }],
        "exchanges": [{ "name": "events", "vhost": "shop", "type": "headers", "durable": true, "arguments": [] }, { "name": "amq.rabbitmq.log", "type": "topic" }],
        "queues": [{ "name": "jobs", "vhost": "shop", "durable": true, "arguments": { "x-queue-type": "quorum", "x-max-length": 5.0, "x-dead-letter-exchange": "" } }],
        "bindings": [
            { "source": "events", "vhost": "shop", "destination": "jobs", "destination_type": "queue", "arguments": { "x-match": "any", "size": 5, "kind": "5" } },
            { "source": "amq.topic", "vhost": "shop", "destination": "events", "destination_type": "exchange", "routing_key": "#" },
        ],
        "topic_permissions": [{ "user": "ann", "vhost": "shop", "exchange": "amq.topic", "write": "^a", "read": "^{username}" }],
        "policies": [{ "name": "retry", "vhost": "shop", "pattern": "^(?!amq)", "definition": { "max-length": 9, "backoff_initial_ms": 5 } }],
        "parameters": [
            { "name": "cap", "vhost": "shop", "component": "operator_policy", "value": [["pattern", ""], ["definition", [["max-length", 4]]]] },
            { "name": "limits", "vhost": "shop", "component": "vhost-limits", "value": { "max-queues": 7 } },
        ],
        "global_parameters": [{ "name": "cluster_name", "value": "rabbit" }, { "name": "team", "value": { "a": 1 } }],
    })
}

const SECRET: &str = "0123456789abcdef0123456789abcdef";

async fn start(count: usize) -> Result<Nodes> {
    let with_secret =
        |builder: quorate_test_cluster::Builder, node| builder.env_of(node, "QUORATE_CLUSTER_SECRET", SECRET);
    let builder = (0..count).fold(Cluster::builder(count), with_secret);
    Nodes::of(builder.client(operator(&SECRET.parse().unwrap())), count).await
}

/// Imported users require logins, and these tests have none.
async fn end_logins(nodes: &Nodes) -> Result<()> {
    nodes.cluster().client().await?.set_auth_enabled(false).await?;
    let is_open = async || (nodes.http(0, "GET /api/whoami", "").await.ok()?.status == 200).then_some(());
    nodes.cluster().wait_until("the end of logins", is_open).await
}

async fn import(nodes: &Nodes, query: &str, file: &Value) -> Result<Value> {
    let response = nodes
        .http(0, &format!("POST /api/v1/definitions{query}"), file.to_string())
        .await?;
    assert_eq!(response.status, 200, "{}", response.json);
    end_logins(nodes).await?;
    Ok(response.json)
}

async fn export(nodes: &Nodes) -> Result<Value> {
    Ok(nodes.http(0, "GET /api/v1/definitions", "").await?.json)
}

fn total(report: &Value, outcome: &str) -> u64 {
    report
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(_, counts)| counts[outcome].as_u64())
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_is_idempotent_and_its_export_gives_the_same_cluster() -> Result<()> {
    let (first, second) = tokio::try_join!(start(3), start(1))?;
    let empty = export(&first).await?;
    assert_eq!(
        total(&import(&first, "?dry_run=true", &supported()).await?, "created"),
        13
    );
    assert_eq!(export(&first).await?, empty);
    let notes = json!(["the file has users, so every client needs a login after the import"]);
    let report = import(&first, "", &supported()).await?;
    let is_difference = |note: &Value| note.to_string().starts_with("\"unlike in RabbitMQ 4.2, ");
    let all = report["notes"].as_array().cloned().unwrap_or_default();
    let (differences, others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_difference);
    assert_eq!((total(&report, "created"), &json!(others)), (13, &notes));
    assert_eq!(differences.len(), 2);
    assert_eq!(total(&import(&first, "", &supported()).await?, "unchanged"), 13);

    let exported = export(&first).await?;
    assert_eq!(total(&import(&first, "", &exported).await?, "unchanged"), 15);
    assert_eq!(import(&second, "", &exported).await?["notes"], notes);
    assert_eq!(export(&second).await?, exported);

    // The passwords, the arguments and the typed header match have come along.
    assert!(second.amqp.connect(0, "ann:test13", "shop").await.is_err());
    second.amqp.connect(0, "bob:plain", "shop").await?;
    let connection = second.amqp.connect(0, "ann:test12", "shop").await?;
    let channel = connection.create_channel().await?;
    declare(
        &channel,
        "jobs",
        table([
            ("x-max-length", AMQPValue::ShortInt(5)),
            ("x-dead-letter-exchange", text("")),
        ]),
    )
    .await?;
    for (body, size) in [("text", text("5")), ("number", AMQPValue::LongInt(5))] {
        let properties = lapin::BasicProperties::default().with_headers(table([("size", size)]));
        channel
            .basic_publish(
                "amq.topic".into(),
                "a".into(),
                Default::default(),
                body.as_bytes(),
                properties,
            )
            .await?;
    }
    assert_eq!(next(&mut consume(&channel, "jobs").await?).await?.data, b"number");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_rabbitmq_lacks_survives_an_export_and_an_import_through_a_follower() -> Result<()> {
    let (first, second) = tokio::try_join!(start(1), start(3))?;
    let setup = r#"PUT /api/vhosts/v {"default_queue_type":"quorum"}
        PUT /api/cluster-name {"name":"west"}
        PUT /api/users/ann {"password":"right","tags":"administrator"}
        PUT /api/v1/users/ann/quota {"queues":5,"bytes":1000}
        PUT /api/v1/vhosts/v/quota {"channels":7,"bytes":2000}
        PUT /api/vhost-limits/v/max-queues {"value":-1}
        PUT /api/v1/queues/native?vhost=v {"lease_ms":5000,"max_ready":0,"rate_limit":"5/min","dead_letter_queue":"none","group_weights":{"a b=1":2}}
        POST /api/v1/queues/native/pause?vhost=v {}
        PUT /api/queues/v/changed {"durable":true,"arguments":{"x-max-length":10,"x-max-length-bytes":9}}
        PATCH /api/v1/queues/changed?vhost=v {"max_ready":1000,"max_ready_bytes":null}
        PUT /api/queues/v/classic {"durable":true,"arguments":{"x-queue-type":"classic","x-delivery-limit":3}}
        PUT /api/exchanges/v/later {"type":"x-delayed-message","arguments":{"x-delayed-type":"topic"}}
        PATCH /api/v1/exchanges/later?vhost=v {"dedup_window_ms":500,"dedup_max_ids":9}
        PATCH /api/v1/exchanges/amq.topic?vhost=v {"alternate_exchange":"later"}
        POST /api/bindings/v/e/amq.match/q/native {"arguments":{"x-note":"n","kinds":[1,"a"]}}
        PUT /api/v1/placements/wide {"partitions":2}
        PUT /api/v1/vhosts/v/default-placement {"placement":"wide"}
        PUT /api/v1/queues/placed?vhost=v {}"#;
    for line in setup.lines() {
        let (request, body) = line.trim().split_at(line.trim().find(" {").unwrap_or_default());
        // `ann:right`, once she exists.
        let login = if request.contains("queues/native?") {
            "\nAuthorization: Basic YW5uOnJpZ2h0"
        } else {
            ""
        };
        let response = first.http(0, &format!("{request}{login}"), body).await?;
        assert!(response.status < 300, "{request}: {}", response.json);
    }
    let exported = export(&first).await?;
    let later = exported["exchanges"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|it| it["name"] == "later");
    assert_eq!(later.map(|it| &it["type"]), Some(&json!("x-delayed-message")));
    assert_eq!(exported["queues"][2]["quorate_settings"]["declared_by"], "ann");

    let follower = (second.cluster().leader().await? + 1) % 3;
    let imported = second
        .http(follower, "POST /api/definitions", exported.to_string())
        .await?;
    assert_eq!(imported.status, 204, "{}", imported.json);
    end_logins(&second).await?;
    assert_eq!(export(&second).await?, exported);
    for (path, parts) in [
        ("v1/queues/native?vhost=v", &["/settings", "/paused"][..]),
        ("v1/queues/changed?vhost=v", &["/settings"]),
        ("v1/queues/classic?vhost=v", &["/settings"]),
        ("v1/queues/placed?vhost=v", &["/settings"]),
        ("v1/exchanges/later?vhost=v", &["/settings"]),
        ("v1/exchanges/amq.topic?vhost=v", &["/settings"]),
        ("v1/quotas", &["/quotas"]),
        ("v1/placements/wide", &["/shards/1/partition", "/default_of"]),
        ("queues/v/classic", &["/type"]),
        ("bindings/v", &[""]),
        ("cluster-name", &["/name"]),
    ] {
        let request = format!("GET /api/{path}");
        let (was, is) = (
            first.http(0, &request, "").await?.json,
            second.http(0, &request, "").await?.json,
        );
        for part in parts {
            assert!(was.pointer(part).is_some(), "no {part} in {was}");
            assert_eq!(is.pointer(part), was.pointer(part), "{path}");
        }
    }
    let report = import(&second, "", &exported).await?;
    assert_eq!(
        ["created", "updated", "skipped"].map(|outcome| total(&report, outcome)),
        [0; 3],
        "{report}"
    );

    let wrong = json!({
        "quorate_placements": [{ "name": "wide", "partitions": 3 }, { "name": "none", "partitions": 0 }],
        "exchanges": [{ "name": "amq.topic", "type": "topic", "quorate_settings": { "internal": true } }],
        "queues": [
            { "name": "placed", "vhost": "v", "quorate_settings": { "lease_ms": 9000 } },
            { "name": "a", "quorate_settings": { "owner": 1 } },
            { "name": "b", "quorate_settings": { "lease_ms": "soon" } },
            { "name": "c", "quorate_settings": { "paused": 1 } },
            { "name": "d", "quorate_settings": { "misspelt": 1 } },
        ],
    });
    for query in ["?dry_run=true", ""] {
        let report = import(&second, query, &wrong).await?;
        assert_eq!(
            ["created", "skipped"].map(|outcome| total(&report, outcome)),
            [0, 8],
            "{report}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_that_is_not_honoured_is_listed_by_a_dry_run_too() -> Result<()> {
    let nodes = start(1).await?;
    nodes
        .cluster()
        .client()
        .await?
        .declare_queue("native")
        .max_deliveries(7)
        .send()
        .await?;
    let file = json!({
        "users": [{ "name": "old", "password_hash": "AAAA", "hashing_algorithm": "rabbit_password_hashing_md5", "tags": [] }, { "name": "eve" }],
        "permissions": [{ "user": "old", "vhost": "/", "configure": "(", "write": "", "read": "" }, { "user": "eve", "configure": ".*", "write": ".*", "read": ".*" }],
        "exchanges": [{ "name": "shards", "type": "x-recent-history" }],
        "queues": [
            { "name": "log", "arguments": { "x-queue-type": "other" } },
            { "name": "native", "arguments": { "x-max-length": 1 } },
            { "name": "kept", "arguments": { "x-queue-leader-locator": "balanced" } },
            { "name": "lost", "vhost": "nowhere" },
        ],
        "bindings": [{ "source": "amq.direct", "destination": "log", "destination_type": "queue" }],
        "policies": [{ "name": "ttl", "vhost": "/", "pattern": ".*", "definition": { "federation-upstream-set": "all" } }],
        "parameters": [{ "name": "up", "component": "federation-upstream", "value": { "uri": "amqp://u:secret@h" } }],
        "topic_permissions": [{ "user": "eve", "exchange": "amq.topic", "write": "(" }],
    });
    let (planned, done) = (
        import(&nodes, "?dry_run=true", &file).await?,
        import(&nodes, "", &file).await?,
    );
    assert_eq!(planned["notes"], done["notes"]);
    assert_eq!((total(&done, "created"), total(&done, "skipped")), (2, 12));
    let notes = done["notes"].to_string();
    for part in [
        "md5",
        "user 'eve': skipped",
        "regular expression",
        "x-recent-history",
        "x-queue-type",
        "x-max-length: is none",
        "leader-locator",
        "vhost 'nowhere' does not",
        "queue 'log' does not",
        "'federation-upstream-set' is not recognised",
        "federation-upstream",
        "topic permissions",
    ] {
        assert!(notes.contains(part), "{part}: {notes}");
    }
    assert!(!notes.contains("secret"), "{notes}");

    // As PowerShell saves it.
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("definitions.json").display().to_string();
    std::fs::write(
        &path,
        format!("\u{feff}{file}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<_>>(),
    )?;
    let run = |code, arguments: &[&str]| program::run(nodes.cluster(), arguments)?.exits(code);
    assert!(
        run(1, &["definitions", "import", &path])?
            .output
            .contains("x-recent-history")
    );
    end_logins(&nodes).await?;
    assert!(
        run(0, &["definitions", "export", &path])?
            .error
            .contains("max_deliveries 7")
    );
    run(0, &["definitions", "import", &path])?;
    end_logins(&nodes).await?;
    for malformed in ["", "[]", "{}", r#"{"queues":[{"name":5}]}"#] {
        assert_eq!(
            nodes.http(0, "POST /api/v1/definitions", malformed).await?.status,
            400,
            "{malformed}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_exchange_and_exclusive_queues_are_skipped() -> Result<()> {
    let nodes = start(1).await?;
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    let exclusive = lapin::options::QueueDeclareOptions {
        exclusive: true,
        ..Default::default()
    };
    channel
        .queue_declare("private".into(), exclusive, table([]))
        .await?;
    let binding = |source, kind, destination, key| json!({ "source": source, "destination_type": kind, "destination": destination, "routing_key": key });
    let file = json!({
        "exchanges": [{ "name": "amq.default", "type": "fanout" }],
        "queues": [{ "name": "jobs" }, { "name": "private", "durable": false }],
        "bindings": [
            binding("", "queue", "jobs", "jobs"),
            binding("", "queue", "jobs", "other"),
            binding("amq.default", "exchange", "amq.fanout", "amq.fanout"),
            binding("amq.fanout", "exchange", "", ""),
            binding("amq.fanout", "queue", "private", ""),
        ],
    });
    for query in ["?dry_run=true", ""] {
        let report = import(&nodes, query, &file).await?;
        let totals = ["created", "unchanged", "skipped"].map(|outcome| total(&report, outcome));
        assert_eq!(totals, [1, 1, 6], "{report}");
        let notes = report["notes"].to_string();
        let counts = ["cannot be bound", "is exclusive"].map(|part| notes.matches(part).count());
        assert_eq!(counts, [3, 2], "{notes}");
    }
    Ok(())
}
