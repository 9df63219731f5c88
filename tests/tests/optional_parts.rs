//! A node serves and stops while its log, its optional files or its scrapers are stuck.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, PipeReader, PipeWriter, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use quorate_client::Client;
use quorate_test_cluster::{Cluster, Ports, wait_until};
use quorate_tests::{alive, program};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Child;
use tokio::time::timeout;

use crate::standalone::standalone;

const PATIENCE: Duration = Duration::from_secs(60);

fn full_pipe() -> Result<(PipeReader, PipeWriter)> {
    let (reader, mut writer) = io::pipe()?;
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    while writer.write(b"\n").is_ok() {}
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::empty()))?;
    Ok((reader, writer))
}

async fn get(ports: &Ports, path: &str) -> Option<String> {
    let mut socket = TcpStream::connect(("127.0.0.1", ports.http)).await.ok()?;
    let (request, mut response) = (format!("GET {path} HTTP/1.0\r\n\r\n"), String::new());
    socket.write_all(request.as_bytes()).await.ok()?;
    let read = timeout(PATIENCE, socket.read_to_string(&mut response)).await;
    read.ok()?.ok().map(|_| response)
}

async fn until_page_has(ports: &Ports, path: &str, text: &str) -> Result<String> {
    let page = async || get(ports, path).await.filter(|page| page.contains(text));
    wait_until(text, PATIENCE, page).await
}

async fn serving(ports: &Ports) -> Result<Client> {
    until_page_has(ports, "/readyz", "200 OK").await?;
    let client = Client::connect([format!("127.0.0.1:{}", ports.client)]).await?;
    alive::serves(&client).await?;
    Ok(client)
}

async fn exit_code(mut node: Child) -> Result<Option<i32>> {
    let ended = timeout(PATIENCE, node.wait()).await;
    Ok(ended.context("the node does not exit")??.code())
}

async fn terminate(node: Child) -> Result<Option<i32>> {
    let process = node.id().context("the node has ended")?;
    kill(Pid::from_raw(process.try_into()?), Signal::SIGTERM)?;
    exit_code(node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_log_is_not_read_starts_serves_fails_and_stops() -> Result<()> {
    let (directory, ports, (_reader, writer)) = (tempfile::tempdir()?, Ports::free()?, full_pipe()?);
    let mut serve = standalone(&ports, directory.path())?;
    serve.stdout(writer.try_clone()?).stderr(writer);
    let node = serve.spawn()?;
    serving(&ports).await?;
    assert_eq!(exit_code(serve.spawn()?).await?, Some(13), "its ports are taken");
    assert_eq!(terminate(node).await?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_log_lines_are_counted_and_reported_when_the_reader_returns() -> Result<()> {
    let (directory, ports, (reader, writer)) = (tempfile::tempdir()?, Ports::free()?, full_pipe()?);
    let node = standalone(&ports, directory.path())?
        .args(["--log=off", "--log-format=json"])
        .stderr(writer)
        .spawn()?;
    let client = serving(&ports).await?;
    // Each refusal has an audit line.
    let name = "x".repeat(200);
    let has_dropped = async || {
        let refusals = (0..500).map(|_| client.delete_user(name.as_str()));
        futures_util::future::join_all(refusals).await;
        let page = get(&ports, "/metrics").await?;
        page.contains("quorate_node_finding{kind=\"dropped-log-lines\"} 1")
            .then_some(page)
    };
    let page = wait_until("dropped lines", PATIENCE, has_dropped).await?;
    let mut lines = page.lines();
    let count = lines.find_map(|line| line.strip_prefix("quorate_dropped_log_lines_total "));
    let count: u64 = count.context("no counter")?.parse()?;

    let log = tokio::task::spawn_blocking(|| BufReader::new(reader).lines().collect::<io::Result<Vec<_>>>());
    drop(client);
    assert_eq!(terminate(node).await?, Some(0));
    let notices = log.await??.into_iter().filter(|it| it.contains("were dropped"));
    let notices = Vec::from_iter(notices.map(|line| serde_json::from_str::<serde_json::Value>(&line)));
    assert!(
        matches!(&notices[..], [Ok(notice)] if notice["count"] == count),
        "{count}: {notices:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_ready_file_hangs_serves_and_stops() -> Result<()> {
    let (directory, ports) = (tempfile::tempdir()?, Ports::free()?);
    mkfifo(&directory.path().join("ready.part"), Mode::S_IRWXU)?;
    let mut serve = standalone(&ports, directory.path())?;
    let node = serve.arg("--ready-file=ready").spawn()?;
    serving(&ports).await?;
    assert_eq!(terminate(node).await?, Some(0));
    let log = fs::read_to_string(directory.path().join("log"))?;
    assert!(log.trim_end().ends_with("stopped"), "{log}");
    Ok(())
}

/// A node with TLS, whose key is the file `key`.
fn with_tls(ports: &Ports, directory: &Path) -> Result<Child> {
    let dir = directory.display().to_string();
    program::at("", &["tls", "init", "localhost", "--dir", &dir])?.exits(0)?;
    let mut serve = standalone(ports, directory)?;
    serve.args(["--tls-cert=localhost.pem", "--tls-key=key", "--tls-ca=ca.pem"]);
    Ok(serve.arg("--tls-optional=http,client").spawn()?)
}

const REFUSED: &str = "quorate_node_finding{kind=\"certificate-refused\"} 1";

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_a_key_that_hangs_is_a_finding_and_does_not_hold_up_the_exit() -> Result<()> {
    let (directory, ports) = (tempfile::tempdir()?, Ports::free()?);
    let (key, source) = (
        directory.path().join("key"),
        directory.path().join("localhost.key"),
    );
    mkfifo(&key, Mode::S_IRWXU)?;
    let node = with_tls(&ports, directory.path())?;
    // Only the read at the start gets the key.
    std::thread::spawn(move || File::create(key)?.write_all(&fs::read(source)?));
    until_page_has(&ports, "/metrics", REFUSED).await?;
    serving(&ports).await?;
    assert_eq!(terminate(node).await?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fifo_in_place_of_a_key_is_refused_until_the_key_is_back() -> Result<()> {
    let (directory, ports) = (tempfile::tempdir()?, Ports::free()?);
    let path = |name| directory.path().join(name);
    std::os::unix::fs::symlink("localhost.key", path("key"))?;
    let _node = with_tls(&ports, directory.path())?;
    serving(&ports).await?;
    mkfifo(&path("fifo"), Mode::S_IRWXU)?;
    fs::rename(path("fifo"), path("key"))?;
    until_page_has(&ports, "/metrics", REFUSED).await?;
    fs::rename(path("localhost.key"), path("key"))?;
    let is_accepted = async || get(&ports, "/metrics").await.filter(|it| !it.contains(REFUSED));
    wait_until("the finding to end", PATIENCE, is_accepted).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn scrapers_that_do_not_read_cannot_take_the_connections_of_probes() -> Result<()> {
    // HTTP/2 with a window of 0, so that no socket buffer takes the page: the preface, SETTINGS, and HEADERS for GET /metrics.
    const SCRAPE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\
        \0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\0\
        \0\0\x0f\x01\x05\0\0\0\x01\x82\x86\x04\x08/metrics\x01\x01q";
    let cluster = Cluster::start(1).await?;
    let mut scrapers = Vec::new();
    for _ in 0..20 {
        let mut scraper = TcpStream::connect(("127.0.0.1", cluster.ports(0).http)).await?;
        scraper.write_all(SCRAPE).await?;
        scrapers.push(scraper);
    }
    let are_closed = async || {
        let log = fs::read_to_string(cluster.log_file(0)).ok()?;
        (log.matches("this scraper does not read").count() == 4).then_some(())
    };
    cluster.wait_until("all but 16 to be closed", are_closed).await?;
    assert_eq!(cluster.http(0, "/readyz").await?.0, 200);
    assert_eq!(cluster.http(0, "/metrics").await?.0, 200);
    Ok(())
}
