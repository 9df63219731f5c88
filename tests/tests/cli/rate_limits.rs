//! The flags of rate limits. The rates are so low that no token is added during a test.

use anyhow::{Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::program::run;
use serde_json::{Value, json};

use super::{USAGE, many, one, publish, refused, shown, text};

fn limits(cluster: &Cluster, queue: &str) -> Result<Value> {
    let settings = &one(cluster, &format!("queue show {queue}"))?["settings"];
    let names = [
        "rate_limit",
        "rate_burst",
        "group_rate_limit",
        "group_rate_burst",
        "max_leased",
    ];
    Ok(json!(names.map(|name| &settings[name])))
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_are_declared_shown_set_by_policy_and_cleared() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    let flags =
        "--rate-limit 20/s --rate-burst 5 --group-rate-limit 100/min --group-rate-burst 2 --max-leased 8";
    let (set, cleared) = (json!(["20/s", 5, "100/min", 2, 8]), json!([null, 0, null, 0, 0]));
    one(cluster, &format!("queue declare mail {flags}"))?;
    assert_eq!(limits(cluster, "mail")?, set);
    assert_eq!(
        one(cluster, "queue declare mail --rate-limit 20")?["created"],
        false
    );
    assert_eq!(
        refused(cluster, "queue declare mail --rate-limit 21/s")?["reason"],
        "QUEUE_CONFLICT"
    );
    let details = shown(cluster, "queue show mail")?;
    for line in [
        "rate limit        20/s, burst 5\n",
        "group rate limit  100/min, burst 2\n",
        "max leased        8\n",
    ] {
        ensure!(details.contains(line), "{line} in {details}");
    }

    let invalid = refused(cluster, "queue update mail --rate-limit fast")?;
    ensure!(text(&invalid["message"])?.contains("/s"), "{invalid}");
    for flag in [
        "--rate-burst=unlimited",
        "--rate-burst=1000001",
        "--max-leased=-1",
    ] {
        run(cluster, &["queue", "update", "mail", flag])?.exits(USAGE)?;
    }
    one(
        cluster,
        "queue update mail --rate-limit none --rate-burst none --group-rate-limit none --group-rate-burst 0 \
         --max-leased none",
    )?;
    assert_eq!(limits(cluster, "mail")?, cleared);
    let details = shown(cluster, "queue show mail")?;
    ensure!(details.contains("group rate limit  unlimited\n"), "{details}");

    one(cluster, &format!("policy set slow ^mail$ {flags}"))?;
    assert_eq!(limits(cluster, "mail")?, set);
    assert_eq!(
        shown(cluster, "queue update mail --rate-limit 50/s")?,
        "queue mail updated\npolicy slow overrides --rate-limit: 20/s is in force\n"
    );
    one(
        cluster,
        "policy set slow ^mail$ --rate-limit none --max-leased none",
    )?;
    assert_eq!(limits(cluster, "mail")?, json!(["50/s", 0, null, 0, 0]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_limit_that_holds_messages_back() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    for (kind, flags) in [
        ("rate-limit", "--rate-limit 1/h --rate-burst 2"),
        ("group-rate-limit", "--group-rate-limit 1/h --group-rate-burst 2"),
        ("max-leased", "--max-leased 2"),
    ] {
        one(
            cluster,
            &format!("queue declare {kind} --group-concurrency 10 --lease 1h {flags}"),
        )?;
        for _ in 0..3 {
            publish(cluster, &format!("{kind} --body x --group a"))?;
        }
        let lease = format!("lease {kind} --max 10");
        assert_eq!(many(cluster, &lease)?.len(), 2, "{kind}");
        let explained = shown(cluster, &format!("queue explain {kind}"))?;
        ensure!(explained.contains(&format!("- {kind}: ")), "{explained}");
        one(cluster, &format!("queue update {kind} --{kind} none"))?;
        assert_eq!(many(cluster, &lease)?.len(), 1, "{kind}");
    }
    Ok(())
}
