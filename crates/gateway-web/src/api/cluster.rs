//! Nodes, vhosts and connections.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::header;
use axum::response::IntoResponse;
use futures_util::stream;
use quorate_client::{Client, DeleteVhost, Error};
use serde::Deserialize;
use serde_json::json;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use super::{Answer, Routes, changed, listed};
use crate::caller::ClusterCaller;
use crate::input::{Input, Query, Raw, With as _};
use crate::problem::{Problem, Result};

/// The timeout of operations that copy the whole state.
const COPY_WITHIN: Duration = Duration::from_secs(300);

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewNode {
    /// `host:port` of the peer port of a node that waits.
    peer_address: String,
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
#[into_params(parameter_in = Query)]
struct Details {
    /// Also the client properties and the channels of AMQP connections.
    #[serde(default)]
    details: bool,
}

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(cluster_status))
        .routes(routes!(add_node))
        .routes(routes!(remove_node))
        .routes(routes!(transfer_leader))
        .routes(routes!(snapshot))
        .routes(routes!(backup))
        .routes(routes!(export_definitions, import_definitions))
        .routes(routes!(list_connections))
        .routes(routes!(close_connection))
        .routes(routes!(list_vhosts))
        .routes(routes!(add_vhost, delete_vhost))
}

/// Show every node. It needs no leader.
#[utoipa::path(get, path = "/api/v1/cluster")]
async fn cluster_status(ClusterCaller(client): ClusterCaller) -> Answer {
    let answers = client.cluster().details_all().await;
    match answers.first() {
        Some((_, Err(error))) if answers.iter().all(|(_, answer)| answer.is_err()) => {
            Err(error.clone().into())
        }
        _ => Ok(Json(quorate_json::cluster_status(&answers))),
    }
}

/// Add a node, and wait until it is a voter.
#[utoipa::path(post, path = "/api/v1/cluster/nodes", request_body = NewNode)]
async fn add_node(
    ClusterCaller(client): ClusterCaller,
    Input(NewNode { peer_address }): Input<NewNode>,
) -> Answer {
    let node_id = client
        .with_timeout(COPY_WITHIN)
        .cluster()
        .add(&peer_address)
        .await?;
    Ok(Json(
        json!({ "node_id": node_id.to_string(), "peer_address": peer_address }),
    ))
}

/// Remove a member, by its id, its name or its client address.
#[utoipa::path(delete, path = "/api/v1/cluster/nodes/{node}")]
async fn remove_node(ClusterCaller(client): ClusterCaller, Path(node): Path<String>) -> Answer {
    let node_id = member_id(&client, &node).await?;
    client.cluster().remove(node_id).await?;
    Ok(Json(json!({ "node_id": node_id.to_string() })))
}

/// Transfer leadership to the given member, or to the most up-to-date one.
#[utoipa::path(post, path = "/api/v1/cluster/transfer-leader", request_body = ChosenNode)]
async fn transfer_leader(
    ClusterCaller(client): ClusterCaller,
    Input(ChosenNode { node }): Input<ChosenNode>,
) -> Answer {
    let to = match node {
        Some(node) => Some(member_id(&client, &node).await?),
        None => None,
    };
    let leader = client.cluster().transfer_leader(to).await?;
    Ok(Json(
        json!({ "node_id": leader.node_id.to_string(), "client_address": leader.client_address }),
    ))
}

/// Write a snapshot on one member, or on all.
#[utoipa::path(post, path = "/api/v1/cluster/snapshot", request_body = ChosenNode)]
async fn snapshot(
    ClusterCaller(client): ClusterCaller,
    Input(ChosenNode { node }): Input<ChosenNode>,
) -> Answer {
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
                Ok(index) => json!({ "address": address, "snapshot_index": index }),
                Err(error @ Error::Refused(_)) => return Err(error.into()),
                Err(error) => json!({ "address": address, "error": error.to_string() }),
            },
        );
    }
    listed("snapshots", snapshots)
}

/// Download a backup, for `quorate serve --restore`. If it fails midway, the connection breaks.
#[utoipa::path(post, path = "/api/v1/cluster/backup", responses((status = 200, description = "The file.", content_type = "application/octet-stream")))]
async fn backup(ClusterCaller(client): ClusterCaller) -> Result<impl IntoResponse> {
    let backup = client.with_timeout(COPY_WITHIN).cluster().backup().await?;
    let parts = stream::try_unfold(backup, |mut backup| async {
        Ok::<_, Error>(backup.next().await?.map(|part| (part.data, backup)))
    });
    Ok((
        [(header::CONTENT_TYPE, "application/octet-stream")],
        Body::from_stream(parts),
    ))
}

/// Download all vhosts as a RabbitMQ definitions file.
#[utoipa::path(get, path = "/api/v1/definitions")]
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
) -> Answer {
    let json = str::from_utf8(&file).map_err(|_| Problem::invalid("the file is not UTF-8"))?;
    let report = client
        .with_timeout(COPY_WITHIN)
        .import_definitions(json.trim_start_matches('\u{feff}'), dry_run)
        .await?;
    Ok(Json(quorate_json::import_report(&report, dry_run)))
}

/// List the connections of all nodes.
#[utoipa::path(get, path = "/api/v1/connections", params(Details))]
async fn list_connections(
    ClusterCaller(client): ClusterCaller,
    Query(Details { details }): Query<Details>,
) -> Answer {
    let all = match details {
        true => client.list_connection_details().await?,
        false => client.list_connections().await?,
    };
    Ok(Json(quorate_json::connections(&all)))
}

/// Close a connection to any node. `closed` is false if no node has it.
#[utoipa::path(delete, path = "/api/v1/connections/{id}", params(CloseReason))]
async fn close_connection(
    ClusterCaller(client): ClusterCaller,
    Path(id): Path<String>,
    Query(CloseReason { reason }): Query<CloseReason>,
) -> Answer {
    let closed = client
        .close_connections(std::slice::from_ref(&id), &reason)
        .await?;
    Ok(Json(json!({ "id": id, "closed": !closed.is_empty() })))
}

/// List the vhosts that the caller may use.
#[utoipa::path(get, path = "/api/v1/vhosts")]
async fn list_vhosts(ClusterCaller(client): ClusterCaller) -> Answer {
    listed(
        "vhosts",
        client
            .list_vhosts()
            .await?
            .iter()
            .map(|name| json!({ "name": name })),
    )
}

/// Create a vhost, unless it exists.
#[utoipa::path(put, path = "/api/v1/vhosts/{name}")]
async fn add_vhost(ClusterCaller(client): ClusterCaller, Path(name): Path<String>) -> Answer {
    let declared = client.declare_vhost(&name).await?;
    changed(
        json!({ "vhost": name, "created": declared.created }),
        &declared.commit,
    )
}

/// Delete a vhost with its queues and exchanges.
#[utoipa::path(delete, path = "/api/v1/vhosts/{name}", params(Force))]
async fn delete_vhost(
    ClusterCaller(client): ClusterCaller,
    Path(name): Path<String>,
    Query(Force { force }): Query<Force>,
) -> Answer {
    let deleted = client
        .delete_vhost(&name)
        .with_flag(force == Some(true), DeleteVhost::force)
        .send()
        .await?;
    changed(
        json!({ "vhost": name, "deleted": deleted.count }),
        &deleted.commit,
    )
}

async fn member_id(client: &Client, node: &str) -> Result<u64> {
    let found = quorate_json::member_id(node, &client.cluster().status().await?);
    found.ok_or_else(|| {
        Problem::invalid(format_args!(
            "no single member is called {node:?}; GET /api/v1/cluster lists them"
        ))
    })
}
