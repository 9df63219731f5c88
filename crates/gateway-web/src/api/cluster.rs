//! Nodes, vhosts and connections.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::header;
use axum::response::IntoResponse;
use futures_util::stream;
use quorate_client::{Client, DeleteVhost, Error, NodeStatus};
use quorate_json::{ClusterStatus, ConnectionList, FailedNode, ImportReport, Leader, Position, SafeToStop};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{Answer, Routes, routes};
use crate::caller::ClusterCaller;
use crate::input::{Input, Query, Raw, VhostFilter, With as _};
use crate::problem::{Problem, Result};

/// The timeout of operations that copy the whole state.
const COPY_WITHIN: Duration = Duration::from_secs(300);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct BackupInput {
    /// Leave out the shards that have no leader, with their messages, rather than fail.
    #[serde(default)]
    skip_unavailable: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewNode {
    /// `host:port` of the peer port of a node that waits.
    peer_address: String,
    /// Add it as a standby, which has all data, never votes and serves no clients.
    #[serde(default)]
    standby: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewVoters {
    /// Ids, names or client addresses.
    nodes: Vec<String>,
    /// Skip the check that they can serve all that is served now.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct SkipCheck {
    /// Skip the check that the nodes can serve all that is served now.
    pub(super) force: Option<bool>,
}

#[derive(Serialize, ToSchema)]
struct SwitchStarted {
    /// Of the new voters.
    node_ids: Vec<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ChosenNode {
    /// The id, the name or the client address of a member.
    node: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Force {
    /// Also if it holds messages.
    force: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DryRun {
    /// Only report what an import would do.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct CloseReason {
    /// For the client and the audit log: up to 1,024 bytes.
    #[serde(default)]
    reason: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Details {
    /// Also the client properties and the channels of AMQP connections.
    #[serde(default)]
    details: bool,
    /// Only the connection with this id.
    id: Option<String>,
}

/// A new voter.
#[derive(Serialize, ToSchema)]
struct NodeAdded {
    /// Its id.
    node_id: String,
    /// `host:port` of its peer port.
    peer_address: String,
}

/// A former member.
#[derive(Serialize, ToSchema)]
struct NodeRemoved {
    /// Its id, which is never used again.
    node_id: String,
}

/// The result on each node.
#[derive(Serialize, ToSchema)]
struct Snapshots {
    /// In the order of the members.
    snapshots: Vec<SnapshotResult>,
}

/// A snapshot, or why a node wrote none.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum SnapshotResult {
    Written {
        /// The node's address.
        address: String,
        /// The last log entry in the snapshot.
        snapshot_index: u64,
    },
    Failed(FailedNode),
}

/// The result of closing a connection.
#[derive(Serialize, ToSchema)]
struct ConnectionClosed {
    /// The connection's id.
    id: String,
    /// False if no node has it.
    closed: bool,
}

/// The vhosts that the caller may use.
#[derive(Serialize, ToSchema)]
struct Vhosts {
    /// Sorted by name.
    vhosts: Vec<Vhost>,
}

/// A vhost.
#[derive(Serialize, ToSchema)]
struct Vhost {
    /// Its name.
    name: String,
}

/// A vhost that exists now.
#[derive(Serialize, ToSchema)]
struct VhostDeclared {
    /// Its name.
    vhost: String,
    /// False if it existed before.
    created: bool,
    #[serde(flatten)]
    position: Position,
}

/// A deleted vhost.
#[derive(Serialize, ToSchema)]
struct VhostDeleted {
    /// Its name.
    vhost: String,
    #[serde(flatten)]
    result: quorate_json::Deleted,
}

/// A RabbitMQ definitions file. The items have the fields of RabbitMQ's format.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it only describes the file, which is passed on as text")]
struct DefinitionsFile {
    /// All vhosts.
    vhosts: Vec<BTreeMap<String, serde_json::Value>>,
    /// With their password hashes.
    users: Vec<BTreeMap<String, serde_json::Value>>,
    /// Of each user in each vhost.
    permissions: Vec<BTreeMap<String, serde_json::Value>>,
    /// Without the operator policies.
    policies: Vec<BTreeMap<String, serde_json::Value>>,
    /// Of each user on each topic exchange.
    topic_permissions: Vec<BTreeMap<String, serde_json::Value>>,
    /// Those of vhosts.
    parameters: Vec<BTreeMap<String, serde_json::Value>>,
    /// Those of the cluster.
    global_parameters: Vec<BTreeMap<String, serde_json::Value>>,
    /// Of all vhosts.
    exchanges: Vec<BTreeMap<String, serde_json::Value>>,
    /// Without their messages.
    queues: Vec<BTreeMap<String, serde_json::Value>>,
    /// To queues and to exchanges.
    bindings: Vec<BTreeMap<String, serde_json::Value>>,
}

pub(super) fn routes() -> Routes {
    routes! {
        cluster_status as STATUS,
        add_node as ADD_NODE,
        switch_voters as SWITCH_VOTERS,
        remove_node as REMOVE_NODE,
        safe_to_stop as SAFE_TO_STOP,
        transfer_leader as TRANSFER_LEADER,
        snapshot as SNAPSHOT,
        backup as BACKUP untyped,
        export_definitions as EXPORT_DEFINITIONS untyped,
        import_definitions as IMPORT_DEFINITIONS,
        list_connections as LIST_CONNECTIONS,
        close_connection as CLOSE_CONNECTIONS,
        list_vhosts as LIST_VHOSTS,
        add_vhost as DECLARE_VHOST,
        delete_vhost as DELETE_VHOST,
    }
}

/// Show every node. It needs no leader.
#[utoipa::path(get, path = "/api/v1/cluster")]
async fn cluster_status(ClusterCaller(client): ClusterCaller) -> Answer<ClusterStatus> {
    let answers = client.cluster().details_all().await;
    match answers.first() {
        Some((_, Err(error))) if answers.iter().all(|(_, answer)| answer.is_err()) => {
            Err(error.clone().into())
        }
        _ => Ok(Json(quorate_json::cluster_status(&answers))),
    }
}

/// Add a node, and wait until it is a voter and all shards have their replicas.
#[utoipa::path(post, path = "/api/v1/cluster/nodes", request_body = NewNode)]
async fn add_node(
    ClusterCaller(client): ClusterCaller,
    Input(NewNode {
        peer_address,
        standby,
    }): Input<NewNode>,
) -> Answer<NodeAdded> {
    let cluster = client.with_timeout(COPY_WITHIN).cluster();
    let node_id = match standby {
        true => cluster.add_standby(&peer_address).await?,
        false => cluster.add(&peer_address).await?,
    };
    Ok(Json(NodeAdded {
        node_id: node_id.to_string(),
        peer_address,
    }))
}

/// Begin to make these members the voters, and all others standbys. The cluster's status shows a running switch.
#[utoipa::path(post, path = "/api/v1/cluster/switch", request_body = NewVoters)]
async fn switch_voters(
    ClusterCaller(client): ClusterCaller,
    Input(NewVoters { nodes, force }): Input<NewVoters>,
) -> Answer<SwitchStarted> {
    let status = client.cluster().status().await?;
    let ids = nodes
        .iter()
        .map(|node| find_member(node, &status))
        .collect::<Result<Vec<_>>>()?;
    client.cluster().force(force).switch(ids.iter().copied()).await?;
    let node_ids = ids.iter().map(u64::to_string).collect();
    Ok(Json(SwitchStarted { node_ids }))
}

/// Remove a member, by its id, its name or its client address. Its replicas of shards move first. If that takes more
/// than a few seconds, the status is 504 and the removal goes on; the list of placements shows its progress.
#[utoipa::path(delete, path = "/api/v1/cluster/nodes/{node}", params(SkipCheck))]
async fn remove_node(
    ClusterCaller(client): ClusterCaller,
    Path(node): Path<String>,
    Query(SkipCheck { force }): Query<SkipCheck>,
) -> Answer<NodeRemoved> {
    let node_id = member_id(&client, &node).await?;
    client
        .cluster()
        .force(force == Some(true))
        .remove(node_id)
        .await?;
    Ok(Json(NodeRemoved {
        node_id: node_id.to_string(),
    }))
}

/// Check whether the other nodes can serve all that is served now without a member. It needs no leader.
#[utoipa::path(get, path = "/api/v1/cluster/nodes/{node}/safe-to-stop")]
async fn safe_to_stop(ClusterCaller(client): ClusterCaller, Path(node): Path<String>) -> Answer<SafeToStop> {
    let status = quorate_json::latest_status(client.cluster().details_all().await)?;
    let node_id = find_member(&node, &status)?;
    let groups = client.cluster().critical_groups(node_id).await?;
    Ok(Json(SafeToStop::new(node_id, &groups)))
}

/// Transfer leadership to the given member, or to the most up-to-date one.
#[utoipa::path(post, path = "/api/v1/cluster/transfer-leader", request_body = ChosenNode)]
async fn transfer_leader(
    ClusterCaller(client): ClusterCaller,
    Input(ChosenNode { node }): Input<ChosenNode>,
) -> Answer<Leader> {
    let to = match node {
        Some(node) => Some(member_id(&client, &node).await?),
        None => None,
    };
    let leader = client.cluster().transfer_leader(to).await?;
    Ok(Json(leader))
}

/// Write a snapshot on one member, or on all.
#[utoipa::path(post, path = "/api/v1/cluster/snapshot", request_body = ChosenNode)]
async fn snapshot(
    ClusterCaller(client): ClusterCaller,
    Input(ChosenNode { node }): Input<ChosenNode>,
) -> Answer<Snapshots> {
    let mut members = client.cluster().status().await?.members;
    if let Some(node) = node {
        let node_id = member_id(&client, &node).await?;
        members.retain(|member| member.node_id == node_id);
    }
    let mut snapshots = Vec::new();
    for member in members {
        let address = member.client_address;
        snapshots.push(
            match client
                .with_timeout(COPY_WITHIN)
                .cluster()
                .snapshot(&address)
                .await
            {
                Ok(snapshot_index) => SnapshotResult::Written {
                    address,
                    snapshot_index,
                },
                Err(error @ Error::Refused(_)) if snapshots.is_empty() => return Err(error.into()),
                Err(error) => SnapshotResult::Failed(FailedNode {
                    address,
                    error: error.to_string(),
                }),
            },
        );
    }
    Ok(Json(Snapshots { snapshots }))
}

/// Download a backup, for `quorate serve --restore`. If it fails midway, the connection breaks.
/// The header `quorate-skipped-shards` lists the shards that it leaves out.
#[utoipa::path(post, path = "/api/v1/cluster/backup", params(BackupInput), responses((status = 200, description = "The file.", content_type = "application/octet-stream")))]
async fn backup(
    ClusterCaller(client): ClusterCaller,
    Query(input): Query<BackupInput>,
) -> Result<impl IntoResponse> {
    let cluster = client.with_timeout(COPY_WITHIN).cluster();
    let mut backup = match input.skip_unavailable {
        true => cluster.backup_available().await?,
        false => cluster.backup().await?,
    };
    let first = backup.next().await?;
    let skipped = first
        .iter()
        .flat_map(|part| &part.skipped_shards)
        .map(u32::to_string);
    let skipped = Some(Vec::from_iter(skipped).join(",")).filter(|list| !list.is_empty());
    let parts = stream::try_unfold((first, backup), |(first, mut backup)| async {
        let part = if first.is_some() {
            first
        } else {
            backup.next().await?
        };
        Ok::<_, Error>(part.map(|part| (part.data, (None, backup))))
    });
    Ok((
        [(header::CONTENT_TYPE, "application/octet-stream")],
        skipped.map(|list| [("quorate-skipped-shards", list)]),
        Body::from_stream(parts),
    ))
}

/// Download all vhosts as a RabbitMQ definitions file.
#[utoipa::path(get, path = "/api/v1/definitions", responses((status = 200, description = "The file.", body = DefinitionsFile)))]
async fn export_definitions(ClusterCaller(client): ClusterCaller) -> Result<impl IntoResponse> {
    let definitions = client.with_timeout(COPY_WITHIN).export_definitions().await?;
    Ok(([(header::CONTENT_TYPE, "application/json")], definitions.json))
}

/// Import a RabbitMQ definitions file.
#[utoipa::path(post, path = "/api/v1/definitions", params(DryRun), request_body = Object)]
async fn import_definitions(
    ClusterCaller(client): ClusterCaller,
    Query(DryRun { dry_run }): Query<DryRun>,
    Raw(file): Raw,
) -> Answer<ImportReport> {
    let json = str::from_utf8(&file).map_err(|_| Problem::invalid("the file is not UTF-8"))?;
    let report = client
        .with_timeout(COPY_WITHIN)
        .import_definitions(json.trim_start_matches('\u{feff}'), dry_run)
        .await?;
    Ok(Json(quorate_json::import_report(&report, dry_run)))
}

/// List the connections of all nodes.
#[utoipa::path(get, path = "/api/v1/connections", params(Details, VhostFilter))]
async fn list_connections(
    ClusterCaller(client): ClusterCaller,
    Query(Details { details, id }): Query<Details>,
    only: VhostFilter,
) -> Answer<ConnectionList> {
    let mut all = match details {
        true => client.list_connection_details().await?,
        false => client.list_connections().await?,
    };
    all.connections
        .retain(|it| only.matches(&it.vhost) && id.as_ref().is_none_or(|id| *id == it.id));
    Ok(Json((&all).into()))
}

/// Close a connection to any node. `closed` is false if no node has it.
#[utoipa::path(delete, path = "/api/v1/connections/{id}", params(CloseReason))]
async fn close_connection(
    ClusterCaller(client): ClusterCaller,
    Path(id): Path<String>,
    Query(CloseReason { reason }): Query<CloseReason>,
) -> Answer<ConnectionClosed> {
    let closed = client
        .close_connections(std::slice::from_ref(&id), &reason)
        .await?;
    Ok(Json(ConnectionClosed {
        id,
        closed: !closed.is_empty(),
    }))
}

/// List the vhosts that the caller may use.
#[utoipa::path(get, path = "/api/v1/vhosts")]
async fn list_vhosts(ClusterCaller(client): ClusterCaller) -> Answer<Vhosts> {
    let names = client.list_vhosts().await?.into_iter();
    Ok(Json(Vhosts {
        vhosts: names.map(|name| Vhost { name }).collect(),
    }))
}

/// Create a vhost, unless it exists.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}")]
async fn add_vhost(ClusterCaller(client): ClusterCaller, Path(name): Path<String>) -> Answer<VhostDeclared> {
    let declared = client.declare_vhost(&name).await?;
    Ok(Json(VhostDeclared {
        vhost: name,
        created: declared.created,
        position: declared.commit,
    }))
}

/// Delete a vhost with its queues and exchanges.
#[utoipa::path(delete, path = "/api/v1/vhosts/{name}", params(Force))]
async fn delete_vhost(
    ClusterCaller(client): ClusterCaller,
    Path(name): Path<String>,
    Query(Force { force }): Query<Force>,
) -> Answer<VhostDeleted> {
    let call = client.delete_vhost(&name);
    let call = call.with_flag(force == Some(true), DeleteVhost::force);
    let result = call.send_with_partial().await?.into();
    Ok(Json(VhostDeleted { vhost: name, result }))
}

async fn member_id(client: &Client, node: &str) -> Result<u64> {
    find_member(node, &client.cluster().status().await?)
}

fn find_member(node: &str, status: &NodeStatus) -> Result<u64> {
    quorate_json::member_id(node, status).ok_or_else(|| {
        Problem::invalid(format_args!(
            "no single member is called {node:?}; GET /api/v1/cluster lists them"
        ))
    })
}
