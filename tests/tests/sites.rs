//! Zones and standbys, on real nodes. jepsen-lite has the runbooks under load.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context, Result};
use quorate_proto::v1;
use quorate_test_cluster::Cluster;
use quorate_tests::program::{self, Told};
use quorate_tests::raw;

use crate::placements::{nodes_of, place, plan_without, recover, settled, spread};

pub(crate) fn run(cluster: &Cluster, command: &str) -> Result<Told> {
    program::run(cluster, &Vec::from_iter(command.split(' ')))
}

pub(crate) async fn add_standby(cluster: &mut Cluster) -> Result<usize> {
    let node = cluster.start_spare().await?;
    run(
        cluster,
        &format!("cluster add 127.0.0.1:{} --standby", cluster.ports(node).peer),
    )?
    .exits(0)?;
    Ok(node)
}

pub(crate) async fn status_with(cluster: &Cluster, text: &str) -> Result<String> {
    let status = async || {
        let words = run(cluster, "cluster status").ok()?.output;
        Some(Vec::from_iter(words.split_whitespace()).join(" ")).filter(|it| it.contains(text))
    };
    cluster.wait_until(text, status).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_rebalance_spreads_replicas_over_zones_and_then_one_zone_can_be_lost() -> Result<()> {
    let mut cluster = Cluster::start(6).await?;
    let client = place(&cluster, "jobs", 2).await?;
    let first = nodes_of(&settled(&cluster).await?[0])?;
    let mut order = first.clone();
    order.extend((0..6).filter(|node| !first.contains(node)));
    cluster.terminate_all().await?;
    for (place, node) in order.iter().enumerate() {
        cluster.set_setting(*node, "zone", ["a", "b", "c"][place / 2]);
    }
    cluster.start_together(&order).await?;
    cluster.ready().await?;
    status_with(
        &cluster,
        "the loss of zone a would stop shard 1: run `quorate cluster rebalance`",
    )
    .await?;

    run(&cluster, "cluster rebalance")?.exits(0)?;
    run(&cluster, "placement create five --replicas 5")?.exits(0)?;
    run(&cluster, "placement create five --replicas 3")?.exits(1)?;
    assert_eq!(
        settled(&cluster).await?.iter().map(|it| it.replicas.len()).max(),
        Some(5)
    );
    assert!(!status_with(&cluster, "Healthy").await?.contains("the loss of"));
    assert!(
        run(&cluster, "definitions export")?
            .exits(0)?
            .output
            .contains(r#""replicas":5"#)
    );

    cluster.kill_together(&order[..2]).await?;
    assert_eq!(spread(&client, "jobs", 16).await?.len(), 16);
    status_with(&cluster, "lacks a replica").await?;
    run(&cluster, "placement create during")?.exits(0)?;
    status_with(&cluster, "would stop shard 4: start the nodes that are down").await?;
    Ok(())
}

/// The leader has not noticed the failure yet, so it plans with that node: as the founder of one shard, and a follower of two.
#[tokio::test(flavor = "multi_thread")]
async fn a_placement_starts_without_a_node_that_has_just_failed() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let failed = (cluster.leader().await? + 1) % 3;
    let client = cluster.client().await?;
    cluster.kill(failed).await?;
    client.cluster().create_placement("jobs", 3).await?;
    run(&cluster, "placement create jobs --partitions 3")?.exits(0)?;

    cluster.restart(failed).await?;
    assert!(settled(&cluster).await?.iter().all(|it| it.replicas.len() == 3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_serves_only_backups_and_reports_its_lag() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = place(&cluster, "jobs", 2).await?;
    let standby = add_standby(&mut cluster).await?;
    let peer = format!("127.0.0.1:{}", cluster.ports(standby).peer);
    assert!(
        run(&cluster, &format!("cluster add {peer}"))?
            .exits(1)?
            .error
            .contains("cluster switch")
    );
    assert_eq!(cluster.http(standby, "/readyz").await?.0, 503);
    assert!(status_with(&cluster, "0 B behind").await?.starts_with("Healthy"));

    cluster.pause(standby)?;
    assert!(
        run(&cluster, "cluster switch node-1")?
            .exits(1)?
            .error
            .contains("node-1 is down")
    );
    spread(&client, "jobs", 16).await?;
    assert!(
        status_with(&cluster, "does not answer the leader")
            .await?
            .starts_with("Degraded")
    );
    assert!(
        run(&cluster, "placement move jobs --to root")?
            .exits(1)?
            .error
            .contains("standby node-1 is down")
    );
    let metrics = cluster.http(0, "/metrics").await?.1;
    let value = |name| {
        metrics
            .lines()
            .find(|it| it.starts_with(name))?
            .rsplit(' ')
            .next()?
            .parse::<f64>()
            .ok()
    };
    assert_eq!(value("quorate_standby_up"), Some(0.0));
    assert!(value("quorate_standby_behind_seconds") > Some(0.0), "{metrics}");
    assert!(value("quorate_standby_behind_bytes") > Some(0.0), "{metrics}");
    cluster.resume(standby)?;
    status_with(&cluster, "Standby node-1 is 0.0 s and 0 B behind").await?;

    for target in ["root", "jobs"] {
        run(&cluster, &format!("placement move jobs --to {target}"))?.exits(0)?;
    }

    let file = cluster.node_dir(0).with_extension("backup");
    let endpoint = cluster.endpoint(standby);
    let backup = |from: &str| {
        let mut command = Command::new(program::path()?);
        command.args(["cluster", "backup", "-", "--from", from, "--endpoint", &endpoint]);
        anyhow::Ok(command.stdout(File::create(&file)?).output()?)
    };
    assert_eq!(backup("node-0")?.status.code(), Some(1));
    assert!(backup("node-1")?.status.success());
    cluster.kill(0).await?;
    assert!(backup("node-1")?.status.success());
    let verify = || {
        anyhow::Ok(
            Command::new(program::path()?)
                .args(["verify-backup", "-"])
                .stdin(File::open(&file)?)
                .output()?,
        )
    };
    let told = String::from_utf8(verify()?.stdout)?;
    let counts = told
        .lines()
        .filter_map(|it| it.split_once(": ")?.1.split(' ').next()?.parse::<u32>().ok());
    assert_eq!(counts.sum::<u32>(), 16, "{told}");
    let whole = fs::read(&file)?;
    fs::write(&file, &whole[..whole.len() - 1])?;
    assert_eq!(verify()?.status.code(), Some(11));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_is_reversed_and_an_old_site_stops_for_a_promoted_standby() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = place(&cluster, "jobs", 2).await?;
    let standby = add_standby(&mut cluster).await?;
    assert!(
        run(&cluster, "cluster switch node-1 node-1")?
            .error
            .contains("named twice")
    );
    for (node, name) in [(standby, "node-1"), (0, "node-0")] {
        spread(&client, "jobs", 8).await?;
        run(&cluster, &format!("cluster switch {name}"))?.exits(0)?;
        assert_eq!(cluster.status(1 - node).await?.role, "standby");
        assert!(
            settled(&cluster)
                .await?
                .iter()
                .all(|it| nodes_of(it).is_ok_and(|on| on == [node]))
        );
    }
    status_with(&cluster, "0 B behind").await?;

    cluster.terminate(standby).await?;
    let lost = BTreeSet::from_iter(spread(&client, "jobs", 40).await?);
    cluster.kill(0).await?;
    cluster.start_with(standby, &["--force-new-cluster"]).await?;
    assert!(fs::read_to_string(cluster.log_file(standby))?.contains("the last entry is of 20"));
    cluster.ready().await?;
    settled(&cluster).await?;
    let client = cluster.client().await?;
    assert_eq!(client.describe_queue("jobs").await?.counts.ready, 16);
    assert!(
        spread(&client, "jobs", 40)
            .await?
            .iter()
            .all(|id| !lost.contains(id))
    );

    // The second time it cannot ask the new cluster.
    for is_alone in [false, true] {
        if is_alone {
            cluster.kill(standby).await?;
        }
        assert!(cluster.restart(0).await.is_err());
        assert_eq!(cluster.wait_exit(0).await?.code(), Some(11));
    }
    cluster.start_with(0, &["--force-new-cluster"]).await?;
    cluster.ready().await?;
    settled(&cluster).await?;
    assert_eq!(
        cluster.client().await?.describe_queue("jobs").await?.counts.ready,
        56
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_restore_from_a_pipe_reuses_an_id_or_a_fence_even_in_a_later_placement() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    cluster.client().await?.declare_queue("root").send().await?;
    let (file, pipe) = (
        cluster.node_dir(0).with_extension("backup"),
        cluster.node_dir(0).with_extension("pipe"),
    );
    run(&cluster, &format!("cluster backup {}", file.display()))?.exits(0)?;
    assert!(Command::new("mkfifo").arg(&pipe).status()?.success());
    let (mut ids, mut fences) = (BTreeSet::new(), [0, 0]);
    for _ in 0..3 {
        let client = place(&cluster, "placed", 1).await?;
        for (queue, highest) in ["root", "placed"].into_iter().zip(&mut fences) {
            for id in spread(&client, queue, 20).await? {
                let fence = client
                    .lease(queue)
                    .send()
                    .await?
                    .pop()
                    .context("no message")?
                    .fence();
                assert!(
                    ids.insert(id) && std::mem::replace(highest, fence) < fence,
                    "{queue}: {ids:?}"
                );
            }
        }
        cluster.kill(0).await?;
        cluster.wipe(0)?;
        let (bytes, to) = (fs::read(&file)?, pipe.clone());
        let writer = tokio::task::spawn_blocking(move || fs::write(to, bytes));
        cluster
            .start_with(0, &[&format!("--restore={}", pipe.display())])
            .await?;
        writer.await??;
        cluster.ready().await?;
        assert!(!cluster.node_dir(0).join("RESTORE").exists());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_takes_the_longer_log_of_two_directories_of_a_shard() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = place(&cluster, "jobs", 1).await?;
    let standby = add_standby(&mut cluster).await?;
    cluster.terminate(standby).await?;
    spread(&client, "jobs", 5).await?;
    cluster.kill(0).await?;

    // Its name sorts before that of the standby's own directory.
    let [from, to] = [0, standby].map(|node| cluster.node_dir(node).join("shards"));
    let copy = fs::read_dir(from)?.next().context("no replica")??;
    fs::rename(copy.path(), to.join(copy.file_name()))?;
    cluster.start_with(standby, &["--force-new-cluster"]).await?;
    cluster.ready().await?;
    settled(&cluster).await?;
    assert_eq!(
        cluster.client().await?.describe_queue("jobs").await?.counts.ready,
        5
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_was_renamed_for_another_shard_is_refused_and_kept() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    spread(&place(&cluster, "jobs", 2).await?, "jobs", 20).await?;
    cluster.kill(0).await?;
    let shards = cluster.node_dir(0).join("shards");
    let dirs = fs::read_dir(&shards)?.collect::<Result<Vec<_>, _>>()?;
    let swap = || {
        fs::rename(dirs[0].path(), shards.join("aside"))?;
        fs::rename(dirs[1].path(), dirs[0].path())?;
        fs::rename(shards.join("aside"), dirs[1].path())
    };

    swap()?;
    assert!(cluster.start_with(0, &["--force-new-cluster"]).await.is_err());
    assert!(!cluster.wait_exit(0).await?.success());
    assert!(cluster.logs().contains("but is named for shard"));

    swap()?;
    cluster.restart(0).await?;
    settled(&cluster).await?;
    assert_eq!(
        cluster.client().await?.describe_queue("jobs").await?.counts.ready,
        20
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_is_not_promoted_replaces_a_directory_of_another_standby() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let standbys = [add_standby(&mut cluster).await?, add_standby(&mut cluster).await?];
    let client = place(&cluster, "jobs", 1).await?;
    let have_caught_up = async |messages| {
        let all = client.cluster().placements().await.ok()?;
        let shard = all.shards().find(|it| it.messages == messages)?;
        let applied = shard.replicas[0].applied_index;
        shard
            .standbys
            .iter()
            .all(|it| it.applied_index >= applied)
            .then_some(())
    };
    spread(&client, "jobs", 5).await?;
    cluster
        .wait_until("the standbys", async || have_caught_up(5).await)
        .await?;

    cluster.kill_together(&standbys).await?;
    let [to, from] = standbys.map(|node| cluster.node_dir(node).join("shards"));
    fs::remove_dir_all(&to)?;
    let replica = fs::read_dir(&from)?.next().context("no replica")??.path();
    // The root never reaches this assignment.
    let ahead = to.join("1-999999");
    for paths in [[&from, &to], [&replica, &ahead]] {
        assert!(Command::new("cp").arg("-R").args(paths).status()?.success());
    }
    cluster.restart(standbys[1]).await?;
    cluster.restart(standbys[0]).await?;
    spread(&client, "jobs", 5).await?;
    cluster
        .wait_until("the standbys again", async || have_caught_up(10).await)
        .await?;
    cluster
        .wait_until("a rename", async || (!ahead.exists()).then_some(()))
        .await?;
    assert_eq!(fs::read_dir(to)?.count(), 3, "the copies are kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_another_cluster_does_not_replace_a_replica() -> Result<()> {
    let (mut cluster, mut other) = (Cluster::start(1).await?, Cluster::start(1).await?);
    for cluster in [&mut cluster, &mut other] {
        spread(&place(cluster, "jobs", 1).await?, "jobs", 1).await?;
        cluster.kill(0).await?;
    }
    let foreign = fs::read_dir(other.node_dir(0).join("shards"))?
        .next()
        .context("no replica")??;
    fs::rename(foreign.path(), cluster.node_dir(0).join("shards/1-1"))?;
    assert!(cluster.start_with(0, &["--force-new-cluster"]).await.is_err());
    assert_eq!(cluster.wait_exit(0).await?.code(), Some(2));
    assert!(cluster.logs().contains("shards/1-1 was copied from another node"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_not_recovered_while_a_standby_is_down() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    spread(&place(&cluster, "jobs", 1).await?, "jobs", 5).await?;
    let standby = add_standby(&mut cluster).await?;
    cluster.terminate(standby).await?;
    cluster.kill(0).await?;
    fs::remove_dir_all(cluster.node_dir(0).join("shards"))?;
    cluster.restart(0).await?;

    let client = cluster.client().await?;
    let refusal = client.cluster().plan_recovery([""; 0]).await.unwrap_err();
    assert!(refusal.to_string().contains("does not answer"), "{refusal}");
    cluster.restart(standby).await?;
    recover(&cluster, &plan_without(&cluster, &[]).await?).await?;
    settled(&cluster).await?;
    assert_eq!(client.describe_queue("jobs").await?.counts.ready, 5);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_passes_over_an_unreadable_replica_only_if_it_is_moved_away() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    spread(&place(&cluster, "jobs", 1).await?, "jobs", 5).await?;
    add_standby(&mut cluster).await?;
    settled(&cluster).await?;
    cluster.kill(0).await?;
    let shards = cluster.node_dir(0).join("shards");
    let replica = fs::read_dir(&shards)?.next().context("no replica")??.path();
    // As a former assignment, it does not stop its node.
    fs::rename(replica, shards.join("1-1"))?;
    fs::write(shards.join("1-1/IDENTITY"), "damaged")?;
    cluster.restart(0).await?;

    // The client would repeat the call for half a minute.
    let names_the_replica = async || {
        let request = v1::RecoverClusterRequest {
            dry_run: true,
            ..Default::default()
        };
        let mut node = raw::cluster(&cluster.endpoint(0)).await.ok()?;
        let refusal = node.recover_cluster(request).await.err()?;
        refusal.message().contains("not been able to read").then_some(())
    };
    cluster.wait_until("the refusal", names_the_replica).await?;

    cluster.kill(0).await?;
    let aside = tempfile::tempdir_in(cluster.node_dir(0).join(".."))?;
    fs::rename(shards.join("1-1"), aside.path().join("1-1"))?;
    cluster.restart(0).await?;
    recover(&cluster, &plan_without(&cluster, &[]).await?).await?;
    let client = cluster.client().await?;
    settled(&cluster).await?;
    assert_eq!(client.describe_queue("jobs").await?.counts.ready, 5);
    Ok(())
}
