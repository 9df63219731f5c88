//! Queue settings.

use anyhow::{Result, ensure};
use quorate_test_cluster::Cluster;
use serde_json::json;

use super::{many, one, publish, refused, shown};

#[tokio::test(flavor = "multi_thread")]
async fn ready_limit_priority_limit_and_idle_ttl_take_effect() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(
        &cluster,
        "queue declare jobs --max-ready 2 --max-priority 0 --idle-ttl 1h",
    )?;
    let settings = &one(&cluster, "queue show jobs")?["settings"];
    let values =
        ["max_ready", "max_ready_bytes", "max_priority", "idle_ttl_ms"].map(|name| settings.get(name));
    ensure!(
        values
            == [json!(2), json!(null), json!(0), json!(3_600_000)]
                .each_ref()
                .map(Some),
        "{settings}"
    );
    ensure!(one(&cluster, "queue list")?["settings"] == *settings);
    let text = shown(&cluster, "queue show jobs")?;
    ensure!(
        text.contains("max priority      0\n") && text.contains("max ready bytes   unlimited\n"),
        "{text}"
    );
    ensure!(refused(&cluster, "queue declare jobs --max-ready unlimited")?["reason"] == "QUEUE_CONFLICT");

    let first = publish(&cluster, "jobs --body first")?;
    publish(&cluster, "jobs --body urgent --priority 9")?;
    let full = refused(&cluster, "publish jobs --body third")?;
    ensure!(
        full["advice"]
            .to_string()
            .contains("queue update jobs --max-ready"),
        "{full}"
    );
    one(&cluster, "queue update jobs --max-ready unlimited")?;
    publish(&cluster, "jobs --body third")?;
    ensure!(one(&cluster, "lease jobs")?["message_id"] == first.as_str());

    one(&cluster, "queue update jobs --idle-ttl 100ms")?;
    let is_deleted = async || many(&cluster, "queue list").ok()?.is_empty().then_some(());
    cluster
        .wait_until("the idle queue to be deleted", is_deleted)
        .await
}
