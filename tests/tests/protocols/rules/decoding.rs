//! Memory is reserved before input is decoded: many refused requests at once keep a node with several threads below
//! `--memory-max`. Each format has its own node, whose peak is checked after each kind of request.

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use quorate_client::Role;
use quorate_test_cluster::Cluster;

use super::drivers::{Amqp, Caller, Driver as _, GrpcCalls, Refused, WebSocket};
use super::{Secured, all};
use crate::amqp::frames::{frame, method, short, sized};

const MEMORY_MAX_MIB: u64 = 256;
/// Requests at a time, each on its own connection. The node has as many threads.
const CONCURRENT: usize = 8;
/// The same for AMQP, whose frames are smaller.
const AMQP_CONCURRENT: usize = 16;

struct Node {
    cluster: Secured,
    caller: Caller,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn refused_json_stays_below_memory_max() -> Result<()> {
    let node = Node::start().await?;
    let headers = Vec::from_iter((0..80_000).map(|number| format!(r#""{number:x}":1"#))).join(",");
    let properties = format!(r#""properties":{{"headers":{{{headers}}}}}"#);
    let objects = |count| vec![r#"{"":1}"#; count].join(",");
    let tables = objects(27_000);
    let requests = [
        (
            "POST /api/exchanges/%2F/amq.default/publish",
            format!(r#"{{"routing_key":"q","payload":"","payload_encoding":"string",{properties}}}"#),
        ),
        (
            "POST /api/v1/publish",
            format!(r#"{{"queue":"none","body":"","properties":{{"headers":{{"a":[{tables}]}}}}}}"#),
        ),
        // The error would quote it with six bytes for each.
        (
            "POST /api/v1/transact",
            format!(r#"{{"ack":"{}"}}"#, "\x7f".repeat(4 << 20)),
        ),
        (
            "PUT /api/policies/%2F/p",
            format!(r#"{{"pattern":"","definition":{{"a":[{tables}]}}}}"#),
        ),
        ("POST /api/definitions", format!(r#"{{"a":[{tables}]}}"#)),
        (
            "POST /api/v1/definitions",
            format!(r#"{{"a":[{}]}}"#, objects(300_000)),
        ),
    ];
    for (request, body) in requests {
        let head = format!("{request}\nAuthorization: {}", node.authorization()?);
        let post = async || match node.cluster.nodes.http(0, &head, &body).await?.status {
            400..500 => Ok(()),
            status => bail!("the status is {status}"),
        };
        node.check(request, post).await?;
    }
    let message = format!(r#"{{"op":"publish","queue":"q","body":"",{properties}}}"#);
    let send = async || {
        let mut websocket = WebSocket::open(&node.caller, "web").await?;
        is_refused(websocket.ask_with_text(&message).await)
    };
    node.check("a WebSocket", send).await
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_protobuf_stays_below_memory_max() -> Result<()> {
    let node = Node::start().await?;
    let messages = |count| field(3, b"").repeat(count);
    let entry = |number: usize| field(2, &field(1, format!("{number:x}").as_bytes()));
    let headers = field(3, &Vec::from_iter((0..100_000).flat_map(entry)));
    let tables = format!(r#"{{"a":[{}]}}"#, vec![r#"{"":1}"#; 27_000].join(","));
    let policy = [field(1, b"p"), field(6, tables.as_bytes())].concat();
    let requests = [
        ("Broker/Publish", [field(2, b"q"), messages(490_000)].concat()),
        ("Broker/Publish", [field(2, b"q"), headers].concat()),
        ("Broker/Transact", field(3, &messages(65_000))),
        ("Broker/PublishStream", field(1, &messages(65_000))),
        ("Admin/SetPolicy", field(2, &policy)),
        ("Admin/ImportDefinitions", field(1, tables.as_bytes())),
    ];
    for (method, request) in requests {
        let call = async || {
            let mut connection = GrpcCalls::open(&node.caller, "client").await?;
            is_refused(connection.call_with_bytes(&node.caller, method, &request).await)
        };
        node.check(method, call).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_field_tables_stay_below_memory_max() -> Result<()> {
    let node = Node::start().await?;
    // Each table has one field without a name or a value.
    let tables = [&b"F"[..], &sized(b"\0V")].concat().repeat(18_000);
    let nested = sized(&[&b"\x01aA"[..], &sized(&tables)].concat());
    let void = |number: usize| [short(&format!("{number:x}")), b"V".to_vec()].concat();
    let flat = sized(&Vec::from_iter((0..21_000).flat_map(void)));
    let names = [&[0, 0][..], &short("none"), &short("none")].concat();
    let header = [&[0, 60, 0, 0][..], &[0; 8], &[0x20, 0], &flat].concat();
    let requests = [
        (
            "basic.publish",
            [
                method(1, (60, 40), &[&names[..], &[0]].concat()),
                frame(2, 1, &header),
            ]
            .concat(),
        ),
        (
            "queue.bind",
            method(1, (50, 20), &[&names[..], &[0, 0], &nested].concat()),
        ),
    ];
    let mut outcomes = Vec::new();
    for (name, frames) in requests {
        let open = (0..AMQP_CONCURRENT).map(|_| Amqp::open(&node.caller, "amqp"));
        let mut connections = try_join_all(open).await?;
        let send = async |amqp: &mut Amqp| is_refused(amqp.ask_with_frames(&frames).await);
        try_join_all(connections.iter_mut().map(send)).await?;
        outcomes.push(node.check_peak(name).await);
    }
    all("\n", outcomes)
}

impl Node {
    async fn start() -> Result<Self> {
        let builder = Cluster::builder(1)
            .setting("memory-max", format!("{MEMORY_MAX_MIB}MiB"))
            .setting("threads", CONCURRENT.to_string());
        let cluster = Secured::of(builder, 1).await?;
        let caller = cluster.user().await?;
        cluster.root.set_role(&caller.user, Role::Admin).await?;
        Ok(Self { cluster, caller })
    }

    fn authorization(&self) -> Result<String> {
        self.caller.authorization().context("the caller has no secret")
    }

    async fn check(&self, what: &str, request: impl AsyncFn() -> Result<()>) -> Result<()> {
        let requests = try_join_all((0..CONCURRENT).map(|_| request()));
        requests.await.context(what.to_owned())?;
        self.check_peak(what).await
    }

    async fn check_peak(&self, what: &str) -> Result<()> {
        let (nodes, client) = (self.cluster.nodes.cluster(), self.cluster.root.cluster());
        let usage = async || client.usage_of(&nodes.endpoint(0)).await.ok();
        let peak = nodes.wait_until("the usage", usage).await?.resident_peak_bytes >> 20;
        eprintln!("{what}: {peak} MiB");
        ensure!(peak <= MEMORY_MAX_MIB, "{what}: the node has taken {peak} MiB");
        Ok(())
    }
}

fn is_refused(outcome: Result<()>) -> Result<()> {
    match outcome {
        Ok(()) => bail!("it was served"),
        Err(error) => error.downcast::<Refused>().map(drop),
    }
}

/// A protobuf field with a length.
fn field(number: u8, value: &[u8]) -> Vec<u8> {
    let mut encoded = vec![number << 3 | 2];
    prost::encoding::encode_varint(value.len() as u64, &mut encoded);
    [&encoded, value].concat()
}
