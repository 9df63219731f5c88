//! `quorate bench --amqp`.

use anyhow::{Result, ensure};
use futures_util::StreamExt as _;
use quorate_tests::program;
use serde_json::Value;

use super::AmqpCluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_bench_over_amqp_accounts_for_every_message_and_removes_its_queue() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let urls = cluster.ports.iter().map(|port| format!("127.0.0.1:{port}"));
    let urls = format!("--amqp={}", urls.collect::<Vec<_>>().join(","));
    for (count, size) in [(2_000, "1KiB"), (20, "300KiB")] {
        let arguments = [
            "bench",
            &urls,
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

    let wrong_login = format!("--amqp=guest:secret@127.0.0.1:{}", cluster.ports[0]);
    let refused = program::at("", &["bench", &wrong_login])?;
    let said = &refused.error;
    ensure!(
        said.contains("password is wrong") && !said.contains("secret"),
        "{said}"
    );
    Ok(())
}
