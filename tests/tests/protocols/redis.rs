//! Redis pub/sub.

use anyhow::{Context as _, Result};
use quorate_client::Role;
use quorate_test_cluster::wait_until;

use super::{Nodes, Socket, resp, subscribe};
use crate::amqp::PATIENCE;

/// The old leader survives, so the publisher's node still gets heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn pubsub_crosses_nodes_without_a_majority() -> Result<()> {
    let mut nodes = Nodes::start(5).await?;
    let leader = nodes.cluster().leader().await?;
    let followers: Vec<usize> = (0..5).filter(|node| *node != leader).collect();
    let mut subscriber = nodes.connect(leader, "redis").await?;
    subscribe(&mut subscriber, "news").await?;
    subscriber
        .ask("PUBLISH news a", "-ERR Can't execute 'publish'")
        .await?;
    nodes.amqp.nodes.kill_together(&followers[1..]).await?;
    let mut publisher = nodes.connect(followers[0], "redis").await?;
    publisher
        .ask(
            "GET news",
            "-ERR unknown command 'get': Quorate serves only the pub/sub",
        )
        .await?;
    publisher.ask("SPUBLISH news sharded", ":0").await?;
    for number in 0..100 {
        publisher.ask(&format!("PUBLISH news {number}"), ":0").await?;
    }
    for number in 0..100 {
        subscriber
            .expect(resp(&[b"message", b"news", number.to_string().as_bytes()]))
            .await?;
    }
    Ok(())
}

/// A node without subscribers is sent no messages.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_subscriber_of_a_node_gets_every_message_after_its_subscription() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let mut publisher = nodes.connect(0, "redis").await?;
    let mut subscriber = nodes.connect(1, "redis").await?;
    for _ in 0..20 {
        for _ in 0..50 {
            publisher.ask("PUBLISH other unheard", ":0").await?;
        }
        subscribe(&mut subscriber, "news").await?;
        for body in ["first", "second"] {
            publisher.ask(&format!("PUBLISH news {body}"), ":0").await?;
        }
        for body in [&b"first"[..], b"second"] {
            subscriber.expect(resp(&[b"message", b"news", body])).await?;
        }
        subscriber.send("UNSUBSCRIBE news\r\n").await?;
        subscriber
            .expect("*3\r\n$11\r\nunsubscribe\r\n$4\r\nnews\r\n:0\r\n")
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_gets_the_occurrences_that_are_published_and_not_those_that_are_skipped() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let mut subscriber = nodes.connect(0, "redis").await?;
    subscribe(&mut subscriber, "news").await?;
    for command in [
        "queue declare archive",
        "bind amq.pubsub archive --key news",
        "cron add tick --exchange amq.pubsub --routing-key news --every 365d --skip-if-pending --body tick",
        "cron run tick",
        "cron run tick",
        "publish --exchange amq.pubsub --routing-key news end",
    ] {
        quorate_tests::program::run(nodes.cluster(), &Vec::from_iter(command.split(' ')))?.exits(0)?;
    }
    for body in [&b"tick"[..], b"end"] {
        subscriber.expect(resp(&[b"message", b"news", body])).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_that_never_reads_is_dropped_and_others_go_on() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let (mut stalled, mut reading) = (nodes.connect(0, "redis").await?, nodes.connect(0, "redis").await?);
    subscribe(&mut stalled, "news").await?;
    subscribe(&mut reading, "news").await?;
    let (mut publisher, body) = (nodes.connect(0, "redis").await?, vec![7; 1 << 20]);
    for _ in 0..200 {
        publisher.send(resp(&[b"PUBLISH", b"news", &body])).await?;
        reading.expect(resp(&[b"message", b"news", &body])).await?;
        if publisher.line().await? == ":1" {
            return Ok(());
        }
    }
    anyhow::bail!("200 MiB wait for the subscriber")
}

/// The replies are those of Redis 7.0.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_runs_at_exec_or_not_at_all() -> Result<()> {
    const ABORTED: &str = "-EXECABORT Transaction discarded because of previous errors.";
    let nodes = Nodes::start(1).await?;
    let (mut client, mut subscriber) = (nodes.connect(0, "redis").await?, nodes.connect(0, "redis").await?);
    subscribe(&mut subscriber, "news").await?;
    for (command, reply, exec) in [
        ("DISCARD", "+OK", "-ERR EXEC without MULTI"),
        ("RESET", "+RESET", "-ERR EXEC without MULTI"),
        (
            "EXEC now",
            "-EXECABORT Transaction discarded because of: wrong",
            "-ERR EXEC without MULTI",
        ),
        ("GET news", "-ERR unknown command", ABORTED),
        ("PUBLISH news", "-ERR wrong number of arguments", ABORTED),
        ("PUBSUB NEWS", "-ERR unknown subcommand", ABORTED),
    ] {
        client.ask("MULTI", "+OK").await?;
        client.ask("PUBLISH news never", "+QUEUED").await?;
        client.ask(command, reply).await?;
        client.ask("EXEC", exec).await?;
    }
    client.ask("DISCARD", "-ERR DISCARD without MULTI").await?;

    let large = resp(&[b"PUBLISH", b"news", &vec![0; 12 << 20]]);
    client.ask("MULTI", "+OK").await?;
    for reply in ["+QUEUED", "+QUEUED", "-ERR LIMIT_EXCEEDED", "+QUEUED"] {
        client.send(&large).await?;
        client.ask("", reply).await?;
    }
    client.ask("EXEC", ABORTED).await?;

    client.ask("MULTI", "+OK").await?;
    client.ask("MULTI", "-ERR MULTI calls can not be nested").await?;
    for command in ["PING a b", r#"PUBLISH news "at exec""#] {
        client.ask(command, "+QUEUED").await?;
    }
    client.send("EXEC\r\nPING\r\n").await?;
    client
        .expect("*2\r\n-ERR wrong number of arguments for 'ping' command\r\n:1\r\n+PONG\r\n")
        .await?;
    subscriber.expect(resp(&[b"message", b"news", b"at exec"])).await
}

#[tokio::test(flavor = "multi_thread")]
async fn subscribers_are_counted_on_all_nodes_that_answer() -> Result<()> {
    let mut nodes = Nodes::start(3).await?;
    let mut subscribers = Vec::new();
    for node in 0..3 {
        let mut subscriber = nodes.connect(node, "redis").await?;
        let commands =
            format!("SUBSCRIBE news own{node}\r\nPSUBSCRIBE n* {node}*\r\nSSUBSCRIBE shard\r\nPING done\r\n");
        subscriber.send(commands).await?;
        while subscriber.line().await? != "done" {}
        subscribers.push(subscriber);
    }
    let mut client = nodes.connect(0, "redis").await?;
    for (question, reply) in [
        ("NUMSUB news shard news", "*6 $4 news :3 $5 shard :0 $4 news :3 "),
        ("NUMSUB", "*0 "),
        ("NUMPAT", ":4 "),
        ("CHANNELS", "*4 $4 news $4 own0 $4 own1 $4 own2 "),
        ("CHANNELS own[12]", "*2 $4 own1 $4 own2 "),
        ("SHARDNUMSUB shard", "*2 $5 shard :3 "),
        ("SHARDCHANNELS", "*1 $5 shard "),
    ] {
        counts(&mut client, question, reply).await?;
    }
    nodes.amqp.nodes.pause(2)?;
    counts(&mut client, "NUMPAT", ":3 ").await?;
    nodes.amqp.nodes.kill(2).await?;
    counts(&mut client, "NUMPAT", ":3 ").await
}

/// Asks until the reply is right, because a node that takes more than a second to answer is left out.
async fn counts(client: &mut Socket, question: &str, expected: &str) -> Result<()> {
    let mut reply = String::new();
    let is_right = async || {
        client.send(format!("PUBSUB {question}\r\nPING\r\n")).await.ok()?;
        reply.clear();
        while !reply.ends_with("+PONG ") {
            reply += &(client.line().await.ok()? + " ");
        }
        (reply == format!("{expected}+PONG ")).then_some(())
    };
    let outcome = wait_until(expected, PATIENCE, is_right).await;
    outcome.with_context(|| format!("PUBSUB {question}: {reply}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_sees_only_its_own_connections_and_the_channels_of_its_vhost() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let admin = nodes.cluster().client().await?;
    admin.declare_vhost("eu").await?;
    for user in ["ann", "bob"] {
        admin.add_user(user, Some("secret"), Role::Admin).await?;
    }
    let mut others = Vec::new();
    for user in ["eu:ann", "bob"] {
        let mut other = nodes.connect(0, "redis").await?;
        other.ask(&format!("AUTH {user} secret"), "+OK").await?;
        subscribe(&mut other, user).await?;
        others.push(other);
    }
    let mut client = nodes.connect(0, "redis").await?;
    client.ask("AUTH ann secret", "+OK").await?;
    client
        .send("CLIENT LIST TYPE pubsub\r\nCLIENT KILL TYPE pubsub\r\nPUBSUB CHANNELS\r\n")
        .await?;
    client.expect("$0\r\n\r\n:0\r\n*1\r\n$3\r\nbob\r\n").await
}
