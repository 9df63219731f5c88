//! This build has every operation, parameter and JSON field of the last release, as `tests/samples/json` records it, apart from `REMOVED`.
//!
//! `outputs.sh` there makes the calls, both for this test and for a recording. To record a release, run
//! `QUORATE_BIN=BINARY RECORD_RELEASE=NUMBER cargo test released_json::`. A recording is never changed.

mod fields;

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use quorate_tests::program;
use serde_json::{Value, json};

use self::fields::Fields;
use super::Nodes;
use crate::amqp::{self, table};

/// The commands and operations that are gone since the last release. The changelog has the upgrade step of each.
const REMOVED: [&str; 2] = ["placement recover", "POST /api/v1/shards/{shard}/recover"];

#[tokio::test(flavor = "multi_thread")]
async fn every_released_operation_and_field_is_still_there() -> Result<()> {
    let mut nodes = Nodes::start(1).await?;
    let document = nodes.http(0, "GET /openapi.json", "").await?.json;
    let outputs = websocket_frames(&nodes).await? + &script_outputs(&mut nodes).await?;
    let (operations, fields) = (Fields::of_document(&document), Fields::of_outputs(&outputs)?);

    let mut commands = commands_with_json()?;
    ensure!(commands.len() > 70, "commands are missing: {commands:?}");
    commands.retain(|command| !fields.has(command));
    ensure!(commands.is_empty(), "outputs.sh has no sample of {commands:?}");

    if let Some(release) = std::env::var_os("RECORD_RELEASE") {
        let folder = samples().join(release);
        fs::create_dir(&folder).context("a release is recorded once")?;
        fs::write(folder.join("openapi.json"), format!("{document}\n"))?;
        fs::write(folder.join("outputs.txt"), &outputs)?;
    }
    for entry in fs::read_dir(samples())? {
        let release = entry?.path();
        if release.is_dir() {
            let mut problems = Fields::of_document(&document_of(&release)?).broken_by(&operations);
            let recorded = fs::read_to_string(release.join("outputs.txt"))?;
            // The recording has this command under its former alias.
            let recorded = recorded.replace(r#""schedule list""#, r#""delayed list""#);
            problems.extend(Fields::of_outputs(&recorded)?.broken_by(&fields));
            problems.retain(|problem| !REMOVED.iter().any(|removed| problem.starts_with(removed)));
            ensure!(problems.is_empty(), "{}: {problems:#?}", release.display());
        }
    }
    Ok(())
}

#[test]
fn the_comparison_of_documents_finds_what_breaks_a_client() -> Result<()> {
    let released = document_of(&samples().join("0.6.0"))?;
    let before = Fields::of_document(&released);
    let (vhost, schemas) = ("/paths/~1api~1v1~1vhosts~1{name}", "/components/schemas");
    let required = json!([{ "name": "sure", "in": "query", "required": true }]);
    let (string, nullable) = (json!({ "type": "string" }), json!({ "type": ["string", "null"] }));
    // Null removes the key, and an empty text stands for a compatible change.
    #[rustfmt::skip]
    let changes = [
        (vhost, "", "put", json!(null), "PUT /api/v1/vhosts/{name} is missing"),
        (vhost, "/delete", "parameters", json!([]), "query force is missing"),
        (vhost, "/put", "parameters", required, "query sure has become required"),
        (schemas, "/Vhost/properties", "name", json!(null), "vhosts > [] > name is missing"),
        (schemas, "/Vhost/properties", "name", nullable, "vhosts > [] > name has another type"),
        (schemas, "/Vhost", "required", json!([]), "vhosts > [] > name has become optional"),
        (schemas, "/Vhost/properties", "new", string.clone(), ""),
        (schemas, "/UserInput/properties", "role", json!(null), "role is missing"),
        (schemas, "/UserInput/properties", "password", string.clone(), "password has another type"),
        (schemas, "/UserInput", "required", json!(["role"]), "role has become required"),
        (schemas, "/UserInput/properties", "new", string, ""),
        (schemas, "/RoleInput", "enum", json!(["user", "admin"]), "role > \"monitor\" is missing"),
        (schemas, "/AuthInput/properties/enabled", "type", json!(["boolean", "null"]), ""),
    ];
    for (start, rest, key, value, expected) in changes {
        let mut changed = released.clone();
        let object = changed
            .pointer_mut(&format!("{start}{rest}"))
            .and_then(Value::as_object_mut);
        let object = object.context(rest)?;
        match value {
            Value::Null => object.remove(key),
            value => object.insert(key.to_owned(), value),
        };
        let problems = before.broken_by(&Fields::of_document(&changed));
        let is_found = problems.iter().any(|problem| problem.ends_with(expected));
        assert_eq!(is_found, !expected.is_empty(), "{rest} {key}: {problems:?}");
    }
    Ok(())
}

#[test]
fn the_comparison_of_outputs_finds_what_breaks_a_script() -> Result<()> {
    let before = Fields::of_outputs(r#""a" {"list":[{"id":1,"why":null}]} "b" {}"#)?;
    for (later, expected) in [
        (r#""a" {"list":[{"id":2,"why":"x","new":1}]} "b" {}"#, ""),
        (r#""a" {"list":[{"id":1,"why":null}]} "b""#, "b is missing"),
        (
            r#""a" {"list":[{"id":1}]} "b" {}"#,
            "a > list > [] > why is missing",
        ),
        (
            r#""a" {"list":[{"id":"1","why":null}]} "b" {}"#,
            "a > list > [] > id has another type",
        ),
    ] {
        assert_eq!(before.broken_by(&Fields::of_outputs(later)?).concat(), expected);
    }
    Ok(())
}

fn samples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/json")
}

fn document_of(release: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(release.join("openapi.json"))?)?)
}

/// The OpenAPI document does not describe them.
async fn websocket_frames(nodes: &Nodes) -> Result<String> {
    nodes.http(0, "PUT /api/v1/queues/frames", "").await?;
    let mut socket = nodes.websocket(0).await?;
    let published = socket
        .ask(json!({ "id": 1, "op": "publish", "queue": "frames", "body": "a" }))
        .await?;
    let subscribed = socket
        .ask(json!({ "id": 2, "op": "subscribe", "queue": "frames" }))
        .await?;
    let delivered = socket.next().await?;
    let ack = json!({ "id": 3, "op": "ack", "token": delivered["delivery"]["token"] });
    let (acked, refused) = (socket.ask(ack.clone()).await?, socket.ask(ack).await?);
    nodes.http(0, "DELETE /api/v1/queues/frames", "").await?;
    let frames = [
        ("publish", published),
        ("subscribe", subscribed),
        ("delivery", delivered),
        ("ack", acked),
        ("problem", refused),
        ("unsubscribed", socket.next().await?),
    ];
    Ok(frames
        .map(|(name, frame)| format!("\"WebSocket {name}\"\n{frame}\n"))
        .concat())
}

/// Prepares what the header of `outputs.sh` asks for, and runs it.
async fn script_outputs(nodes: &mut Nodes) -> Result<String> {
    let cluster = &mut nodes.amqp.nodes;
    cluster
        .client()
        .await?
        .cluster()
        .create_placement("parcels", 1)
        .await?;
    crate::placements::settled(cluster).await?;
    cluster.kill(0).await?;
    fs::remove_dir_all(cluster.node_dir(0).join("shards"))?;
    cluster.restart(0).await?;
    cluster.ready().await?;
    let spare = nodes.start_spare().await?;

    let (_connection, channel) = nodes.amqp.channel(0).await?;
    amqp::declare(&channel, "held", table([("x-max-priority", 5.into())])).await?;
    for body in ["got", "consumed"] {
        amqp::publish(&channel, "held", body, table([])).await?;
    }
    let _got = channel.basic_get("held".into(), Default::default()).await?;
    let mut consumer = amqp::consume(&channel, "held").await?;
    let _consumed = amqp::next(&mut consumer).await?;

    let folder = tempfile::tempdir()?;
    let mut script = Command::new(samples().join("outputs.sh"));
    script
        .arg(program::path()?)
        .arg(nodes.port(0, "web").to_string())
        .arg(format!("127.0.0.1:{}", nodes.cluster().ports(spare).peer))
        .env("QUORATE_ENDPOINT", nodes.cluster().endpoint(0))
        .env("QUORATE_FROM", fake_management_api()?.to_string())
        .env("NODE_DIR", nodes.cluster().node_dir(0))
        .env("AMQP_ADDRESS", format!("127.0.0.1:{}", nodes.amqp.ports[0]))
        .current_dir(&folder);
    let ran = script.output()?;
    ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    Ok(String::from_utf8(ran.stdout)?)
}

/// As much of RabbitMQ's management API as a dry run of `migrate` reads.
fn fake_management_api() -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
            let body = match head.split(['/', '?', ' ']).nth(3) {
                Some("overview") => json!({ "rabbitmq_version": "4.2.5" }),
                Some("whoami") => json!({ "tags": ["administrator"] }),
                Some("definitions") => json!({ "queues": [{ "vhost": "/", "name": "migrated" }] }),
                Some("queues") => json!([{
                    "vhost": "/", "name": "frames", "type": "classic", "arguments": { "x-expires": 1 }, "messages": 0,
                }]),
                _ => json!([]),
            };
            let _ = write!(&socket, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
        }
    });
    Ok(address)
}

/// The commands that take `--json` and need no subcommand, according to their man pages.
fn commands_with_json() -> Result<Vec<String>> {
    let folder = tempfile::tempdir()?;
    program::at("", &["man", "--dir", &folder.path().display().to_string()])?.exits(0)?;
    let mut commands = Vec::new();
    for entry in fs::read_dir(&folder)? {
        let page = fs::read_to_string(entry?.path())?.replace('\\', "");
        let synopsis = page.lines().find_map(|line| line.strip_prefix("fBquorate "));
        if let Some(synopsis) = synopsis.filter(|it| it.contains("--json") && !it.contains("<fIsubcommands"))
        {
            commands.extend(synopsis.split("fR").next().map(str::to_owned));
        }
    }
    Ok(commands)
}
