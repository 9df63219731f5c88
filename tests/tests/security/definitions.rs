//! An import at a node's start brings back nothing that an operator has deleted.

use std::fs;

use anyhow::{Result, ensure};
use quorate_client::{Client, PolicyKind};
use quorate_test_cluster::Cluster;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::defaults::administrators;
use super::{PASSWORD, logged, login};

/// Its first file has the administrators `root` and `former`.
struct Directory(TempDir);

impl Directory {
    fn new() -> Result<Self> {
        let directory = Self(tempfile::tempdir()?);
        fs::write(
            directory.0.path().join("0.json"),
            administrators(&["root", "former"]),
        )?;
        Ok(directory)
    }

    fn write(&self, name: &str, definitions: &Value) -> Result<()> {
        Ok(fs::write(self.0.path().join(name), definitions.to_string())?)
    }

    async fn start(&self, count: usize) -> Result<(Cluster, Client)> {
        let builder = Cluster::builder(count).setting("definitions", self.0.path().display().to_string());
        let cluster = builder.client(login("root")).start().await?;
        let root = cluster.client().await?;
        Ok((cluster, root))
    }
}

/// One field of each exported definition of a kind.
async fn exported(root: &Client, kind: &str, field: &str) -> Result<Vec<Value>> {
    let all: Value = serde_json::from_str(&root.export_definitions().await?.json)?;
    Ok(all[kind]
        .as_array()
        .into_iter()
        .flatten()
        .map(|entry| entry[field].clone())
        .collect())
}

async fn restart(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.restart(node).await?;
    cluster.ready().await
}

fn limit(length: u64) -> Value {
    json!({ "vhost": "/", "name": "limit", "pattern": "^jobs$", "definition": { "max-length": length } })
}

fn tenant(vhost: &str) -> Value {
    json!({
        "vhosts": [{ "name": vhost }],
        "permissions": [{ "user": "former", "vhost": vhost, "configure": "", "write": "", "read": ".*" }],
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_file_imports_only_its_own_definitions() -> Result<()> {
    let directory = Directory::new()?;
    directory.write("1.json", &tenant("blog"))?;
    directory.write("2.json", &tenant("payroll"))?;
    directory.write("3.json", &json!({ "policies": [limit(10)] }))?;
    let (mut cluster, root) = directory.start(1).await?;
    root.set_permissions("former", "payroll", None).await?;
    root.clear_policy("limit", PolicyKind::Regular).await?;

    let mut blog = tenant("blog");
    blog["queues"] = json!([{ "vhost": "blog", "name": "posts", "durable": true }]);
    directory.write("1.json", &blog)?;
    restart(&mut cluster, 0).await?;
    assert_eq!(exported(&root, "queues", "name").await?, ["posts"]);
    ensure!(
        !exported(&root, "permissions", "vhost")
            .await?
            .contains(&json!("payroll"))
    );
    ensure!(exported(&root, "policies", "name").await?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unchanged_file_overrides_a_changed_one_and_brings_back_no_user() -> Result<()> {
    let directory = Directory::new()?;
    directory.write("2.json", &json!({ "policies": [limit(1_000)] }))?;
    let (mut cluster, root) = directory.start(1).await?;
    root.delete_user("former").await?;

    let second = json!({ "name": "second", "password": PASSWORD, "tags": "" });
    directory.write("1.json", &json!({ "policies": [limit(10)], "users": [second] }))?;
    restart(&mut cluster, 0).await?;
    assert_eq!(
        exported(&root, "users", "name").await?,
        ["guest", "root", "second"]
    );
    assert_eq!(
        exported(&root, "policies", "definition").await?[0]["max-length"],
        1_000
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_may_need_what_a_later_one_defines() -> Result<()> {
    let directory = Directory::new()?;
    directory.write("1.json", &json!({ "permissions": tenant("blog")["permissions"] }))?;
    directory.write("2.json", &json!({ "vhosts": tenant("blog")["vhosts"] }))?;
    let (_cluster, root) = directory.start(1).await?;
    ensure!(
        exported(&root, "permissions", "vhost")
            .await?
            .contains(&json!("blog"))
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_tries_only_the_skipped_definitions_again_and_waits_for_no_leader() -> Result<()> {
    let directory = Directory::new()?;
    let binding = json!({
        "vhost": "/", "source": "amq.direct", "destination": "jobs", "destination_type": "queue", "routing_key": "job",
    });
    directory.write(
        "1.json",
        &json!({ "bindings": [binding], "policies": [limit(10)] }),
    )?;
    let (mut cluster, root) = directory.start(3).await?;
    root.delete_user("former").await?;
    root.clear_policy("limit", PolicyKind::Regular).await?;
    root.declare_queue("jobs").send().await?;

    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.restart(0).await?;
    cluster
        .wait_until_ok("the survivor serves its operator", async || {
            cluster.details(0).await
        })
        .await?;
    cluster.restart(1).await?;
    let is_bound = async || {
        assert_eq!(exported(&root, "policies", "name").await?.len(), 0);
        ensure!(exported(&root, "bindings", "destination").await? == ["jobs"]);
        Ok(())
    };
    cluster.wait_until_ok("the binding", is_bound).await?;
    assert_eq!(exported(&root, "users", "name").await?, ["guest", "root"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_definition_that_stays_skipped_is_logged_at_each_start() -> Result<()> {
    let directory = Directory::new()?;
    directory.write(
        "1.json",
        &json!({ "queues": [{ "vhost": "missing", "name": "jobs", "durable": true }] }),
    )?;
    let (mut cluster, _root) = directory.start(1).await?;
    let error = "queue 'jobs' in vhost 'missing': skipped";
    logged(&cluster, 0, error).await?;
    restart(&mut cluster, 0).await?;
    let is_repeated = async || (super::log(&cluster, 0).matches(error).count() == 2).then_some(());
    cluster.wait_until("a second error", is_repeated).await
}
