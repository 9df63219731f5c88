//! Status, membership changes, snapshots, backups and resource usage.

use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_node::metrics::Usage;
use quorate_node::monitoring;
use quorate_node::panics;
use quorate_node::types::{NodeId, Role};
use quorate_node::{Backup, Broker, BrokerError};
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::addresses::Addresses;
use crate::caller::Caller;
use crate::error;
use crate::service::Answer;

pub(crate) type BackupStream = ReceiverStream<Result<v1::BackupResponse, Status>>;

const BACKUP_PART_BYTES: usize = 1024 * 1024;
/// A client that reads nothing of a backup for this long is cut off.
const BACKUP_STALL: Duration = Duration::from_secs(30);

pub(crate) async fn status(request: Request<v1::StatusRequest>) -> Answer<v1::StatusResponse> {
    let (addresses, broker) = (Addresses::of(&request), Caller::broker(&request)?);
    let status = broker.status();
    let leader = status.leader.as_ref();
    let members = status
        .members
        .iter()
        .map(|member| v1::Member {
            node_id: member.node_id.0,
            name: member.name.clone(),
            client_address: addresses.translate(&member.client_address),
            peer_address: member.peer_address.clone(),
            voter: member.voter,
            matched_index: member.matched_index,
            leader: leader.is_some_and(|leader| leader.node_id == member.node_id),
        })
        .collect();
    let not_ready = broker.can_serve().err();
    let findings = monitoring::node_findings(&broker)
        .into_iter()
        .map(|finding| v1::NodeFinding {
            kind: finding.kind.name().to_owned(),
            problem: finding.problem,
            repair: finding.kind.repair().to_owned(),
        });
    let sites = broker.sites();
    let zone_risks = sites.zone_risks.into_iter().map(|risk| v1::ZoneRisk {
        zone: risk.zone,
        shards: risk.shards.iter().map(|shard| shard.0.into()).collect(),
        problem: risk.problem,
        repair: risk.repair.to_owned(),
    });
    let standbys = sites.standbys.into_iter().map(|standby| v1::StandbyInfo {
        node_id: standby.node.0,
        name: standby.name,
        up: standby.is_up,
        behind_ms: standby
            .behind
            .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        behind_bytes: standby.behind_bytes,
    });
    Ok(Response::new(v1::StatusResponse {
        zone: sites.zone.map_or_default(|zone| zone.to_string()),
        zone_risks: zone_risks.collect(),
        standbys: standbys.collect(),
        switching_to_node_ids: sites.switching_to.iter().map(|node| node.0).collect(),
        cluster_id: status.cluster_id.map_or_else(String::new, |id| hex(&id)),
        node_id: status.node_id.0,
        role: status.role.to_string(),
        term: status.term,
        leader: leader.map(|leader| error::address(leader, &addresses)),
        last_log_index: status.last_log_index,
        last_log_term: status.last_log_term,
        committed_index: status.committed_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        purged_index: status.purged_index,
        state_index: status.state_index,
        state_hash: format!("{:032x}", status.state_hash),
        cluster_time_ms: broker.wall_time().0,
        log_bytes: status.log_bytes,
        disk_bytes: status.disk_bytes,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: u64::try_from(status.uptime.as_millis()).unwrap_or(u64::MAX),
        machine_version: status.machine_version.0.into(),
        machine_version_max: status.machine_version_max.0.into(),
        diverged: status.diverged.map(|found| found.to_string()),
        catching_up: not_ready.is_none().then(|| broker.caught_up().err()).flatten(),
        not_ready,
        findings: findings.collect(),
        alarm: status.alarm,
        queue_settings: crate::convert::QUEUE_SETTINGS
            .iter()
            .map(|&name| name.to_owned())
            .collect(),
        members,
        quorum_ack_age_ms: status
            .quorum_ack_age
            .map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        disk: status
            .disk
            .into_iter()
            .map(|part| v1::DiskUse {
                part: part.name.to_owned(),
                disk_bytes: part.disk_bytes,
                live_bytes: part.live_bytes,
            })
            .collect(),
    }))
}

pub(crate) async fn add_node(request: Request<v1::AddNodeRequest>) -> Answer<v1::AddNodeResponse> {
    let (addresses, broker) = (Addresses::of(&request), Caller::broker(&request)?);
    let v1::AddNodeRequest { peer_address, force } = request.into_inner();
    let node = broker
        .add_node(&peer_address, force)
        .await
        .map_err(|error| error::status(&error, &addresses))?
        .map_err(|error| error::membership(&error, &addresses))?;
    Ok(Response::new(v1::AddNodeResponse { node_id: node.0 }))
}

pub(crate) async fn add_standby(request: Request<v1::AddStandbyRequest>) -> Answer<v1::AddStandbyResponse> {
    let (addresses, broker) = (Addresses::of(&request), Caller::broker(&request)?);
    let node = broker
        .add_standby(&request.into_inner().peer_address)
        .await
        .map_err(|error| error::status(&error, &addresses))?
        .map_err(|error| error::membership(&error, &addresses))?;
    Ok(Response::new(v1::AddStandbyResponse { node_id: node.0 }))
}

pub(crate) async fn switch_voters(
    broker: Broker,
    request: v1::SwitchVotersRequest,
) -> Result<v1::SwitchVotersResponse, BrokerError> {
    broker
        .switch_voters(request.node_ids.into_iter().map(NodeId).collect(), request.force)
        .await?;
    Ok(v1::SwitchVotersResponse {})
}

pub(crate) async fn remove_node(request: Request<v1::RemoveNodeRequest>) -> Answer<v1::RemoveNodeResponse> {
    let (addresses, broker) = (Addresses::of(&request), Caller::broker(&request)?);
    let v1::RemoveNodeRequest { node_id, force } = request.into_inner();
    broker
        .remove_node(NodeId(node_id), force)
        .await
        .map_err(|error| error::status(&error, &addresses))?
        .map_err(|error| error::membership(&error, &addresses))?;
    Ok(Response::new(v1::RemoveNodeResponse {}))
}

pub(crate) async fn keep_node(
    broker: Broker,
    request: v1::KeepNodeRequest,
) -> Result<v1::KeepNodeResponse, BrokerError> {
    broker.keep_node(NodeId(request.node_id)).await?;
    Ok(v1::KeepNodeResponse {})
}

pub(crate) async fn safe_to_stop(
    broker: Broker,
    request: v1::SafeToStopRequest,
) -> Result<v1::SafeToStopResponse, BrokerError> {
    let critical = broker.critical_groups(NodeId(request.node_id)).await?;
    let groups = critical.iter().map(|group| v1::CriticalGroup {
        shard: group.shard.0.into(),
        problem: group.problem.clone(),
    });
    Ok(v1::SafeToStopResponse {
        safe: critical.is_empty(),
        critical_groups: groups.collect(),
    })
}

pub(crate) async fn transfer_leader(
    request: Request<v1::TransferLeaderRequest>,
) -> Answer<v1::TransferLeaderResponse> {
    let (addresses, broker) = (Addresses::of(&request), Caller::broker(&request)?);
    let to = match request.into_inner().to {
        0 => None,
        id => Some(NodeId(id)),
    };
    broker
        .transfer_leader(to)
        .await
        .map_err(|error| error::status(&error, &addresses))?
        .map_err(|error| error::membership(&error, &addresses))?;
    // The response names the new leader once this node knows it.
    let leader = match tokio::time::timeout(Duration::from_secs(2), broker.gone()).await {
        Ok(BrokerError::NotLeader(leader)) => Some(error::address(&leader, &addresses)),
        _ => None,
    };
    Ok(Response::new(v1::TransferLeaderResponse { leader }))
}

pub(crate) async fn snapshot(request: Request<v1::SnapshotRequest>) -> Answer<v1::SnapshotResponse> {
    let snapshot_index = Caller::broker(&request)?
        .snapshot()
        .await
        .map_err(|error| error::status(&error, &Addresses::of(&request)))?;
    Ok(Response::new(v1::SnapshotResponse { snapshot_index }))
}

pub(crate) async fn backup(request: Request<v1::BackupRequest>) -> Answer<BackupStream> {
    let broker = Caller::broker(&request)?;
    let backup = broker
        .backup(request.get_ref().skip_unavailable, request.get_ref().from_standby)
        .await;
    let backup = backup.map_err(|error| error::status(&error, &Addresses::of(&request)))?;
    let (answers, stream) = mpsc::channel(2);
    panics::spawn(async move {
        if let Err(status) = send_backup(&broker, backup, &answers).await {
            // No timeout: without the error, the stream would end as if the file were complete.
            #[expect(clippy::let_underscore_must_use, reason = "the client has gone")]
            let _ = answers.send(Err(status)).await;
        }
    });
    Ok(Response::new(ReceiverStream::new(stream)))
}

pub(crate) async fn resources(
    broker: Broker,
    _: v1::ResourcesRequest,
) -> Result<v1::ResourcesResponse, BrokerError> {
    let resources = monitoring::resources(&broker).await?;
    let listeners = broker
        .sockets()
        .listeners()
        .into_iter()
        .map(|listener| v1::ListenerInfo {
            protocol: listener.protocol.to_owned(),
            address: listener.address.to_string(),
            tls: listener.is_tls,
        });
    Ok(v1::ResourcesResponse {
        pid: resources.pid,
        processors: u32::try_from(resources.processors).unwrap_or(u32::MAX),
        run_queue: resources.run_queue as u64,
        open_files: resources.open_files as u64,
        open_files_max: resources.open_files_max,
        resident_bytes: resources.levels.resident_bytes,
        memory_max_bytes: resources.levels.memory_max_bytes,
        memory_alarm: resources.levels.has_memory_alarm,
        disk_free_bytes: resources.levels.disk_free_bytes,
        disk_free_min_bytes: resources.levels.disk_free_min_bytes,
        disk_unknown: !resources.levels.is_disk_known,
        disk_alarm: resources.levels.has_disk_alarm,
        draining: resources.is_draining,
        body_bytes_max: broker.limits().body_bytes as u64,
        listeners: listeners.collect(),
    })
}

pub(crate) async fn usage(request: Request<v1::UsageRequest>) -> Answer<v1::UsageResponse> {
    let allowed = Caller::broker(&request)?.require_role(Role::Monitor);
    allowed.map_err(|error| error::status(&error, &Addresses::default()))?;
    let usage = Usage::read()
        .map_err(|error| Status::unimplemented(format!("this node cannot read /proc: {error}")))?;
    Ok(Response::new(v1::UsageResponse {
        cpu_ms: u64::try_from(usage.cpu.as_millis()).unwrap_or(u64::MAX),
        written_bytes: usage.written_bytes,
        resident_bytes: usage.resident_bytes,
        resident_peak_bytes: usage.resident_peak_bytes,
    }))
}

async fn send_backup(
    broker: &Broker,
    (mut backup, skipped): (Backup, Vec<quorate_node::types::ShardId>),
    answers: &mpsc::Sender<Result<v1::BackupResponse, Status>>,
) -> Result<(), Status> {
    while let Some(part) = backup.parts.next().await {
        let failed = |error| error::status(&BrokerError::Internal(format!("{error}")), &Addresses::default());
        let mut part = part.map_err(failed)?;
        while !part.is_empty() {
            broker
                .require_role(Role::Admin)
                .map_err(|error| error::status(&error, &Addresses::default()))?;
            let answer = v1::BackupResponse {
                data: part.split_to(part.len().min(BACKUP_PART_BYTES)),
                index: backup.index,
                estimated_bytes: backup.estimated_bytes,
                skipped_shards: skipped.iter().map(|shard| shard.0.into()).collect(),
            };
            let sent = answers.send_timeout(Ok(answer), BACKUP_STALL).await;
            sent.map_err(|_| Status::aborted("the client does not read the backup"))?;
        }
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
