//! Every route of the management API, the HTTP API and gRPC checks the role, the size and the depth, and audits a refusal.

use anyhow::{Context as _, Result};
use base64::Engine as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use quorate_client::Role;
use tonic::Status;
use tonic::codegen::{Service as _, http};
use tonic::transport::Channel;

use super::Nodes;
use super::http_input::operations;

/// A route's class is the first one with a word that its request line or method contains. The others are `Plain`.
const CLASSES: [(Class, &str); 5] = [
    (
        Class::Messages,
        "/topics/ publish /get /lease /ack /nack /release /extend /dead-letter$ transact /queues/x/events /ws \
         -messages redrive Publish /Lease Settle /Consume$ Transact ImportMessages Salvage OperateMessages Redrive \
         /read$ /replay$ /offset$ ReadStream Replay StoreOffset",
    ),
    (
        Class::File,
        "POST_/api/definitions POST_/api/v1/definitions ImportDefinitions",
    ),
    (Class::Schedule, "PUT_/api/v1/schedules SetSchedule"),
    (
        Class::Audited,
        "policies Policy schedules Schedule connections CloseConnections /readers/ ResetReader DeleteReader",
    ),
    (
        Class::Admin,
        "definitions user permissions /vhost limits /api/parameters PUT_/api/global DELETE_/api/global cluster rebalance \
         placement shards tokens /auth quotas issuers explain-token Vhost User Permissions Token Quota Auth Access Definitions Node Leader Snapshot \
         Backup Placement Rebalance Shard MoveQueues CancelMove Standby Voters RecoverCluster ListForks Issuer",
    ),
];
/// Reads in an `Admin` class that every role, or a monitor, may make.
const OPEN_READS: &str = "cluster /connections /channels placements placement-move ListVhosts ListPlacements";

#[derive(Clone, Copy, PartialEq)]
enum Class {
    Messages,
    File,
    Schedule,
    Audited,
    Admin,
    Plain,
}

struct Walk {
    nodes: Nodes,
    channel: Channel,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_checks_role_size_and_depth_and_audits_a_refusal_once() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client.add_user("root", Some("pw"), Role::Admin).await?;
    client.add_user("nobody", Some("pw"), Role::User).await?;
    client.declare_vhost("x").await?;
    let routes = routes(&nodes).await?;
    let root = quorate_client::Client::builder().password("root", "pw");
    let root = root.endpoints(nodes.cluster().endpoints()).connect().await?;
    root.set_auth_enabled(true).await?;
    let channel = Channel::from_shared(format!("http://{}", nodes.cluster().endpoint(0)))?;
    let walk = Walk {
        channel: channel.connect().await?,
        nodes,
    };

    let large = format!(r#"{{"tags":"{}"}}"#, "a,".repeat(600_000));
    let deep = format!(r#"{{"queues":[{{"a":{}{}}}]}}"#, "[".repeat(100), "]".repeat(100));
    let mut wrong = Vec::new();
    for route in routes {
        let has_any = |words: &str| {
            let line = route.replace(' ', "_") + "$";
            words.split(' ').any(|word| line.contains(word))
        };
        let is_read = has_any("GET_ /List /Get /Describe /ExplainToken /explain-token");
        let class = CLASSES.iter().find(|(_, words)| has_any(words));
        let class = match class.map_or(Class::Plain, |(class, _)| *class) {
            Class::Messages => continue,
            Class::Admin if is_read && (has_any(OPEN_READS) || has_any("/vhosts$ /vhosts/x$")) => {
                Class::Plain
            }
            class => class,
        };
        let is_audited = class != Class::Plain && !is_read || has_any("definitions Definitions");
        let mut cases = Vec::new();
        if matches!(class, Class::Admin | Class::File) {
            cases.push(("nobody", &large[..], "does not have the role admin"));
        } else if is_audited && has_any("policies Policy") {
            cases.push(("nobody", &large[..], "the role admin"));
        } else if is_audited {
            cases.push(("nobody", "", ""));
        }
        if !matches!(class, Class::File | Class::Schedule) {
            cases.push(("root", &large[..], "at most 1048576 bytes"));
        }
        if !route.starts_with('/') {
            cases.push(("root", &deep[..], "nested more than"));
        }
        for (user, body, expected) in cases {
            let before = walk.audit_lines().await?.len();
            let refusal = walk.refusal(&route, user, body).await.context(route.clone())?;
            let lines = walk.audit_lines().await?.split_off(before);
            let is_right = match &refusal {
                Some(why) => why.contains(expected) && lines.len() == usize::from(is_audited),
                // There is no such connection to close.
                None => expected.is_empty() && has_any("connections") && !has_any("/username/"),
            };
            if !is_right {
                wrong.push(format!(
                    "{route} by {user}, {} bytes: {refusal:?}, {lines:?}",
                    body.len()
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");

    let tags = format!(r#"{{"tags":"{}"}}"#, "a".repeat(500_000));
    walk.refusal("PUT /api/users/x", "root", &tags)
        .await?
        .context("it was done")?;
    walk.refusal(&format!("DELETE /api/users/{}", "x".repeat(50_000)), "nobody", "")
        .await?;
    assert!(walk.audit_lines().await?.iter().all(|line| line.len() < 3_000));
    Ok(())
}

/// Request lines in which every name is `x`, and the paths of the RPCs.
async fn routes(nodes: &Nodes) -> Result<Vec<String>> {
    let document = nodes.http(0, "GET /openapi.json", "").await?.json;
    let mut routes = Vec::from_iter(operations(&document).into_iter().map(|(line, _)| line));
    let table = include_str!("../../../crates/gateway-web/src/management/routes.rs");
    let table = table
        .split_once("= routes! {")
        .and_then(|(_, rest)| rest.split_once("};"));
    for row in table.context("the table has moved")?.0.split(',') {
        let method = row.split_whitespace().next().unwrap_or_default();
        for path in row.split('"').skip(1).step_by(2) {
            let parts = path
                .split('/')
                .map(|part| if part.starts_with(':') { "x" } else { part });
            routes.push(format!("{method} /api/{}", Vec::from_iter(parts).join("/")));
        }
    }
    let files = prost_types::FileDescriptorSet::decode(quorate_proto::v1::FILE_DESCRIPTOR_SET)?.file;
    for service in files
        .iter()
        .filter(|file| file.package() == "quorate.v1")
        .flat_map(|file| &file.service)
    {
        routes.extend(
            service
                .method
                .iter()
                .map(|method| format!("/quorate.v1.{}/{}", service.name(), method.name())),
        );
    }
    assert!(routes.len() > 250);
    Ok(routes)
}

impl Walk {
    /// The text of the refusal. None if the request succeeds.
    async fn refusal(&self, route: &str, user: &str, body: &str) -> Result<Option<String>> {
        let login = format!(
            "Basic {}",
            base64::engine::general_purpose::STANDARD.encode(format!("{user}:pw"))
        );
        if !route.starts_with('/') {
            let response = self
                .nodes
                .http(0, &format!("{route}\nAuthorization: {login}"), body)
                .await?;
            return Ok((response.status >= 400).then(|| response.json.to_string()));
        }
        let message = [&[0][..], &(body.len() as u32).to_be_bytes(), body.as_bytes()].concat();
        let request = http::Request::post(route)
            .header("content-type", "application/grpc")
            .header("authorization", login)
            .body(tonic::body::Body::new(Full::new(Bytes::from(message))))?;
        let mut channel = self.channel.clone();
        std::future::poll_fn(|context| channel.poll_ready(context)).await?;
        let (head, body) = channel.call(request).await?.into_parts();
        let refusal = Status::from_header_map(&head.headers).map(|status| status.message().to_owned());
        let _ = body.collect().await;
        Ok(refusal)
    }

    /// The lines of all earlier requests. The log is written in the background, in order, so this waits for the line of a further request.
    async fn audit_lines(&self) -> Result<Vec<String>> {
        let (cluster, marker) = (self.nodes.cluster(), format!("marker-{}", rand::random::<u64>()));
        self.refusal(&format!("DELETE /api/users/{marker}"), "nobody", "")
            .await?;
        let read = async || {
            let log = std::fs::read_to_string(cluster.log_file(0)).ok()?;
            log.contains(&marker).then_some(log)
        };
        let log = cluster.wait_until("the marker's audit line", read).await?;
        let is_wanted = |line: &&str| line.contains("administrative change") && !line.contains("/marker-");
        Ok(log.lines().filter(is_wanted).map(str::to_owned).collect())
    }
}
