//! Listings come in pages, and handle whatever a port has accepted.

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use lapin::types::AMQPValue;
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_tests::program;
use serde_json::{Value, json};

use super::Nodes;
use crate::amqp::{declare, publish, table, text};

#[tokio::test(flavor = "multi_thread")]
async fn pages_cover_every_queue_once_and_more_listings_than_turns_all_finish() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    for (queue, count) in [("a", 2), ("b", 3), ("c", 1), ("d", 3), ("e", 1)] {
        client.declare_queue(queue).send().await?;
        client
            .publish_all(queue, vec![quorate_client::Message::new("m"); count])
            .await?;
    }
    for (query, names) in [
        ("page=2", ["c", "d"]),
        ("page=1&sort_reverse=true", ["e", "d"]),
        ("page=2&sort=messages", ["a", "b"]),
        ("page=1&sort=messages&sort_reverse=true", ["d", "b"]),
    ] {
        let request = format!("GET /api/queues?page_size=2&columns=name&{query}");
        let page = nodes.http(0, &request, "").await?.json;
        assert_eq!(
            page["items"],
            json!(names.map(|name| json!({ "name": name }))),
            "{query}"
        );
        assert_eq!(
            (&page["filtered_count"], &page["page_count"]),
            (&json!(5), &json!(3))
        );
    }

    let mut admin = AdminClient::connect(format!("http://{}", nodes.cluster().endpoint(0))).await?;
    let mut after = String::new();
    for (count, next) in [(2, "b"), (2, "d"), (1, "")] {
        let request = v1::ListQueueActivityRequest {
            queue: None,
            page_size: 2,
            after,
        };
        let page = admin.list_queue_activity(request).await?.into_inner();
        assert_eq!((page.queues.len(), page.next.as_str()), (count, next));
        after = page.next;
    }

    // Each of these holds a turn while it waits for a relayed listing.
    let relayed = (0..40).map(|_| nodes.http(0, "GET /api/v1/queues", ""));
    assert!(
        try_join_all(relayed)
            .await?
            .iter()
            .all(|response| response.status == 200)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_groups_of_dead_letters_come_in_parts() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client.declare_queue("jobs").send().await?;
    for error in ["timeout", "timeout", "refused"] {
        client.publish("jobs", "m").await?;
        let delivery = client.lease("jobs").send().await?.pop().context("a message")?;
        delivery.dead_letter(error).await?;
    }
    let mut from = json!(0);
    for (error, total) in [("timeout", 2), ("refused", 1)] {
        let request = format!("GET /api/v1/queues/jobs/dead-letters?limit=1&from={from}");
        let part = nodes.http(0, &request, "").await?.json;
        assert!(
            part["groups"][0]["error_pattern"] == error && part["total"] == total,
            "{part}"
        );
        from = part["next"].clone();
    }
    assert!(from.is_null());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_export_that_exceeds_one_request_is_imported_in_parts() -> Result<()> {
    const COUNT: usize = 300;
    let (nodes, other) = (Nodes::start(1).await?, Nodes::start(1).await?);
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    declare(&channel, "jobs", table([])).await?;
    for number in 0..COUNT {
        let (queue, exchange) = ("jobs".into(), "amq.headers".into());
        let headers = table([("text", text(&format!("{number:>60000}")))]);
        (channel.queue_bind(queue, exchange, "".into(), Default::default(), headers)).await?;
    }
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("definitions.json").display().to_string();
    program::run(nodes.cluster(), &["definitions", "export", &path])?.exits(0)?;
    assert!(std::fs::metadata(&path)?.len() > 16 << 20);
    program::run(other.cluster(), &["definitions", "import", &path, "--dry-run"])?.exits(1)?;
    let report = program::run(other.cluster(), &["definitions", "import", &path, "--json"])?.json()?;
    assert_eq!(report[0]["bindings"]["created"], COUNT, "{report:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_filter_that_takes_too_many_steps_is_refused() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client.declare_queue("a".repeat(255)).send().await?;
    for (pattern, status) in [("%5E((?!error).)*$", 200), ("((?=(.*a){200}).)*(?!a)b", 400)] {
        let request = format!("GET /api/queues?page=1&use_regex=true&name={pattern}");
        let response = nodes
            .http(0, &request.replace('{', "%7B").replace('}', "%7D"), "")
            .await?;
        assert_eq!(response.status, status, "{}", response.json);
        assert!(
            response.json["item_count"] == 1
                || response.json["reason"].to_string().contains("too many steps")
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_a_port_accepts_is_listed_exported_imported_and_backed_up() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let nested = |depth| (0..depth).fold(Value::Null, |value, _| json!([value]));
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    let odd = table([
        ("text", text(&format!("{} (number)", nested(126)))),
        ("binary", AMQPValue::LongString(vec![0xff, 0, 0xfe].into())),
        ("nan", AMQPValue::Double(f64::NAN)),
        ("time", AMQPValue::Timestamp(u64::MAX)),
        ("x-max-length", AMQPValue::LongLongInt(i64::MAX)),
    ]);
    let queue = "a/\"%2F\\é";
    declare(&channel, queue, odd.clone()).await?;
    channel
        .queue_bind(
            queue.into(),
            "amq.headers".into(),
            "\0".into(),
            Default::default(),
            odd.clone(),
        )
        .await?;
    publish(&channel, queue, "m", odd).await?;
    // The deepest that a request may have.
    for (path, body) in [
        ("queues/%2F/deep", json!({ "arguments": { "a": nested(62) } })),
        ("exchanges/%2F/deep", json!({ "arguments": { "a": nested(62) } })),
        ("global-parameters/deep", json!({ "value": nested(63) })),
        (
            "operator-policies/%2F/deep",
            json!({ "pattern": "", "priority": i64::MIN, "definition": { "queue-version": nested(62) } }),
        ),
    ] {
        let response = nodes
            .http(0, &format!("PUT /api/{path}"), body.to_string())
            .await?;
        assert_eq!(response.status, 201, "{path}: {}", response.json);
    }

    let lists = "queues?page=1 exchanges?page=1 bindings?page=1 operator-policies global-parameters overview v1/queues \
                 v1/exchanges v1/policies v1/queue-summaries v1/queues/a%2F%22%252F%5C%C3%A9/messages?body=true";
    for list in lists.split(' ') {
        let response = nodes.http(0, &format!("GET /api/{list}"), "").await?;
        assert!(response.status == 200 && !response.json.is_null(), "{list}");
    }
    let other = Nodes::start(1).await?;
    for path in ["definitions", "definitions/%2F"] {
        let file = nodes.http(0, &format!("GET /api/{path}"), "").await?.json;
        assert_eq!(file["queues"].as_array().context(path)?.len(), 2);
        let imported = other
            .http(0, &format!("POST /api/{path}"), file.to_string())
            .await?;
        assert_eq!(imported.status, 204, "{path}: {}", imported.json);
        let again = other.http(0, &format!("GET /api/{path}"), "").await?.json;
        assert_eq!(
            (&again["queues"], &again["bindings"]),
            (&file["queues"], &file["bindings"])
        );
    }
    assert_eq!(
        nodes.http(0, "POST /api/v1/cluster/backup", "").await?.status,
        200
    );
    Ok(())
}
