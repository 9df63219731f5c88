//! `quorate bench --amqp`.

use anyhow::{Context as _, Result, ensure};
use futures_util::StreamExt as _;
use quorate_tests::program;
use serde_json::Value;

use super::AmqpCluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_bench_over_amqp_accounts_for_every_message_and_removes_its_queue() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let urls = cluster.ports.iter().map(|port| format!("127.0.0.1:{port}"));
    let urls = format!("--amqp={}", urls.collect::<Vec<_>>().join(","));
    for (version, count, size) in [
        ("0-9-1", 2_000, "1KiB"),
        ("0-9-1", 20, "300KiB"),
        ("1.0", 2_000, "1KiB"),
        ("1.0", 20, "300KiB"),
    ] {
        let arguments = [
            "bench",
            &urls,
            "--amqp-version",
            version,
            "--json",
            "--size",
            size,
            "--count",
            &count.to_string(),
        ];
        let report: Value = serde_json::from_str(&program::at("", &arguments)?.exits(0)?.output)?;
        let checked = &report["checked"];
        ensure!(
            checked["confirmed"] == count && checked["acked"] == count,
            "{report}"
        );
    }
    ensure!(cluster.nodes.client().await?.list_queues().next().await.is_none());

    let (_connection, channel) = cluster.channel(0).await?;
    super::declare(&channel, "orders", super::table([])).await?;
    super::publish(&channel, "orders", "keep", super::table([])).await?;
    let refused = program::at("", &["bench", &urls, "--queue", "orders", "--count", "1"])?.exits(1)?;
    ensure!(refused.error.contains("would discard"), "{}", refused.error);

    let wrong_login = format!("--amqp=guest:secret@127.0.0.1:{}", cluster.ports[0]);
    let refused = program::at("", &["bench", "--json", &wrong_login])?.exits(1)?;
    let said = refused.json_error()?["message"].to_string();
    ensure!(
        said.contains("password is wrong") && !said.contains("secret"),
        "{said}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_pattern_times_its_steps_and_removes_its_queues() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let url = format!("--amqp=127.0.0.1:{}", cluster.ports[0]);
    for pattern in [
        "--pattern=confirm",
        "--pattern=prefetch-one",
        "--pattern=request-reply",
        "--pattern=neighbour",
        "--pattern=channels-commit",
        "--pattern=channels-get",
        "--pattern=connect-publish",
        "--pattern=connect-subscribe",
        "--pattern=fan-out",
        "--pattern=fan-out-burst",
    ] {
        let arguments = [
            "bench",
            &url,
            pattern,
            "--json",
            "--warm-up=10ms",
            "--duration=200ms",
        ];
        let report: Value = serde_json::from_str(&program::at("", &arguments)?.exits(0)?.output)?;
        ensure!(report["latency"]["count"].as_u64() > Some(0), "{report}");
        let has_rate = report["deliveries_per_second"].as_f64() > Some(0.0);
        ensure!(has_rate == (pattern == "--pattern=fan-out-burst"), "{report}");
        ensure!(cluster.nodes.client().await?.list_queues().next().await.is_none());
        program::at("", &["bench", pattern])?.exits(2)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pattern_times_the_chosen_url() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let port = cluster.ports[0];
    // The login at the second URL fails, which shows whether that URL is used.
    let urls = format!("--amqp=127.0.0.1:{port},guest:secret@127.0.0.1:{port}");
    let bench = |timed_url: &str| {
        let arguments = [
            "bench",
            &urls,
            "--pattern=confirm",
            "--warm-up=10ms",
            "--duration=10ms",
            timed_url,
        ];
        program::at("", &arguments)
    };
    bench("--timed-url=1")?.exits(0)?;
    let refused = bench("--timed-url=2")?.exits(1)?;
    ensure!(refused.error.contains("password is wrong"), "{}", refused.error);
    let refused = bench("--timed-url=3")?.exits(1)?;
    ensure!(refused.error.contains("at most 2"), "{}", refused.error);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pattern_whose_queue_is_deleted_fails() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let client = cluster.nodes.client().await?;
    let mut bench = tokio::process::Command::new(program::path()?)
        .args(["bench", "--pattern=request-reply", "--duration=10m"])
        .arg(format!("--amqp=127.0.0.1:{}", cluster.ports[0]))
        .kill_on_drop(true)
        .spawn()?;
    let find = async || {
        let all: Vec<_> = client.list_queues().collect().await;
        all.into_iter().flatten().find(|it| it.name.starts_with("bench-"))
    };
    let queue = cluster.nodes.wait_until("the queue", find).await?;
    client.delete_queue(&queue.name).send().await?;
    ensure!(bench.wait().await?.code() == Some(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_bench_removes_its_queue() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let client = cluster.nodes.client().await?;
    let mut bench = tokio::process::Command::new(program::path()?)
        .args(["bench", "--json", "--rate=10", "--duration=10m"])
        .arg(format!("--amqp=127.0.0.1:{}", cluster.ports[0]))
        .kill_on_drop(true)
        .spawn()?;
    let has_queue = async || client.list_queues().next().await.map(drop);
    cluster.nodes.wait_until("the queue", has_queue).await?;
    let id = bench.id().context("the bench has ended")?.to_string();
    ensure!(
        std::process::Command::new("kill")
            .args(["-INT", &id])
            .status()?
            .success()
    );
    ensure!(bench.wait().await?.code() == Some(130));
    ensure!(has_queue().await.is_none());
    Ok(())
}
