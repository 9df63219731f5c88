//! Policies and topic permissions.

use anyhow::{Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::program::run;
use serde_json::json;

use super::{USAGE, many, one, refused, shown};

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_takes_the_arguments_of_rabbitmqctl_and_shows_on_its_queues() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    one(cluster, "vhost add shop")?;
    one(cluster, "queue declare jobs --vhost shop")?;
    one(
        cluster,
        r#"policy set -p shop --priority -1 --apply-to queues ttl ^(?!amq\.) {"message-ttl":60000}"#,
    )?;
    one(cluster, "policy set cap .* max-length=5 --operator --vhost shop")?;
    assert_eq!(many(cluster, "policy list -p shop")?.len(), 2);
    assert!(many(cluster, "policy list")?.is_empty());
    assert_eq!(
        shown(
            cluster,
            "queue update jobs --vhost shop --message-ttl 1h --lease 5s"
        )?,
        "queue jobs updated\npolicy ttl overrides --message-ttl: 1m is in force\n"
    );
    let sources = "
  operator policy cap  max_ready
  policy ttl           message_ttl_ms
  declare or update    lease_ms
";
    let text = shown(cluster, "queue show jobs --vhost shop")?;
    ensure!(text.contains(sources), "{text}");
    ensure!(shown(cluster, "queue list --vhost shop")?.contains("policy ttl, operator policy cap"));

    refused(cluster, "policy clear -p shop cap")?;
    one(cluster, "policy clear -p shop ttl")?;
    assert_eq!(
        one(cluster, "queue show jobs --vhost shop")?["settings"]["message_ttl_ms"],
        3_600_000
    );
    for definition in [&[][..], &["{"], &["lease"], &["lease_ms=100", "--lease=1s"]] {
        run(cluster, &[&["policy", "set", "p", ".*"], definition].concat())?.exits(USAGE)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_flag_has_the_same_effect_in_a_policy_as_in_a_declare() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    let cases = [
        "--lease 1m --max-deliveries 9 --dead-letter failed --max-length 7 --max-bytes 1MiB --overflow drop-head \
         --message-ttl 1h --backoff-initial 1s --backoff-max 5m --priority-ageing 1m --group-concurrency 2 \
         --group-weight a=3 --single-active-consumer --dedup-window 1h --dedup-max-ids 10 --max-priority 3 \
         --idle-ttl 1d --max-ready 4 --max-ready-bytes 1KiB",
        "--dead-letter-exchange dlx --dead-letter-key dead --overflow reject --max-ready unlimited \
         --max-deliveries 0 --no-group-weights",
    ];
    one(cluster, "queue declare failed")?;
    one(cluster, "exchange declare dlx --kind fanout")?;
    one(cluster, "queue declare matched")?;
    for flags in cases {
        one(cluster, &format!("policy set p ^matched$ {flags}"))?;
        one(cluster, &format!("queue declare declared {flags}"))?;
        assert_eq!(
            one(cluster, "queue show matched")?["settings"],
            one(cluster, "queue show declared")?["settings"]
        );
        one(cluster, "queue delete declared")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_permissions_restrict_routing_keys_until_they_are_cleared() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    for line in [
        "user add root --role admin --new-password secret",
        "user add ann --new-password secret",
        "exchange declare orders --kind topic",
        "permission set ann --all .*",
        "permission set-topic ann orders --write ^eu",
    ] {
        one(cluster, line)?;
    }
    let granted = json!({ "user": "ann", "vhost": "/", "exchange": "orders", "write": "^eu", "read": "" });
    assert_eq!(one(cluster, "permission list-topics")?, granted);
    one(cluster, "auth enable")?;

    let publish =
        "publish --user ann --password secret --exchange orders --allow-unroutable --body x --routing-key";
    one(cluster, &format!("{publish} eu.paid"))?;
    assert_eq!(
        refused(cluster, &format!("{publish} us.paid"))?["reason"],
        "ACCESS_REFUSED"
    );
    one(
        cluster,
        "permission clear-topic ann orders --user root --password secret",
    )?;
    one(cluster, &format!("{publish} us.paid")).map(drop)
}
