//! A node with RabbitMQ's configuration files, its tools, and definitions that are imported at the start.

mod access;

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use lapin::{Connection, ConnectionProperties};
use quorate_client::{Client, Reason, Role};
use quorate_test_cluster::{Cluster, Ports, THREADS_VARIABLE, free_port, threads_of};
use quorate_tests::program;
use serde_json::json;
use tempfile::TempDir;

use super::tls::{Files, answer};
use super::{PASSWORD, login, reason};
use crate::amqp::PATIENCE;
use crate::provider::{ALL_SCOPES, HOUR, Key, after};

struct DropIn {
    dir: TempDir,
    ports: Ports,
    amqp_port: u16,
    process: Option<Child>,
}

impl DropIn {
    fn new() -> Result<Self> {
        Ok(Self {
            dir: tempfile::tempdir()?,
            ports: Ports::free()?,
            amqp_port: free_port()?,
            process: None,
        })
    }

    fn command(&self) -> Result<Command> {
        let mut command = Command::new(program::path()?);
        command.env_clear().current_dir(&self.dir).stdin(Stdio::null());
        command.envs([
            ("RABBITMQ_CONFIG_FILE", "rabbitmq"),
            ("RABBITMQ_MNESIA_BASE", "volume"),
        ]);
        Ok(command)
    }

    /// Replaces the running node. Returns false if the new one refuses to start.
    async fn start(&mut self, conf: &str) -> Result<bool> {
        self.kill();
        let mut listeners = format!("listeners.tcp.1 = {}", self.amqp_port);
        if !conf.contains("prometheus.tcp.port") {
            listeners += "\nprometheus.tcp.listener = none";
        }
        fs::write(
            self.dir.path().join("rabbitmq.conf"),
            format!("{listeners}\n{conf}"),
        )?;
        self.spawn("--rabbitmq-defaults")?;
        let decided = async {
            while !self.log()?.contains("Server startup complete") {
                if self.process.as_mut().unwrap().try_wait()?.is_some() {
                    return Ok(false);
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok(true)
        };
        tokio::time::timeout(PATIENCE, decided).await?
    }

    fn spawn(&mut self, flag: &str) -> Result<()> {
        let log = File::create(self.dir.path().join("log"))?;
        let mut serve = self.command()?;
        serve
            .args(["serve", "--standalone", flag])
            .env(THREADS_VARIABLE, threads_of(0).to_string())
            .arg(format!("--client-port={}", self.ports.client))
            .arg(format!("--peer-port={}", self.ports.peer))
            .arg(format!("--http-port={}", self.ports.http))
            .arg(format!("--die-with-parent={}", std::process::id()));
        self.process = Some(serve.stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.dir.path().join("log"))?)
    }

    /// Standard output, and then standard error. The words of `line` have single spaces between them.
    fn tool(&self, code: i32, line: &str) -> Result<String> {
        let output = self
            .command()?
            .arg("rabbitmq-tool")
            .args(line.split(' '))
            .output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.code() == Some(code),
            "{line}: {}: {text}",
            output.status
        );
        Ok(text)
    }

    fn client(&self, builder: quorate_client::Builder) -> Result<Client> {
        Ok(builder
            .endpoint(format!("127.0.0.1:{}", self.ports.client))
            .connect_lazy()?)
    }

    async fn amqp(&self, login: &str) -> lapin::Result<Connection> {
        let url = format!("amqp://{login}@127.0.0.1:{}/%2f", self.amqp_port);
        Connection::connect(&url, ConnectionProperties::default()).await
    }
}

impl Drop for DropIn {
    fn drop(&mut self) {
        self.kill();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_issuer_follows_the_configuration_at_every_start() -> Result<()> {
    let (mut node, key) = (DropIn::new()?, Key::new("main")?);
    fs::write(node.dir.path().join("key.pem"), &key.public_pem)?;
    let token = key.sign(&json!({ "aud": "mq", "sub": "ann", "scope": ALL_SCOPES, "exp": after(HOUR) }));
    let oauth = "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = mq\nauth_oauth2.signing_keys.main = key.pem\n";
    for (conf, takes_token, takes_password) in [
        (oauth.to_owned(), true, false),
        (format!("{oauth}auth_backends.2 = internal"), true, true),
        (String::new(), false, true),
    ] {
        assert!(node.start(&conf).await?, "{}", node.log()?);
        assert_eq!(
            node.amqp(&format!(":{token}")).await.is_ok(),
            takes_token,
            "{conf}"
        );
        assert_eq!(node.amqp("guest:guest").await.is_ok(), takes_password, "{conf}");
        let anonymous = node.client(Client::builder())?;
        assert_eq!(reason(anonymous.describe_access().await)?, Reason::LoginRefused);
        node.tool(0, "rabbitmqctl list_users")?;
    }
    assert!(
        !node
            .start(&format!("{oauth}auth_oauth2.resource_server_type = unknown"))
            .await?
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_issuer_still_excludes_stored_logins() -> Result<()> {
    let (mut node, key) = (DropIn::new()?, Key::new("main")?);
    fs::write(node.dir.path().join("key.pem"), &key.public_pem)?;
    let conf = "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = mq\nauth_oauth2.signing_keys.main = key.pem\n";
    assert!(node.start(conf).await?, "{}", node.log()?);
    let claims = json!({ "aud": "mq", "sub": "ann", "scope": "mq.tag:administrator", "exp": after(HOUR) });
    let admin = node.client(Client::builder().api_token(&key.sign(&claims)))?;
    admin.add_user("stored", Some(PASSWORD), Role::Admin).await?;

    let mut settings = admin.list_issuers().await?.remove(0).settings;
    settings.keys = [("main".to_owned(), key.public_pem.clone())].into();
    settings.scope_claims.push("roles".to_owned());
    admin.set_issuer("oauth2", settings, true).await?;
    assert!(node.amqp(&format!("stored:{PASSWORD}")).await.is_err());
    assert!(admin.list_issuers().await?[0].excludes_stored_logins);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_of_guest_is_required_also_when_it_is_no_longer_configured() -> Result<()> {
    let mut node = DropIn::new()?;
    for conf in ["default_pass = generated\nheartbeat = 17", "heartbeat = 17"] {
        assert!(node.start(conf).await?, "{}", node.log()?);
        let anonymous = node.client(Client::builder())?;
        assert_eq!(reason(anonymous.describe_access().await)?, Reason::LoginRefused);
        let guest = node.client(Client::builder().password("guest", "generated"))?;
        assert!(guest.describe_access().await?.auth_enabled);
        assert_eq!(
            reason(guest.set_auth_enabled(false).await)?,
            Reason::InvalidArgument
        );
        assert!(node.amqp("guest:guest").await.is_err());
        assert_eq!(
            node.amqp("guest:generated").await?.configuration().heartbeat(),
            17
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_that_comes_after_the_first_start_is_named() -> Result<()> {
    let mut node = DropIn::new()?;
    for (conf, warns) in [("", false), ("default_pass = late", true)] {
        assert!(node.start(conf).await?, "{}", node.log()?);
        assert_eq!(node.log()?.contains("can log in with the password guest"), warns);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_are_in_force_at_each_start_and_a_skipped_one_refuses_the_first() -> Result<()> {
    let mut node = DropIn::new()?;
    let path = node.dir.path().join("definitions.json");
    let write = |queue: &str, kind: &str| {
        let definitions = json!({
            "users": [{"name": "reader", "password": PASSWORD, "tags": ""}],
            "permissions": [{"user": "reader", "vhost": "/", "configure": "^$", "write": "^$", "read": ".*"}],
            "queues": [{"name": queue, "vhost": "/", "durable": true, "arguments": {"x-queue-type": kind}}],
        });
        fs::write(&path, definitions.to_string())
    };
    let conf = "load_definitions = definitions.json";
    write("events", "other")?;
    assert!(!node.start(conf).await?);
    assert!(
        node.log()?.contains("queue 'events' in vhost '/': skipped"),
        "{}",
        node.log()?
    );
    for queue in ["orders", "parcels"] {
        write(queue, "quorum")?;
        assert!(node.start(conf).await?, "{}", node.log()?);
        let reader = node.client(login("reader"))?;
        reader.describe_queue(queue).await?;
        assert_eq!(
            reason(reader.delete_queue(queue).send().await)?,
            Reason::AccessRefused
        );
        assert!(node.amqp("guest:guest").await.is_err());
    }
    // The tools need no administrator.
    assert_eq!(
        node.tool(0, "rabbitmqctl list_queues -s name")?,
        "orders\nparcels\n"
    );
    assert_eq!(node.tool(0, "rabbitmqctl add_user writer x")?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_has_tls_and_requires_a_client_certificate_as_configured() -> Result<()> {
    let (mut node, files, [amqps, https]) = (DropIn::new()?, Files::new()?, [free_port()?, free_port()?]);
    let mut conf = format!(
        "listeners.ssl.1 = {amqps}\nssl_options.verify = verify_peer\nmanagement.ssl.port = {https}\n"
    );
    for (key, file) in [
        ("certfile", "localhost.pem"),
        ("keyfile", "localhost.key"),
        ("cacertfile", "ca.pem"),
    ] {
        conf += &format!(
            "ssl_options.{key} = {0}\nmanagement.ssl.{key} = {0}\n",
            files.path(file)
        );
    }
    assert!(node.start(&conf).await?, "{}", node.log()?);
    let header = b"AMQP\0\0\x09\x01";
    let greeting = answer(files.connect(amqps, Some("client-ann")).await?, header).await;
    assert!(
        greeting.contains("PLAIN") && !greeting.contains("EXTERNAL"),
        "{greeting}"
    );
    assert!(
        !answer(files.connect(amqps, None).await?, header)
            .await
            .contains("PLAIN")
    );
    let page = answer(
        files.connect(https, None).await?,
        b"GET /api/whoami HTTP/1.0\r\nAuthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\r\n",
    )
    .await;
    assert!(page.contains("200 OK"), "{page}");
    node.amqp("guest:guest").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_an_init_script_work() -> Result<()> {
    let mut node = DropIn::new()?;
    node.tool(69, "rabbitmqctl list_users")?;
    assert!(node.start("").await?, "{}", node.log()?);
    assert_eq!(node.tool(0, "rabbitmqctl add_user shop first")?, "");
    for (code, line) in [
        (70, "rabbitmqctl add_user shop other"),
        (70, "rabbitmqctl set_user_tags nobody administrator"),
        (0, "rabbitmqctl set_user_tags shop monitoring management"),
        (0, "rabbitmqctl change_password shop second"),
        (0, "rabbitmqctl add_vhost /eu"),
        (0, "rabbitmqctl -p /eu set_permissions shop ^a ^b .*"),
        (64, "rabbitmqctl set_permissions shop .*"),
        (
            0,
            r#"rabbitmqctl set_policy -p /eu ttl ^o {"message-ttl":5} --priority -1 --apply-to queues"#,
        ),
        (64, "rabbitmqctl set_policy ttl ^o {"),
        (
            0,
            "rabbitmqadmin -V /eu declare queue name=orders queue_type=quorum",
        ),
        (
            0,
            "rabbitmqadmin declare binding vhost=/eu source=amq.topic destination=orders routing_key=a.#",
        ),
        (64, "rabbitmqctl list_queues -p /eu name slave_pids"),
        (64, "rabbitmqctl -p /eu clear_topic_permissions shop ."),
        (64, "rabbitmqctl join_cluster rabbit@b"),
        (70, "rabbitmq-plugins enable rabbitmq_management rabbitmq_mqtt"),
        (0, "rabbitmqctl export_definitions all.json"),
        (0, "rabbitmqctl delete_vhost /eu"),
        (0, "rabbitmqctl import_definitions all.json"),
    ] {
        node.tool(code, line)?;
    }
    for (line, expected) in [
        (
            "list_users",
            "Listing users ...\nuser\ttags\nguest\t[administrator]\nshop\t[monitoring, management]\n",
        ),
        ("list_user_permissions shop -s", "/eu\t^a\t^b\t.*\n"),
        (
            "list_policies -s -p /eu",
            "/eu\tttl\t^o\tqueues\t{\"message-ttl\":5}\t-1\n",
        ),
        (
            "-q list_queues -p /eu name type messages",
            "name\ttype\tmessages\norders\tquorum\t0\n",
        ),
        (
            "list_bindings -p /eu -s source_name routing_key",
            "\torders\namq.topic\ta.#\n",
        ),
        (
            "list_queues -p /eu name --formatter json",
            "[{\"name\":\"orders\"}]\n",
        ),
    ] {
        assert_eq!(node.tool(0, &format!("rabbitmqctl {line}"))?, expected);
    }
    assert!(node.amqp("shop:second").await.is_err());
    node.tool(0, "rabbitmqctl set_permissions shop ^a ^a ^a")?;
    node.amqp("shop:second").await?;
    node.tool(0, "rabbitmqctl stop")?;
    node.tool(69, "rabbitmqctl list_users").map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_logins_imports_its_definitions_again_only_when_they_change() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("definitions.json");
    let write = |queue: &str| {
        fs::write(
            &path,
            json!({"queues": [{"name": queue, "durable": true}]}).to_string(),
        )
    };
    write("orders")?;
    let builder = Cluster::builder(3).setting("initial-admin", "root");
    let builder = builder.setting("definitions", path.display().to_string());
    let builder = (0..3).fold(builder, |it, node| {
        it.env_of(node, "QUORATE_INITIAL_ADMIN_PASSWORD", PASSWORD)
    });
    let mut cluster = builder.client(login("root")).start().await?;
    let root = cluster.client().await?;
    let follower = (cluster.leader().await? + 1) % 3;
    // A node answers only after its import.
    let is_serving = async |cluster: &Cluster, node| {
        let status = async || root.cluster().status_of(&cluster.endpoint(node)).await.ok();
        cluster.wait_until("the node to serve", status).await.map(drop)
    };
    for node in 0..3 {
        is_serving(&cluster, node).await?;
    }
    root.delete_queue("orders").send().await?;
    for queue in ["orders", "parcels"] {
        write(queue)?;
        cluster.terminate(follower).await?;
        cluster.restart(follower).await?;
        is_serving(&cluster, follower).await?;
    }
    assert_eq!(
        reason(root.describe_queue("orders").await)?,
        Reason::QueueNotFound
    );
    root.describe_queue("parcels").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_queue_type_follows_the_configuration_and_a_printed_hash_logs_in() -> Result<()> {
    let mut node = DropIn::new()?;
    let hash = node.tool(0, "rabbitmqctl -q hash_password s3cret")?;
    for (conf, queue, expected) in [
        ("default_queue_type = quorum", "a", "quorum"),
        ("", "b", "classic"),
    ] {
        assert!(node.start(conf).await?, "{}", node.log()?);
        let connection = node.amqp("guest:guest").await?;
        crate::amqp::declare(&connection.create_channel().await?, queue, Default::default()).await?;
        let listed = node.tool(0, "rabbitmqctl list_queues -s name type")?;
        assert!(listed.contains(&format!("{queue}\t{expected}")), "{listed}");
    }
    node.tool(
        0,
        &format!(
            "rabbitmqctl add_user shop --pre-hashed-password -- {}",
            hash.trim()
        ),
    )?;
    node.tool(0, "rabbitmqctl set_permissions shop .* .* .*")?;
    node.amqp("shop:s3cret").await?;
    assert!(node.amqp("shop:other").await.is_err());
    Ok(())
}
