//! Who needs a login when nobody has run `auth enable`.

use std::fs;

use anyhow::{Result, ensure};
use futures_util::TryStreamExt as _;
use quorate_client::{Client, Message, Reason};
use quorate_test_cluster::Cluster;
use quorate_tests::program;
use serde_json::json;

use super::cluster_secret::{Secrets, operator};
use super::{PASSWORD, log, logged, login, reason, user};

async fn declares(client: quorate_client::Builder, cluster: &Cluster) -> quorate_client::Result<()> {
    let client = client.endpoints(cluster.endpoints()).connect_lazy()?;
    client.declare_queue("jobs").send().await.map(drop)
}

fn guest() -> quorate_client::Builder {
    Client::builder().password("guest", "guest")
}

pub(super) fn administrators(names: &[&str]) -> String {
    let users = names
        .iter()
        .map(|name| json!({ "name": name, "password": PASSWORD, "tags": "administrator" }));
    json!({ "users": Vec::from_iter(users) }).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_network_the_holder_of_the_secret_adds_the_first_user() -> Result<()> {
    let secrets = Secrets::new()?;
    let mut cluster = secrets
        .on_a_network(1)?
        .client(operator(&secrets.first))
        .start()
        .await?;
    let add = ["user", "add", "root", "--role", "admin", "--password", PASSWORD];
    let refused = program::run(&cluster, &add)?.exits(1)?;
    ensure!(refused.error.contains("--cluster-secret-file"), "{refused:?}");
    assert_eq!(reason(declares(guest(), &cluster).await)?, Reason::LoginRefused);
    assert_eq!(cluster.http(0, "/metrics").await?.0, 401);

    let file = format!("--cluster-secret-file={}", secrets.file(0).display());
    program::run(&cluster, &[&add[..], &[&file]].concat())?.exits(0)?;
    declares(login("root"), &cluster).await?;
    let root = cluster.client().await?;
    assert_eq!(
        reason(root.set_auth_enabled(false).await)?,
        Reason::InvalidArgument
    );

    cluster.set_setting(0, "open", "true");
    cluster.restart(0).await?;
    cluster.ready().await?;
    declares(Client::builder(), &cluster).await?;
    declares(guest(), &cluster).await?;
    root.set_auth_enabled(true).await?;
    assert_eq!(
        reason(declares(Client::builder(), &cluster).await)?,
        Reason::LoginRefused
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_hold_and_each_refusal_is_logged_once() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let anonymous = cluster.client().await?;
    anonymous.declare_queue("payments").send().await?;
    let web = user(&cluster, &anonymous, "web", ["^shop$"; 3]).await?;
    let noisy = user(&cluster, &anonymous, "noisy", [""; 3]).await?;

    // A list that leaves something out is no refusal.
    ensure!(web.list_queues().try_collect::<Vec<_>>().await?.is_empty());
    for number in 0..40 {
        let declared = noisy.declare_queue(format!("flood-{number}")).send().await;
        assert_eq!(reason(declared)?, Reason::AccessRefused);
    }
    for _ in 0..5 {
        let published = web.publish("payments", Message::new("17")).await;
        assert_eq!(reason(published)?, Reason::AccessRefused);
    }
    logged(&cluster, 0, "write permission for queue 'payments'").await?;
    let log = log(&cluster, 0);
    let lines_of = |user: &str| {
        let user = format!("user=\"{user}\"");
        log.lines()
            .filter(|line| line.contains("permission refused") && line.contains(&user))
            .count()
    };
    assert_eq!((lines_of("web"), lines_of("noisy")), (1, 16), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_guest_and_imported_users_require_logins() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let anonymous = cluster.client().await?;
    let is_refused = async || {
        assert_eq!(
            reason(declares(Client::builder(), &cluster).await)?,
            Reason::LoginRefused
        );
        anyhow::Ok(())
    };
    // The export of a new cluster has only guest.
    let exported = anonymous.export_definitions().await?.json;
    anonymous.import_definitions(exported, false).await?;
    anonymous
        .import_definitions(administrators(&["root"]), true)
        .await?;
    declares(Client::builder(), &cluster).await?;

    anonymous
        .import_definitions(administrators(&["root"]), false)
        .await?;
    is_refused().await?;
    let root = login("root").endpoints(cluster.endpoints()).connect().await?;
    root.set_auth_enabled(false).await?;
    anonymous.delete_user("guest").await?;
    is_refused().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_new_disk_imports_no_file_that_the_cluster_has_imported() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("users.json");
    fs::write(&file, administrators(&["root", "former"]))?;
    let builder = Cluster::builder(3).setting("auto-join", "true");
    let builder = builder.setting("definitions", file.display().to_string());
    let mut cluster = builder.client(login("root")).start().await?;
    let root = cluster.client().await?;
    let has_former = async |cluster: &Cluster| {
        // A node is ready only after its import.
        cluster.ready().await?;
        anyhow::Ok(
            root.describe_access()
                .await?
                .users
                .iter()
                .any(|user| user.name == "former"),
        )
    };
    ensure!(has_former(&cluster).await?);
    root.delete_user("former").await?;

    // The new disk comes with the file of the first start, which is not the last one that was imported.
    fs::write(&file, administrators(&["root", "second"]))?;
    cluster.restart(0).await?;
    ensure!(!has_former(&cluster).await?);
    fs::write(&file, administrators(&["root", "former"]))?;
    cluster.kill(2).await?;
    cluster.wipe(2)?;
    cluster.restart(2).await?;
    ensure!(!has_former(&cluster).await?);
    ensure!(!root.export_definitions().await?.json.contains("quorate.setup"));

    // On node 0 the file has changed, although to an earlier one.
    cluster.restart(0).await?;
    ensure!(has_former(&cluster).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_leaves_no_password_that_rabbitmq_would_refuse() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let anonymous = cluster.client().await?;
    anonymous
        .import_definitions(administrators(&["root", "cleared"]), false)
        .await?;
    let users = json!({ "users": [
        { "name": "cleared", "password_hash": "", "tags": "administrator" },
        // Of the empty password.
        { "name": "blank", "password_hash": "c2FsdGNHmtaaCQslgnfsj7pvmUGaL/skiYFRBlfJRMzRFI6X", "tags": "administrator" },
    ] });
    let root = login("root").endpoints(cluster.endpoints()).connect().await?;
    root.import_definitions(users.to_string(), false).await?;
    for client in [login("cleared"), Client::builder().password("blank", "")] {
        assert_eq!(reason(declares(client, &cluster).await)?, Reason::LoginRefused);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_secret_keeps_a_way_to_administer_it() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let anonymous = cluster.client().await?;
    anonymous.delete_user("guest").await?;
    let refused = anonymous.describe_access().await.unwrap_err();
    ensure!(refused.to_string().contains("--reset-admin"), "{refused}");

    cluster.set_setting(0, "initial-admin", "root");
    cluster.set_env(0, "QUORATE_INITIAL_ADMIN_PASSWORD", PASSWORD);
    cluster.set_client(login("root"));
    cluster.restart(0).await?;
    cluster.ready().await?;
    let root = cluster.client().await?;
    root.set_auth_enabled(false).await?;
    root.import_definitions(administrators(&["root"]), false).await?;
    assert_eq!(reason(root.delete_user("root").await)?, Reason::AdminRequired);
    Ok(())
}
