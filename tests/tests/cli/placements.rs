//! `quorate placement`, and the commands that show or move shards.

use anyhow::{Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::program::run;
use serde_json::{Value, json};

use super::{DONE, UNREACHABLE, ids, many, one, publish, refused, shown, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_is_created_used_and_deleted() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let missing = refused(&cluster, "queue declare jobs --placement shop")?;
    ensure!(
        text(&missing["advice"])?.contains("`quorate placement create shop`"),
        "{missing}"
    );
    let created = one(&cluster, "placement create shop --partitions 2")?;
    ensure!(
        created["created"] == true && created["ready"] == true,
        "{created}"
    );
    ensure!(refused(&cluster, "placement create shop")?["reason"] == "PLACEMENT_CONFLICT");
    ensure!(refused(&cluster, "placement create wide --partitions 65")?["reason"] == "INVALID_ARGUMENT");
    refused(&cluster, "placement show other")?;

    one(&cluster, "queue declare jobs --placement shop")?;
    one(&cluster, "exchange declare in --kind fanout --placement shop")?;
    one(&cluster, "placement default shop")?;
    one(&cluster, "queue declare by-default")?;
    one(&cluster, "queue declare local --placement root")?;
    let placements: Vec<_> = many(&cluster, "queue list")?
        .iter()
        .map(|it| it["settings"]["placement"].clone())
        .collect();
    ensure!(
        placements == [json!("shop"), json!("shop"), Value::Null],
        "{placements:?}"
    );
    ensure!(one(&cluster, "exchange show in")?["settings"]["placement"] == "shop");
    ensure!(shown(&cluster, "queue show jobs")?.contains("\nplacement "));
    ensure!(refused(&cluster, "bind in local")?["reason"] == "CROSS_PLACEMENT");
    ensure!(refused(&cluster, "queue update jobs --placement root")?["reason"] == "INVALID_ARGUMENT");
    let listed = one(&cluster, "placement list")?;
    ensure!(
        listed["queues"] == 2 && listed["default_of"] == json!(["/"]),
        "{listed}"
    );

    let id = publish(&cluster, "jobs --body parcel")?;
    ensure!(id.starts_with('s'), "{id}");
    let browsed = many(&cluster, &format!("browse jobs --id {id}"))?;
    ensure!(ids(&browsed) == [&id], "{browsed:?}");
    let copy_id = text(&browsed[0]["copy_id"])?;
    ensure!(one(&cluster, &format!("message get jobs {copy_id}"))?["body"] == "parcel");
    one(&cluster, &format!("message delete jobs {id}"))?;
    ensure!(shown(&cluster, &format!("trace {id}"))?.contains("deleted"));

    publish(&cluster, "jobs --body broken")?;
    one(
        &cluster,
        &format!("dead-letter {}", text(&one(&cluster, "lease jobs")?["token"])?),
    )?;
    let redriven = one(&cluster, "redrive jobs")?;
    ensure!(
        redriven["redriven"] == 1 && redriven["undo"] == json!([]),
        "{redriven}"
    );

    ensure!(refused(&cluster, "placement delete shop")?["reason"] == "PLACEMENT_CONFLICT");
    for line in [
        "queue delete jobs",
        "queue delete by-default",
        "exchange delete in",
        "placement default root",
        "placement delete shop",
    ] {
        one(&cluster, line)?;
    }
    ensure!(many(&cluster, "placement list")?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_is_described_refused_for_its_pause_and_carried_out() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    for line in [
        "placement create shop",
        "queue declare failed",
        "queue declare jobs --dead-letter failed",
        "queue declare other",
        "exchange declare in --kind fanout",
        "bind in jobs",
        "publish jobs --body first",
        "publish jobs --body second",
    ] {
        one(&cluster, line)?;
    }
    let lease = one(&cluster, "lease jobs --lease 10m")?;
    let placement_of = |queue: &str| {
        Ok::<_, anyhow::Error>(one(&cluster, &format!("queue show {queue}"))?["settings"]["placement"].take())
    };
    let cancelled = one(&cluster, "placement move --cancel")?;
    ensure!(
        cancelled == json!({ "cancelled": false, "last": null }),
        "{cancelled}"
    );

    let plan = one(&cluster, "placement move jobs --to shop --dry-run")?;
    let jobs = &plan["members"][1];
    ensure!(
        plan["id"].is_null() && plan["queues"] == 2 && plan["exchanges"] == 1,
        "{plan}"
    );
    ensure!(
        jobs["name"] == "jobs" && jobs["from"] == "root" && jobs["messages"] == 2 && jobs["leased"] == 1,
        "{plan}"
    );
    ensure!(
        shown(
            &cluster,
            "placement move jobs --to shop --dry-run --max-pause 1ms"
        )?
        .contains("needs --max-pause 1s")
    );
    let too_long = refused(&cluster, "placement move jobs --to shop --max-pause 1ms")?;
    ensure!(
        text(&too_long["message"])?.ends_with("--max-pause 1s"),
        "{too_long}"
    );
    ensure!(refused(&cluster, "placement move jobs --to wide")?["reason"] == "PLACEMENT_NOT_FOUND");
    ensure!(refused(&cluster, "placement move missing --to shop")?["reason"] == "QUEUE_NOT_FOUND");
    let too_many = format!("placement move {}--to shop", "jobs ".repeat(1_001));
    ensure!(refused(&cluster, &too_many)?["reason"] == "INVALID_ARGUMENT");
    ensure!(placement_of("jobs")?.is_null());

    let moved = one(&cluster, "placement move --exchange in --to shop --max-pause 1s")?;
    ensure!(moved["id"].is_u64() && moved["paused_ms"].is_u64(), "{moved}");
    ensure!(placement_of("failed")? == "shop" && placement_of("other")?.is_null());
    one(&cluster, &format!("ack {}", text(&lease["token"])?))?;
    ensure!(shown(&cluster, "placement move jobs --to shop")?.starts_with("nothing is left to move"));
    let late = shown(&cluster, "placement move --cancel")?;
    ensure!(
        late.starts_with("no move is running") && late.ends_with("to shop is done\n"),
        "{late}"
    );

    ensure!(shown(&cluster, "placement default shop")?.contains("`quorate placement move --all --to shop`"));
    ensure!(
        shown(&cluster, "placement move --all --to root")?
            .starts_with("moved 2 queues and 1 exchange to root")
    );
    ensure!(one(&cluster, "lease jobs")?["body"] == "second");
    one(&cluster, "placement delete shop")?;
    let has_event = async || {
        shown(&cluster, "cluster events --kind move")
            .ok()
            .filter(|it| it.contains("to root is done"))
    };
    cluster.wait_until("an event of the move", has_event).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn replicas_follow_the_members_and_a_sick_shard_is_named() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    one(&cluster, "placement create shop --partitions 2")?;
    let spare = cluster.start_spare().await?;
    one(
        &cluster,
        &format!("cluster add 127.0.0.1:{}", cluster.ports(spare).peer),
    )?;
    ensure!(one(&cluster, "cluster rebalance --timeout 60s")?["moves_left"] == 0);
    ensure!(shown(&cluster, "placement show shop")?.contains("node-3"));
    one(&cluster, "cluster remove node-3 --timeout 60s")?;
    cluster.wait_exit(spare).await?;
    ensure!(!shown(&cluster, "placement show shop")?.contains("node-3"));

    let status = async |cluster: &Cluster, state: &str, code| {
        let names_it = async || {
            let told = run(cluster, &["cluster", "status", "--json"])?.exits(code)?;
            let shard = &serde_json::from_str::<Value>(&told.output)?["shard_problems"][0];
            ensure!(shard["state"] == state && shard["repair"].is_string(), "{told:?}");
            Ok(())
        };
        cluster.wait_until_ok(state, names_it).await
    };
    let leader = cluster.leader().await?;
    cluster.kill((leader + 1) % 3).await?;
    status(&cluster, "degraded", DONE).await?;
    cluster.kill((leader + 2) % 3).await?;
    status(&cluster, "unavailable", UNREACHABLE).await?;
    Ok(())
}
