//! `cluster recover` and `salvage`, on real nodes. jepsen-lite loses nodes at random moments.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_client::{Client, Message, Policy, Reason, Role};
use quorate_test_cluster::Cluster;

use crate::placements::{nodes_of, place, plan_without, recover, settled, spread};
use crate::planned_steps::fill_disk;
use crate::sites::{add_standby, run, status_with};
use crate::streams;

pub(crate) async fn ready_messages(cluster: &Cluster, queue: &str) -> Result<u64> {
    Ok(cluster.client().await?.describe_queue(queue).await?.counts.ready)
}

fn salvage(cluster: &Cluster, node: usize, flags: &str) -> Result<quorate_tests::program::Told> {
    run(
        cluster,
        format!("salvage {} {flags}", cluster.node_dir(node).display()).trim_end(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_majority_is_recovered_only_as_planned_and_the_command_can_be_repeated() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let client = place(&cluster, "placed", 2).await?;
    client.declare_queue("plain").send().await?;
    // With one node down, the survivor is part of every majority.
    cluster.kill(1).await?;
    for queue in ["placed", "plain"] {
        spread(&client, queue, 10).await?;
    }
    cluster.kill(2).await?;
    status_with(&cluster, "`quorate cluster recover --lost node-").await?;

    for (lost, problem) in [
        ("node-1", "node-2 does not answer either"),
        ("node-0,node-1,node-2", "node-0 answers"),
        ("127.0.0.1", "node-0 answers"),
    ] {
        let told = run(&cluster, &format!("cluster recover --yes --lost {lost}"))?.exits(1)?;
        assert!(told.error.contains(problem), "{told:?}");
    }
    let (before, process) = (cluster.status(0).await?.cluster_id, cluster.process_id(0));
    let plan = run(&cluster, "cluster recover --lost node-1,node-2 --dry-run")?.exits(0)?;
    assert_eq!(plan.output.matches("changes after 20").count(), 3, "{plan:?}");
    let unanswered = run(&cluster, "cluster recover --lost node-1,node-2")?.exits(1)?;
    assert!(unanswered.output == plan.output && unanswered.error.contains("nothing was changed"));
    assert_eq!(cluster.status(0).await?.cluster_id, before);

    for _repetition in 0..2 {
        run(&cluster, "cluster recover --lost node-1,node-2 --yes")?.exits(0)?;
        for queue in ["placed", "plain"] {
            assert_eq!(ready_messages(&cluster, queue).await?, 10);
        }
    }
    let status = cluster.status(0).await?;
    assert!(status.cluster_id != before && status.members.len() == 1 && cluster.process_id(0) == process);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_whose_set_up_needs_a_leader_is_recovered_and_serves_no_client_before() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    cluster.kill(1).await?;
    let client = cluster.client().await?;
    client.add_user("ops", Some("s3cret"), Role::Admin).await?;
    client.declare_queue("plain").send().await?;
    spread(&client, "plain", 10).await?;
    cluster.kill_together(&[0, 2]).await?;

    let definitions = cluster.node_dir(0).with_extension("json");
    fs::write(
        &definitions,
        r#"{"queues": [{"vhost": "/", "name": "defined", "durable": true}]}"#,
    )?;
    cluster.set_setting(0, "definitions", definitions.display().to_string());
    cluster.restart(0).await?;

    status_with(&cluster, "`quorate cluster recover --lost node-").await?;
    let refused = run(&cluster, "browse plain --local")?;
    assert!(refused.error.contains("until then it serves only"), "{refused:?}");
    let refused = run(
        &cluster,
        "cluster recover --lost node-1,node-2 --user ops --password wrong",
    )?;
    assert!(
        refused.code == 1 && refused.error.contains("login is wrong"),
        "{refused:?}"
    );
    run(&cluster, &format!("cluster snapshot {}", cluster.endpoint(0)))?.exits(0)?;
    run(&cluster, "cluster recover --lost node-1,node-2 --yes")?.exits(0)?;
    assert_eq!(ready_messages(&cluster, "plain").await?, 10);
    assert_eq!(ready_messages(&cluster, "defined").await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_survivor_knows_the_last_change_of_access() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let client = cluster.client().await?;
    client.add_user("root", Some("s3cret"), Role::Admin).await?;
    cluster.set_client(Client::builder().password("root", "s3cret"));
    cluster.client().await?.set_auth_enabled(true).await?;
    // No answer of a node shows that its commit index is durable, which takes a round of its monitor.
    tokio::time::sleep(Duration::from_secs(4)).await;
    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.restart(0).await?;

    let anonymous = Client::builder()
        .endpoints([cluster.endpoint(0)])
        .connect_lazy()?;
    let refused = anonymous.cluster().plan_recovery(["node-1", "node-2"]).await;
    assert_eq!(
        refused.err().and_then(|error| error.reason()),
        Some(Reason::LoginRefused)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_site_continues_from_the_best_standby_and_its_later_messages_are_salvaged_once() -> Result<()>
{
    let mut cluster = Cluster::start(1).await?;
    let client = place(&cluster, "placed", 2).await?;
    client.declare_queue("plain").send().await?;
    let standbys = [add_standby(&mut cluster).await?, add_standby(&mut cluster).await?];
    for (stopping, has_caught_up) in standbys.into_iter().zip(["node-1", "node-2"]) {
        for queue in ["placed", "plain"] {
            spread(&client, queue, 5).await?;
        }
        let has_all = async || {
            let all = client.cluster().placements().await.ok()?;
            let is_level = all.shards().all(|shard| {
                let copy = shard
                    .standbys
                    .iter()
                    .find(|it| it.node_name.as_deref() == Some(has_caught_up));
                copy.is_some_and(|it| it.applied_index >= shard.replicas[0].applied_index)
            });
            let has_root = cluster.status(stopping).await.ok()?.applied_index
                >= cluster.status(0).await.ok()?.applied_index;
            let messages: u64 = all.shards().map(|shard| shard.messages).sum();
            (is_level && has_root && messages == 5 * stopping as u64).then_some(())
        };
        cluster.wait_until("the standby to catch up", has_all).await?;
        cluster.terminate(stopping).await?;
    }
    client.declare_queue("late").send().await?;
    for queue in ["placed", "plain", "late"] {
        spread(&client, queue, 3).await?;
    }
    let delayed = Message::new("tomorrow")
        .delay(Duration::from_secs(86_400))
        .header("kind", "reminder");
    client.publish("plain", delayed).await?;
    cluster.kill(0).await?;
    cluster.start_together(&standbys).await?;

    run(&cluster, "cluster recover --lost node-0 --yes")?.exits(0)?;
    for queue in ["placed", "plain"] {
        assert_eq!(ready_messages(&cluster, queue).await?, 10);
    }
    assert!(
        settled(&cluster)
            .await?
            .iter()
            .all(|shard| shard.replicas.len() == 2)
    );

    assert!(cluster.restart(0).await.is_err());
    assert_eq!(cluster.wait_exit(0).await?.code(), Some(11));
    status_with(&cluster, "quorate salvage").await?;
    let refused = salvage(&cluster, 0, "")?.exits(1)?;
    assert!(refused.error.contains("lacks queue late"), "{refused:?}");
    let client = cluster.client().await?;
    client.declare_queue("late").send().await?;
    for (flags, end) in [
        ("--dry-run", "would publish 10 "),
        ("", "published 10 "),
        ("", "published 0 "),
    ] {
        let told = salvage(&cluster, 0, flags)?.exits(0)?;
        assert!(told.output.contains(end), "{told:?}");
    }
    for (queue, ready) in [("placed", 13), ("plain", 13), ("late", 3)] {
        assert_eq!(ready_messages(&cluster, queue).await?, ready);
    }
    let browsed = run(&cluster, "browse plain --state delayed --json --body")?
        .exits(0)?
        .output;
    assert!(
        browsed.contains("tomorrow") && browsed.contains("reminder"),
        "{browsed}"
    );
    let status = status_with(&cluster, "with 2 voters, whose queues should have 3 replicas").await?;
    assert!(
        !status.contains("Healthy") && !status.contains("quorate salvage"),
        "{status}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_gives_no_replica_to_a_survivor_without_room() -> Result<()> {
    let mut cluster = Cluster::start(4).await?;
    let client = place(&cluster, "jobs", 1).await?;
    client.publish("jobs", vec![0; 2 << 20]).await?;
    let replicas = nodes_of(&settled(&cluster).await?[0])?;
    let spare = (0..4)
        .find(|node| !replicas.contains(node))
        .context("no spare node")?;
    fill_disk(&mut cluster, spare).await?;
    cluster.kill(replicas[0]).await?;
    let recover = format!("cluster recover --lost node-{}", replicas[0]);
    let warns = async || {
        let plan = run(&cluster, &format!("{recover} --dry-run")).ok()?;
        plan.output.contains("is left with 2 of 3 replicas").then_some(())
    };
    cluster.wait_until("the plan's warning", warns).await?;
    run(&cluster, &format!("{recover} --yes"))?.exits(0)?;
    status_with(&cluster, "for which no node has the disk space").await?;
    client.publish("jobs", "after").await?;
    // An operator may still give it one.
    run(&cluster, &format!("cluster remove node-{} --force", replicas[1]))?.exits(0)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_recovery_cancels_the_pending_removal_of_a_survivor() -> Result<()> {
    let mut cluster = Cluster::start(4).await?;
    place(&cluster, "jobs", 4).await?;
    cluster.kill(3).await?;
    // Its replicas wait for the node that is down.
    run(&cluster, "cluster remove node-2 --force --timeout 6s")?.exits(3)?;
    cluster.kill(0).await?;
    run(&cluster, "cluster recover --lost node-0,node-3 --yes")?.exits(0)?;
    assert!(
        settled(&cluster)
            .await?
            .iter()
            .all(|shard| shard.replicas.len() == 2)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_superseded_replica_is_kept_and_named_until_it_is_deleted() -> Result<()> {
    let mut cluster = Cluster::start(5).await?;
    let client = place(&cluster, "jobs", 1).await?;
    let replicas = nodes_of(&settled(&cluster).await?[0])?;
    // A block of this stream gets messages from before and after the fork.
    run(&cluster, "queue declare events --type stream --placement jobs")?.exits(0)?;
    streams::publish(&client, "events", 0..20).await?;
    let is_level = async || {
        let all = client.cluster().placements().await.ok()?;
        let shard = all.shards().next()?;
        let indexes = BTreeSet::from_iter(shard.replicas.iter().map(|it| it.applied_index));
        (shard.messages == 20 && indexes.len() == 1).then_some(())
    };
    cluster.wait_until("every replica to have them", is_level).await?;
    cluster.kill(replicas[2]).await?;
    streams::publish(&client, "events", 20..50).await?;
    spread(&client, "jobs", 4).await?;
    cluster.kill_together(&replicas[..2]).await?;
    // Two nodes stay members, and their replicas are away during the recovery.
    let aside = tempfile::tempdir_in(cluster.node_dir(0).join(".."))?;
    let mut away = Vec::new();
    for node in &replicas[..2] {
        let mut shards = fs::read_dir(cluster.node_dir(*node).join("shards"))?;
        let home = shards.next().context("no replica")??.path();
        let kept = aside.path().join(node.to_string());
        fs::rename(&home, &kept)?;
        away.push((kept, home));
    }
    cluster.start_together(&replicas).await?;
    recover(&cluster, &plan_without(&cluster, &[]).await?).await?;
    settled(&cluster).await?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, 0);

    cluster.kill_together(&replicas[..2]).await?;
    for (kept, home) in away {
        fs::rename(kept, home)?;
    }
    cluster.start_together(&replicas[..2]).await?;
    let mut copies = Vec::new();
    for node in &replicas[..2] {
        let shards = cluster.node_dir(*node).join("shards");
        let is_aside = |it: &fs::DirEntry| it.file_name().to_string_lossy().starts_with("superseded-");
        let find = async || fs::read_dir(&shards).ok()?.flatten().find(is_aside);
        let copy = cluster.wait_until("the copy to be set aside", find).await?;
        status_with(&cluster, &copy.path().display().to_string()).await?;
        copies.push(copy.path());
    }
    // A running node's directory stands for its superseded copies.
    for (dir, count) in [(cluster.node_dir(replicas[0]), 34), (copies[1].clone(), 0)] {
        let told = run(&cluster, &format!("salvage {}", dir.display()))?.exits(0)?;
        assert!(told.output.contains(&format!("published {count} ")), "{told:?}");
    }
    copies.iter().try_for_each(fs::remove_dir_all)?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, 4);
    let read = run(&cluster, "read events --from first")?.exits(0)?.output;
    assert!(
        read.lines()
            .map(|it| it.trim().parse())
            .eq((0..50).map(Ok::<u64, _>))
    );
    status_with(&cluster, "Healthy").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_begun_a_recovery_stops_if_its_member_has_continued_without_it() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    spread(&client, "jobs", 3).await?;
    let standbys = [add_standby(&mut cluster).await?, add_standby(&mut cluster).await?];
    cluster.terminate(standbys[1]).await?;
    spread(&client, "jobs", 2).await?;
    let published = cluster.status(0).await?.applied_index;
    let has_all = async || {
        cluster
            .status(standbys[0])
            .await
            .ok()
            .filter(|it| it.applied_index >= published)
    };
    cluster.wait_until("the standby to catch up", has_all).await?;
    cluster.kill_together(&[0, standbys[0]]).await?;

    // As the first step of `cluster recover` restarts it, while the other survivor is down.
    cluster.restart(standbys[1]).await?;
    let ids = Vec::from_iter(
        cluster
            .status(standbys[1])
            .await?
            .members
            .iter()
            .filter(|it| !it.voter)
            .map(|it| it.node_id),
    );
    cluster.kill(standbys[1]).await?;
    let order =
        serde_json::json!({ "survivors": { "voters": ids, "standbys": [], "term": 9, "clusters": [] } });
    let ports = cluster.ports(standbys[0]);
    let mut begun = tokio::process::Command::new(quorate_tests::program::path()?)
        .args(["serve", "--name=node-1", "--data"])
        .arg(cluster.node_dir(standbys[0]))
        .args(
            [
                ("client", ports.client),
                ("peer", ports.peer),
                ("http", ports.http),
            ]
            .map(|(kind, port)| format!("--{kind}-port={port}")),
        )
        .env("_QUORATE_RECOVERY", order.to_string())
        .stderr(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let leads = async || run(&cluster, "queue show jobs").ok()?.exits(0).ok();
    cluster.wait_until("the first recovery", leads).await?;
    begun.kill().await?;

    cluster.restart(standbys[1]).await?;
    run(&cluster, "cluster recover --lost node-0,node-1 --yes")?.exits(0)?;
    drop(cluster.restart(standbys[0]).await);
    assert_eq!(cluster.wait_exit(standbys[0]).await?.code(), Some(11));
    status_with(&cluster, "quorate salvage").await?;
    assert!(
        salvage(&cluster, standbys[0], "")?
            .exits(0)?
            .output
            .contains("published 2 ")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_another_cluster_is_salvaged_only_on_request() -> Result<()> {
    let (cluster, mut other) = (Cluster::start(1).await?, Cluster::start(1).await?);
    for cluster in [&cluster, &other] {
        for queue in ["jobs", "archive"] {
            cluster.client().await?.declare_queue(queue).send().await?;
        }
    }
    run(&other, "publish jobs --count 1500")?.exits(0)?;
    run(&other, "publish archive --count 1")?.exits(0)?;
    other.kill(0).await?;
    let copy = other.node_dir(0).with_extension("copy");
    assert!(
        std::process::Command::new("cp")
            .arg("-R")
            .arg(other.node_dir(0))
            .arg(&copy)
            .status()?
            .success()
    );
    let command = format!("salvage {}", other.node_dir(0).display());
    assert!(run(&cluster, &command)?.exits(2)?.error.contains("--all"));
    run(&cluster, &format!("{command}/data"))?.exits(2)?;

    // The refusal of the second request leaves the first one recorded, and publishes nothing to another queue.
    let client = cluster.client().await?;
    let limit = |length: u32| {
        Policy::new(
            "cap",
            "^jobs$",
            format!(r#"{{"max-length":{length},"overflow":"reject-publish"}}"#),
        )
    };
    client.set_policy(limit(1_000)).await?;
    run(&cluster, &format!("{command} --all"))?.exits(3)?;
    client.set_policy(limit(9_000)).await?;
    let endpoint = cluster.endpoint(0);
    let together = [other.node_dir(0), copy].map(|dir| {
        let endpoint = endpoint.clone();
        tokio::task::spawn_blocking(move || quorate_tests::program::at(&endpoint, &["salvage".into(), dir]))
    });
    for salvage in together {
        salvage.await??.exits(0)?;
    }
    assert_eq!(ready_messages(&cluster, "archive").await?, 1);
    let bodies = run(&cluster, "consume jobs --until-empty")?.exits(0)?.output;
    assert!(
        bodies
            .lines()
            .eq((1..=1_500).map(|number| format!("message {number}")))
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_nodes_that_their_cluster_calls_found_no_other() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let standby = add_standby(&mut cluster).await?;
    run(&cluster, "cluster switch node-3")?.exits(0)?;
    cluster.kill_together(&[0, 1, 2]).await?;
    (0..3).try_for_each(|node| cluster.wipe(node))?;
    cluster.start_together(&[0, 1, 2]).await?;
    let own = cluster.status(standby).await?.cluster_id;
    for node in 0..3 {
        let has_decided = async || {
            let log = fs::read_to_string(cluster.log_file(node)).ok()?;
            (log.contains("is not a member of it") || !cluster.status(node).await.ok()?.cluster_id.is_empty())
                .then_some(())
        };
        cluster.wait_until("the node's decision", has_decided).await?;
        assert_eq!(cluster.status(node).await?.role, "waiting");
    }
    run(
        &cluster,
        &format!("cluster add 127.0.0.1:{} --standby", cluster.ports(0).peer),
    )?
    .exits(0)?;
    assert_eq!(cluster.status(0).await?.cluster_id, own);

    // Its peer list leads only to a standby, so it must not add itself as a voter.
    run(&cluster, "cluster remove node-1")?.exits(0)?;
    cluster.kill(1).await?;
    cluster.wipe(1)?;
    let refusals = |cluster: &Cluster| {
        fs::read_to_string(cluster.log_file(1))
            .unwrap_or_default()
            .matches("is not a member of it")
            .count()
    };
    let before = refusals(&cluster);
    cluster.start_with(1, &["--auto-join"]).await?;
    let waits = async || (refusals(&cluster) > before).then_some(());
    cluster.wait_until("the node's decision", waits).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_is_refused_until_it_is_repeated() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    spread(&place(&cluster, "jobs", 3).await?, "jobs", 20).await?;
    let file = cluster.node_dir(0).with_extension("backup");
    run(&cluster, &format!("cluster backup {}", file.display()))?.exits(0)?;
    cluster.kill(0).await?;
    cluster.wipe(0)?;
    let restore = format!("--restore={}", file.display());
    cluster.start_with(0, &[&restore]).await?;
    cluster.kill(0).await?;

    // This is what a crash before the last shard leaves.
    let dir = cluster.node_dir(0);
    fs::remove_dir_all(
        fs::read_dir(dir.join("shards"))?
            .next()
            .context("no shard")??
            .path(),
    )?;
    fs::write(dir.join("RESTORING"), "")?;
    assert!(cluster.restart(0).await.is_err());
    assert!(!cluster.wait_exit(0).await?.success() && cluster.logs().contains("--restore"));
    cluster.start_with(0, &[&restore]).await?;
    settled(&cluster).await?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, 20);
    assert!(!dir.join("RESTORING").exists());
    Ok(())
}
