use std::net::{Ipv4Addr, Ipv6Addr};

use clap::Parser;
use quorate_node::types::MachineVersion;

use super::*;
use crate::settings::host_name;

#[derive(Parser)]
struct Program {
    #[command(flatten)]
    serve: ServeArgs,
}

fn load(flags: &[&str], text: &str) -> Result<Config, String> {
    let program =
        Program::try_parse_from(["quorate"].iter().chain(flags)).unwrap_or_else(|error| panic!("{error}"));
    Config::new(
        Settings::merge(&program.serve.overrides, text)?,
        Translated::default(),
    )
    .map_err(|error| error.to_string())
}

fn config(flags: &[&str], text: &str) -> Config {
    load(flags, text).unwrap_or_else(|error| panic!("{error}"))
}

fn problem(text: &str) -> String {
    load(&[], text).expect_err("it is refused")
}

#[test]
fn values_are_read_as_people_write_them() {
    let text = "bind = \"0.0.0.0\"\npeers = \"a, b:1,\"\njournal-bytes = 2097152\nlog-engine = \"SLED\"\ndata = \"~/q\"";
    let node = config(
        &["--memory-max", "1.5GiB", "--peer-dial", "a=x, b:1 = y:2,"],
        text,
    )
    .node;
    assert_eq!(node.peers, ["a:7401", "b:1"]);
    assert_eq!((node.journal_bytes, node.memory_max), (2 << 20, Some(3 << 29)));
    assert_eq!(
        (&*node.peer_dial["a:7401"], &*node.peer_dial["b:1"]),
        ("x:7401", "y:2")
    );
    assert_eq!(
        Some(node.data_dir),
        std::env::home_dir().map(|home| home.join("q"))
    );
}

#[test]
fn localhost_is_an_address() {
    assert_eq!(config(&["--bind", "LocalHost"], "").bind, Ipv4Addr::LOCALHOST);
    assert_eq!(
        config(&[], "# CR\rbind = \"localhost\"\r").bind,
        Ipv4Addr::LOCALHOST
    );
    assert_eq!(config(&["--bind", "[::1]"], "").bind, Ipv6Addr::LOCALHOST);
}

#[test]
fn a_size_that_lacks_its_unit_gets_a_warning() {
    assert!(config(&[], "memory-max = 512").warnings[0].contains("512MiB"));
    assert!(config(&[], "memory-max = 0").warnings.is_empty());
}

#[test]
fn flags_win_over_the_file_and_the_file_over_defaults() {
    let text = "client-port = 9000\nhttp-port = 9080\nheartbeat = \"60ms\"\n";
    let config = config(&["--client-port", "9100"], text);
    assert_eq!(config.client_listen.port(), 9100);
    assert_eq!(config.http_port, 9080);
    assert_eq!(config.node.heartbeat, Duration::from_millis(60));
    assert_eq!(config.node.peer_listen.port(), 7401);
}

#[test]
fn the_log_engine_is_unset_unless_it_is_named() {
    use quorate_node::LogEngine::{Segments, Sled};
    let text = "log-engine = \"segments\"";
    assert_eq!(config(&[], "").node.log_engine, None);
    assert_eq!(config(&[], text).node.log_engine, Some(Segments));
    assert_eq!(
        config(&["--log-engine", "sled"], text).node.log_engine,
        Some(Sled)
    );
    assert!(problem("log-engine = \"files\"").contains("expected `sled` or `segments`"));
}

#[test]
fn every_setting_can_come_from_the_environment() {
    let command = <Program as clap::CommandFactory>::command();
    for argument in command.get_arguments().filter(|argument| {
        !["print_config", "force_new_cluster", "restore", "reset_admin"].contains(&argument.get_id().as_str())
    }) {
        let flag = argument.get_long().expect("all have a flag");
        let env = argument.get_env().map(|env| env.to_string_lossy().into_owned());
        let expected = format!("QUORATE_{}", flag.to_uppercase().replace('-', "_"));
        if !argument.is_hide_set() {
            assert_eq!(env, Some(expected));
        }
    }
}

#[test]
fn the_printed_settings_read_back_as_the_same() {
    let config = config(
        &[
            "--peers",
            "a:7401,b:7401",
            "--bind",
            "0.0.0.0",
            "--peer-dial",
            "b:7401=10.0.0.2:7401",
        ],
        "log-format = \"json\"",
    );
    let again = load(&[], &config.to_toml()).unwrap();
    assert_eq!(again.settings, config.settings);
    assert_eq!(again.node.peer_dial["b:7401"], "10.0.0.2:7401");
    assert_eq!(again.log_format, LogFormat::Json);
}

#[test]
fn an_audit_log_is_opened_if_it_is_asked_for_and_only_then() {
    let bound = SocketAddr::from(([127, 0, 0, 1], 1));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit.jsonl");
    let none = config(&[], "").node(bound).unwrap();
    assert_eq!(format!("{:?}", none.audit), "Audit(off)");
    let flag = ["--audit-file", file.to_str().unwrap()];
    let kept = config(&flag, "").node(bound).unwrap();
    assert_eq!(format!("{:?}", kept.audit), "Audit(on)");
    assert!(file.exists());
    let nowhere = config(&["--audit-file", "/nowhere/audit.jsonl"], "").node(bound);
    let problem = nowhere.unwrap_err().to_string();
    assert!(
        problem.starts_with("audit-file: /nowhere/audit.jsonl: "),
        "{problem}"
    );
}

#[test]
fn an_unknown_key_is_named_with_its_line() {
    let problem = problem("name = \"a\"\nheartbaet = \"60ms\"\n");
    assert!(
        problem.starts_with("line 2: unknown field `heartbaet`"),
        "{problem}"
    );
}

#[test]
fn a_wrong_value_is_named_with_its_line() {
    let problem = problem("# comment\nsnapshot-log-bytes = \"64 megs\"\n");
    assert!(
        problem.starts_with("line 2: `64 megs` is not a size"),
        "{problem}"
    );
}

#[test]
fn what_cannot_work_is_refused_with_the_key() {
    for (text, expected) in [
        ("name\u{a0}= \"a\"", "line 1: column 5 has a no-break space"),
        ("name = “a”", "line 1: column 8 has a typographic quote"),
        ("bind = \"localhost:1\"", "line 1: `localhost:1` has a port"),
        ("heartbeat = \"150ms\"", "election-timeout-min: "),
        ("election-timeout-min = \"400ms\"", "election-timeout-max: "),
        ("peers = [\"a:b\"]", "peers: `a:b` is not"),
        (
            "advertise-host = \"a:7400\"",
            "advertise-host: `a:7400` has a port",
        ),
        (
            "peers = [\"127.0.0.1:1\", \"127.0.0.1:1\"]",
            "peers: 127.0.0.1:1 is listed twice",
        ),
        (
            "peers = [\"127.0.0.1:7401\", \"b:7401\"]",
            "bind: 127.0.0.1 cannot be reached by b:7401",
        ),
        ("bind = \"0.0.0.0\"\npeer-port = 0", "peer-port: "),
        ("advertise-client = \"here:\"", "advertise-client: "),
        (
            "client-alias = [\"a:1\"]",
            "client-alias: `a:1` is not of the form host:port=host:port",
        ),
        (
            "client-alias = [\"a:1=x:1\", \"b:1=X:1\"]",
            "client-alias: X:1 is listed twice",
        ),
        (
            "client-alias = [\"a:1=x:1\", \"a:1=y:1\"]",
            "client-alias: a:1 is listed twice",
        ),
        (
            "standalone = true\npeers = [\"127.0.0.1:7401\"]",
            "standalone: cannot be combined with peers",
        ),
        ("tls-client-ports-key = \"k\"", "tls-client-ports-cert: set both"),
        (
            "tls-client-ports-cert = \"c\"\ntls-client-ports-key = \"k\"",
            "tls-cert: TLS needs all",
        ),
        ("proxy-protocol-from = \"lb\"", "proxy-protocol-from: `lb` is not"),
        ("initial-admin = \"root\"", "initial-admin: needs its password"),
        ("initial-admin = \"guest\"", "initial-admin: guest cannot"),
        (
            "initial-admin = \"a\"\nstandalone = true\nrabbitmq-defaults = true",
            "initial-admin: cannot be combined",
        ),
        ("require-login = true", "require-login: needs standalone"),
        ("amqp-heartbeat = \"500ms\"", "amqp-heartbeat: "),
        ("definitions = \"/nowhere\"", "definitions: /nowhere is neither"),
        ("auto-join = true", "auto-join: needs peers"),
        ("rabbitmq-defaults = true", "rabbitmq-defaults: needs standalone"),
        ("machine-version-max = 0", "machine-version-max: must be 6 to "),
        ("machine-version-max = 5", "machine-version-max: must be 6 to "),
        ("machine-version-max = 200", "machine-version-max: must be 6 to "),
        (
            "standalone = true\npeer-port = 0",
            "standalone: needs a peer-port",
        ),
        (
            "standalone = true\npeer-port = 0\nadvertise-peer = \"a:1\"",
            "standalone: needs a peer-port",
        ),
        ("journal-bytes = \"64KiB\"", "journal-bytes: "),
    ] {
        let problem = problem(text);
        assert!(problem.starts_with(expected), "{text}: {problem}");
    }
}

#[test]
fn the_machine_version_may_be_held_at_the_floor() {
    for version in [MachineVersion::FLOOR, MachineVersion::NEWEST] {
        let node = config(&[], &format!("machine-version-max = {version}")).node;
        assert_eq!(node.machine_version_max, version);
    }
}

#[test]
fn a_standalone_node_is_its_only_peer_and_dials_itself_locally() {
    for (bind, local) in [
        ("0.0.0.0", "127.0.0.1:7401"),
        ("::", "[::1]:7401"),
        ("10.0.0.2", "10.0.0.2:7401"),
    ] {
        let node = config(&["--standalone", "--bind", bind], "advertise-host = \"a\"").node;
        assert_eq!(node.peers, ["a:7401"]);
        assert_eq!(node.peer_dial["a:7401"], local);
    }
    let overridden = config(&["--standalone=false"], "standalone = true");
    assert!(overridden.node.peers.is_empty());
}

#[test]
fn the_peer_port_of_the_rabbitmq_image_is_closed_to_other_hosts() {
    let flags = ["--standalone", "--rabbitmq-defaults", "--bind", "0.0.0.0"];
    let listens = |text| config(&flags, text).node.peer_listen.to_string();
    assert_eq!(listens("advertise-host = \"127.0.0.1\""), "127.0.0.1:7401");
    assert_eq!(listens("advertise-host = \"a\""), "0.0.0.0:7401");
}

#[test]
fn others_are_told_the_real_port_and_a_name_they_can_reach() {
    let bound = SocketAddr::from(([0, 0, 0, 0], 7777));
    let told = |text| config(&[], text).node(bound).unwrap().client_advertise;
    assert_eq!(told("client-port = 0"), "127.0.0.1:7777");
    assert_eq!(told("bind = \"0.0.0.0\""), format!("{}:7777", host_name()));
    assert_eq!(told("bind = \"::1\""), "[::1]:7777");
    assert_eq!(
        told("bind = \"0.0.0.0\"\nadvertise-host = \"broker-0\""),
        "broker-0:7777"
    );
    assert_eq!(told("advertise-client = \"lb:80\""), "lb:80");
    assert_eq!(
        config(&[], "advertise-host = \"b\"")
            .node
            .peer_advertise
            .as_deref(),
        Some("b:7401")
    );
    assert_eq!(config(&[], "peer-port = 0").node.peer_advertise, None);
}
