//! Permission patterns, and isolation between users.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::TryStreamExt as _;
use quorate_client::{
    ImportedMessage, Message, Overflow, Policy, PolicyKind, Reason, Role, TraceQuery, Verdict,
};
use quorate_proto::v1;
use quorate_test_cluster::Cluster;
use quorate_tests::raw;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::issuers::with_token;
use super::{PASSWORD, permissions, reason, secured, user};
use crate::amqp::{consume, next};
use crate::provider::{ALL_SCOPES, HOUR, Provider};

fn basic(user: &str) -> String {
    use base64::Engine as _;
    format!(
        "Basic {}",
        base64::engine::general_purpose::STANDARD.encode(format!("{user}:{PASSWORD}"))
    )
}

fn of<T>(user: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert("authorization", basic(user).parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_gives_a_history_and_a_replay_needs_read_and_write() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let maker =
        format!(r#"{{"users": [{{"name": "maker", "password": "{PASSWORD}", "tags": "policymaker"}}]}}"#);
    root.import_definitions(maker, false).await?;
    root.set_permissions("maker", "/", Some(permissions([".*", "^own$", "^(own|other)$"])))
        .await?;
    let maker = super::login("maker")
        .endpoints(cluster.nodes.endpoints())
        .connect()
        .await?;
    let history = || Policy::new("history", ".*", r#"{"keep_acked_ms":60000,"keep_bytes":1000}"#);
    maker
        .set_policy(Policy::new("cap", "^none$", r#"{"max-length":1}"#))
        .await?;
    assert_eq!(reason(maker.set_policy(history()).await)?, Reason::AccessRefused);
    root.set_policy(history()).await?;
    for queue in ["own", "other"] {
        maker.declare_queue(queue).send().await?;
    }
    maker.replay("other").to("own").send().await?;
    assert_eq!(reason(maker.replay("other").send().await)?, Reason::AccessRefused);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tag_alone_neither_publishes_nor_reads_nor_removes_kept_messages() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    let with_scopes = async |scopes: &str| {
        let token = provider.token("boss", &format!("mq.tag:administrator {scopes}"), HOUR);
        with_token(&cluster, &token).await
    };
    let (tagged, scoped) = (with_scopes("").await?, with_scopes(ALL_SCOPES).await?);
    let definitions = r#"{"vhosts": [{"name": "shop"}], "queues": [{"name": "jobs", "vhost": "/", "durable": true},
        {"name": "log", "vhost": "/", "durable": true, "arguments": {"x-queue-type": "stream"}},
        {"name": "log", "vhost": "shop", "durable": true, "arguments": {"x-queue-type": "stream"}}]}"#;
    root.import_definitions(definitions, false).await?;
    let history = |keys: &str| Policy::new("history", "^jobs$", format!("{{{keys}}}"));
    root.set_policy(history(r#""keep_acked_ms":60000,"keep_bytes":1000"#))
        .await?;

    for policy in [
        history(r#""keep_acked_ms":0"#),
        history(r#""keep_acked_ms":1000,"keep_bytes":1000"#),
        history(r#""keep_acked_ms":60000,"keep_bytes":10"#),
        history(r#""keep_acked_ms":60000,"keep_bytes":1000,"expires":1000"#),
        Policy::new(
            "history",
            "^other$",
            r#"{"keep_acked_ms":60000,"keep_bytes":1000}"#,
        ),
        Policy::new("first", "^jobs$", r#"{"keep_acked_ms":0}"#).priority(1),
        Policy::new("age", "^log$", r#"{"max-age":"1s"}"#),
        Policy::new("size", "^log$", r#"{"max-length-bytes":1}"#),
    ] {
        let refused = reason(tagged.set_policy(policy.clone()).await);
        assert_eq!(refused.context(format!("{policy:?}"))?, Reason::AccessRefused);
    }
    tagged
        .set_policy(history(
            r#""keep_acked_ms":90000,"keep_bytes":1000,"max-length":5"#,
        ))
        .await?;

    let mut message = ImportedMessage::default();
    message.amqp_properties = vec![0, 0].into();
    for (client, expected) in [(tagged, Some(Reason::AccessRefused)), (scoped, None)] {
        let refusals = [
            reason(client.import_messages("jobs", vec![message.clone()]).await),
            reason(client.cluster().backup().await),
            reason(client.clear_policy("history", PolicyKind::Regular).await),
            reason(client.delete_vhost("shop").force().send().await),
        ];
        assert_eq!(refusals.map(Result::ok), [expected; 4]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delay_queue_has_the_permissions_of_its_exchange() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let ann = user(&cluster.nodes, &root, "ann", ["^(ann|amq)\\."; 3]).await?;
    let bob = user(&cluster.nodes, &root, "bob", ["^bob\\."; 3]).await?;
    let definitions = r#"{"exchanges": [{"name": "bob.later", "vhost": "/", "type": "x-delayed-message", "durable": true,
        "arguments": {"x-delayed-type": "fanout"}}]}"#;
    root.import_definitions(definitions, false).await?;
    let names: Vec<_> = bob.list_queues().map_ok(|queue| queue.name).try_collect().await?;
    let [delay_queue] = &names[..] else {
        anyhow::bail!("{names:?}")
    };
    assert_eq!(
        reason(ann.purge_queue(delay_queue).send().await)?,
        Reason::AccessRefused
    );
    assert_eq!(
        reason(ann.browse(delay_queue).page().await)?,
        Reason::AccessRefused
    );
    bob.purge_queue(delay_queue).send().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_traces_and_redrives_stay_within_a_users_patterns() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let ann = user(&cluster.nodes, &root, "ann", ["^ann\\."; 3]).await?;
    ann.declare_queue("ann.failed").send().await?;
    root.declare_queue("payroll")
        .dead_letter_queue("ann.failed")
        .send()
        .await?;
    assert_eq!(
        reason(
            ann.declare_queue("ann.out")
                .dead_letter_queue("payroll")
                .send()
                .await
        )?,
        Reason::AccessRefused
    );
    let names: Vec<_> = ann.list_queues().map_ok(|queue| queue.name).try_collect().await?;
    assert_eq!(names, ["ann.failed"]);

    root.publish("payroll", Message::new("salary").dedup_id("may"))
        .await?;
    root.lease("payroll")
        .send()
        .await?
        .remove(0)
        .dead_letter("unreadable")
        .await?;
    let trace = ann.trace(TraceQuery::DedupId("may".to_owned())).await?;
    assert!(
        !trace.events.is_empty() && trace.events.iter().all(|event| event.queue == "ann.failed"),
        "{trace:?}"
    );
    assert_eq!(
        reason(ann.redrive("ann.failed").send().await)?,
        Reason::AccessRefused
    );

    assert_eq!(
        reason(
            root.set_permissions("ann", "/", Some(permissions(["*"; 3])))
                .await
        )?,
        Reason::InvalidArgument
    );
    root.set_permissions("ann", "/", Some(permissions(["", "^amq\\.default$", "^ann\\."])))
        .await?;
    ann.redrive("ann.failed").send().await?;
    assert_eq!(root.describe_queue("payroll").await?.counts.ready, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_tokens_request_ids_and_sessions_are_useless_to_another_user() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let ann = user(&cluster.nodes, &root, "ann", [".*"; 3]).await?;
    let bob = user(&cluster.nodes, &root, "bob", [".*"; 3]).await?;
    ann.declare_queue("jobs").send().await?;

    let mut broker = raw::broker(&cluster.nodes.endpoint(0)).await?;
    let request_id = Some(v1::RequestId {
        client: 7,
        sequence: 1,
        oldest_unanswered: 1,
    });
    let mut ids = Vec::new();
    for user in ["ann", "bob", "ann"] {
        let publish = v1::PublishRequest {
            request_id,
            ..raw::publish("jobs", user)
        };
        ids.push(broker.publish(of(user, publish)).await?.into_inner().message_ids);
    }
    assert!(ids[0] != ids[1] && ids[0] == ids[2], "{ids:?}");

    let leased = ann.lease("jobs").send().await?.remove(0);
    let unsigned = leased.token().rsplit_once('.').context("it has a dot")?.0;
    for token in [leased.token(), unsigned] {
        assert_eq!(
            reason(bob.settle([(token, Verdict::Ack)]).await)?,
            Reason::AccessRefused
        );
    }
    leased.ack().await?;

    let mut streams = Vec::new();
    for (user, is_resumed) in [("ann", false), ("bob", false), ("ann", true)] {
        let open = v1::ConsumeOpen {
            session: 7,
            queue: "jobs".to_owned(),
            credit: 1,
            ..Default::default()
        };
        let open = v1::ConsumeRequest {
            request: Some(v1::consume_request::Request::Open(open)),
        };
        let requests = futures_util::StreamExt::chain(
            futures_util::stream::iter([open]),
            futures_util::stream::pending(),
        );
        let mut answers = broker.consume(of(user, requests)).await?.into_inner();
        let first = answers.message().await?.and_then(|answer| answer.response);
        assert!(
            matches!(&first, Some(v1::consume_response::Response::Opened(opened)) if opened.resumed == is_resumed),
            "{user}: {first:?}"
        );
        streams.push(answers);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_end_when_their_user_may_not_read_any_more() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let ann = user(&cluster.nodes, &root, "ann", [".*"; 3]).await?;
    ann.declare_queue("jobs").send().await?;
    let mut native = ann.consume("jobs").open().await?;
    let connection = cluster.connect(0, &format!("ann:{PASSWORD}"), "%2f").await?;
    let channel = connection.create_channel().await?;
    let mut amqp = consume(&channel, "jobs").await?;

    root.set_permissions("ann", "/", Some(permissions([".*", ".*", "^other$"])))
        .await?;
    let ended = tokio::time::timeout(Duration::from_secs(60), native.next()).await?;
    assert_eq!(
        reason(ended.context("it ended without a reason")?)?,
        Reason::AccessRefused
    );
    assert!(
        next(&mut amqp)
            .await
            .unwrap_err()
            .to_string()
            .contains("no read permission")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_need_a_monitor_and_health_needs_nobody() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    user(&cluster.nodes, &root, "ann", [".*"; 3]).await?;
    root.add_user("prometheus", None, Role::Monitor).await?;
    let bearer = format!(
        "Bearer {}",
        root.create_token("prometheus", "scrape", None).await?
    );
    assert_eq!(cluster.nodes.http(0, "/readyz").await?.0, 200);
    assert_eq!(cluster.nodes.http(0, "/metrics").await?.0, 401);
    for (authorization, expected) in [
        (basic("nobody"), " 401 "),
        (basic("ann"), " 403 "),
        (bearer, "text/plain; version=0.0.4"),
    ] {
        let mut socket = tokio::net::TcpStream::connect(("127.0.0.1", cluster.nodes.ports(0).http)).await?;
        socket
            .write_all(format!("GET /metrics HTTP/1.0\r\nauthorization: {authorization}\r\n\r\n").as_bytes())
            .await?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await?;
        assert!(answer.contains(expected), "{answer}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_routing_key_needs_permission_for_the_exchange_of_a_policy() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let ann = user(&cluster.nodes, &root, "ann", ["^ann\\."; 3]).await?;
    root.set_policy(Policy::new("all", ".*", r#"{"dead-letter-exchange":"failed"}"#))
        .await?;
    ann.declare_queue("ann.plain").send().await?;
    let routed = ann.declare_queue("ann.routed").dead_letter_routing_key("payroll");
    assert_eq!(reason(routed.send().await)?, Reason::AccessRefused);
    Ok(())
}

/// The leader adds up the partitions, and the log has the request id with its user.
#[tokio::test(flavor = "multi_thread")]
async fn the_leader_answers_a_users_retry_of_an_import_that_has_filled_its_partitions() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(3), 3).await?;
    root.cluster().create_placement("wide", 2).await?;
    crate::placements::settled(&cluster.nodes).await?;
    let queue = root.declare_queue("jobs").placement("wide");
    queue.max_length(1).overflow(Overflow::DropHead).send().await?;
    let import = |sequence| v1::ImportMessagesRequest {
        request_id: Some(v1::RequestId {
            client: 7,
            sequence,
            oldest_unanswered: 1,
        }),
        queue: "jobs".to_owned(),
        messages: vec![v1::ImportedMessage {
            amqp_properties: vec![0, 0].into(),
            ..Default::default()
        }],
    };
    let refusal = async |node, sequence| -> Result<_> {
        let mut broker = raw::broker(&cluster.nodes.endpoint(node)).await?;
        let answer = broker.import_messages(of("root", import(sequence))).await;
        Ok(answer.err().map(|status| raw::detail(&status).reason()))
    };
    let (leader, follower) = (cluster.nodes.leader().await?, cluster.follower().await?);
    assert_eq!(refusal(follower, 1).await?, Some(v1::Reason::NotLeader));
    let is_imported = async || refusal(leader, 1).await.ok()?.is_none().then_some(());
    cluster
        .nodes
        .wait_until("the shards to serve", is_imported)
        .await?;
    assert_eq!(refusal(leader, 1).await?, None);
    assert_eq!(refusal(leader, 2).await?, Some(v1::Reason::QueueFull));
    assert_eq!(root.describe_queue("jobs").await?.counts.published, 1);
    Ok(())
}
