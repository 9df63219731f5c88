//! The `Admin` service: vhosts, policies, schedules, users, permissions, connections and consumers.

use std::collections::BTreeSet;

use quorate_node::types::{TokenName, TopicPermissions};
use quorate_proto::v1;
use quorate_rabbitmq::definitions::{self, Exported, Report};
use tonic::Request;

use crate::service::{Answer, Service, unary};
use crate::{answer_size, convert, issuers, monitoring, queues, schedules};

/// Maximum bytes of connections with their details in one response: about 100,000 with one channel each.
const CONNECTION_DETAILS_BYTES_MAX: usize = 64 << 20;

#[tonic::async_trait]
impl v1::admin_server::Admin for Service {
    unary! {
        answer:
        set_schedule(SetScheduleRequest) -> SetScheduleResponse = schedules::set;
        delete_schedule(DeleteScheduleRequest) -> DeleteScheduleResponse = schedules::delete;
        pause_schedule(PauseScheduleRequest) -> PauseScheduleResponse = schedules::pause;
        run_schedule(RunScheduleRequest) -> RunScheduleResponse = schedules::run;
        get_schedule(GetScheduleRequest) -> GetScheduleResponse = schedules::get;
        list_schedules(ListSchedulesRequest) -> ListSchedulesResponse = schedules::list;
        list_consumers(ListConsumersRequest) -> ListConsumersResponse = queues::list_consumers;
        list_queue_activity(ListQueueActivityRequest) -> ListQueueActivityResponse = monitoring::queue_activity;
    }

    unary! {
        answer_without_vhost:
        set_issuer(SetIssuerRequest) -> SetIssuerResponse = issuers::set;
        delete_issuer(DeleteIssuerRequest) -> DeleteIssuerResponse = issuers::delete;
        map_issuer_claim(MapIssuerClaimRequest) -> MapIssuerClaimResponse = issuers::map;
        list_issuers(ListIssuersRequest) -> ListIssuersResponse = issuers::list;
        explain_token(ExplainTokenRequest) -> ExplainTokenResponse = issuers::explain;
    }

    async fn declare_vhost(
        &self,
        request: Request<v1::DeclareVhostRequest>,
    ) -> Answer<v1::DeclareVhostResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let name = convert::vhost_name(&request.name)?;
            let (position, created) = broker.declare_vhost(id, name).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::DeclareVhostResponse { commit, created })
        })
        .await
    }

    async fn delete_vhost(
        &self,
        request: Request<v1::DeleteVhostRequest>,
    ) -> Answer<v1::DeleteVhostResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let name = convert::vhost_name(&request.name)?;
            let (position, (deleted, partial)) = broker.delete_vhost(id, name, !request.force).await?;
            Ok(v1::DeleteVhostResponse {
                commit: Some(convert::commit(position, broker.wall_offset())),
                deleted,
                partial: partial.map(convert::partial),
            })
        })
        .await
    }

    async fn list_vhosts(&self, request: Request<v1::ListVhostsRequest>) -> Answer<v1::ListVhostsResponse> {
        self.answer_without_vhost(request, |broker, _| async move {
            let (read_index, names) = broker.vhosts().await?;
            let names = names.iter().map(ToString::to_string).collect();
            Ok(v1::ListVhostsResponse { names, read_index })
        })
        .await
    }

    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> Answer<v1::SetPolicyResponse> {
        self.answer(request, |broker, vhost, request| async move {
            let id = convert::request_id(request.request_id)?;
            let policy = convert::policy(vhost, &request.policy.unwrap_or_default())?;
            let (position, created) = broker.set_policy(id, policy).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::SetPolicyResponse { commit, created })
        })
        .await
    }

    async fn clear_policy(
        &self,
        request: Request<v1::ClearPolicyRequest>,
    ) -> Answer<v1::ClearPolicyResponse> {
        self.answer(request, |broker, vhost, request| async move {
            let id = convert::request_id(request.request_id)?;
            let policy = convert::policy_id(vhost, &request.name, request.operator)?;
            let (position, existed) = broker.clear_policy(id, policy).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::ClearPolicyResponse { commit, existed })
        })
        .await
    }

    async fn list_policies(
        &self,
        request: Request<v1::ListPoliciesRequest>,
    ) -> Answer<v1::ListPoliciesResponse> {
        self.answer(request, |broker, vhost, _| async move {
            let (read_index, all) = broker.policies().await?;
            let in_vhost = all.iter().filter(|policy| policy.id.vhost == vhost);
            let policies = in_vhost.map(|policy| convert::policy_info(policy)).collect();
            Ok(v1::ListPoliciesResponse { policies, read_index })
        })
        .await
    }

    async fn put_user(&self, request: Request<v1::PutUserRequest>) -> Answer<v1::PutUserResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let (name, role) = (convert::user_name(&request.name)?, convert::role(request.role)?);
            let password = Some(&request.password[..]).filter(|password| !password.is_empty());
            let (position, ()) = if request.exists {
                broker.update_user(id, name, password, role).await?
            } else {
                broker
                    .add_user(id, name, password, role.unwrap_or_default())
                    .await?
            };
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::PutUserResponse { commit })
        })
        .await
    }

    async fn delete_user(&self, request: Request<v1::DeleteUserRequest>) -> Answer<v1::DeleteUserResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let (position, ()) = broker.delete_user(id, convert::user_name(&request.name)?).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::DeleteUserResponse { commit })
        })
        .await
    }

    async fn set_permissions(
        &self,
        request: Request<v1::SetPermissionsRequest>,
    ) -> Answer<v1::SetPermissionsResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let (user, vhost) = (
                convert::user_name(&request.user)?,
                convert::vhost_name(&request.vhost)?,
            );
            let permissions = request.permissions.map(convert::permissions);
            let (position, ()) = broker.set_permissions(id, user, vhost, permissions).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::SetPermissionsResponse { commit })
        })
        .await
    }

    async fn set_topic_permissions(
        &self,
        request: Request<v1::SetTopicPermissionsRequest>,
    ) -> Answer<v1::SetTopicPermissionsResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let user = convert::user_name(&request.user)?;
            let exchange = convert::exchange_name(&convert::vhost_name(&request.vhost)?, &request.exchange)?;
            let permissions = request
                .permissions
                .map(|v1::TopicPermissions { write, read }| TopicPermissions { write, read });
            let (position, ()) = broker
                .set_topic_permissions(id, user, exchange, permissions)
                .await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::SetTopicPermissionsResponse { commit })
        })
        .await
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Answer<v1::CreateTokenResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let (user, name) = (
                convert::user_name(&request.user)?,
                convert::named("name", &request.name, TokenName::new)?,
            );
            let (position, token) = broker
                .add_token(user, name, convert::nonzero(request.ttl_ms))
                .await?;
            Ok(v1::CreateTokenResponse {
                commit: Some(convert::commit(position, broker.wall_offset())),
                token: token.0,
            })
        })
        .await
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Answer<v1::RevokeTokenResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let (user, name) = (
                convert::user_name(&request.user)?,
                convert::named("name", &request.name, TokenName::new)?,
            );
            let (position, ()) = broker.revoke_token(id, user, name).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::RevokeTokenResponse { commit })
        })
        .await
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> Answer<v1::SetQuotaResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let (owner, quota) = convert::quota(request.quota)?;
            let (position, ()) = broker.set_quota(id, owner, quota).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::SetQuotaResponse { commit })
        })
        .await
    }

    async fn set_auth(&self, request: Request<v1::SetAuthRequest>) -> Answer<v1::SetAuthResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let (position, ()) = broker.set_auth_enabled(id, request.enabled).await?;
            let commit = Some(convert::commit(position, broker.wall_offset()));
            Ok(v1::SetAuthResponse { commit })
        })
        .await
    }

    async fn describe_access(
        &self,
        request: Request<v1::DescribeAccessRequest>,
    ) -> Answer<v1::DescribeAccessResponse> {
        self.answer_without_vhost(request, |broker, _| async move {
            let (read_index, view) = broker.access().await?;
            Ok(convert::access(read_index, view, broker.wall_offset()))
        })
        .await
    }

    async fn list_connections(
        &self,
        request: Request<v1::ListConnectionsRequest>,
    ) -> Answer<v1::ListConnectionsResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let info = |connection| convert::connection_info(broker.node_id(), connection);
            let wanted =
                BTreeSet::from_iter(request.sessions.into_iter().map(quorate_node::types::SessionId));
            let all = broker.local_connections(&wanted, request.details)?;
            let bytes_max = match request.details {
                true => CONNECTION_DETAILS_BYTES_MAX,
                false => answer_size::ITEMS_BYTES_MAX,
            };
            let count = all.len();
            let connections = Vec::from_iter(all.map(info).take_while(answer_size::fits_within(bytes_max)));
            let omitted = (count - connections.len()) as u64;
            Ok(v1::ListConnectionsResponse { connections, omitted })
        })
        .await
    }

    async fn close_connections(
        &self,
        request: Request<v1::CloseConnectionsRequest>,
    ) -> Answer<v1::CloseConnectionsResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let closed = broker.close_connections(&request.ids, &request.reason).await?;
            Ok(v1::CloseConnectionsResponse { closed })
        })
        .await
    }

    async fn preview_route(
        &self,
        request: Request<v1::PreviewRouteRequest>,
    ) -> Answer<v1::PreviewRouteResponse> {
        self.answer(request, |broker, vhost, request| async move {
            let exchange = convert::exchange_name(&vhost, &request.exchange)?;
            let (queues, exchanges) = broker
                .preview_route(&exchange, &request.routing_key, &request.headers)
                .await?;
            Ok(v1::PreviewRouteResponse {
                queues: queues.iter().map(ToString::to_string).collect(),
                exchanges: exchanges.iter().map(ToString::to_string).collect(),
            })
        })
        .await
    }

    async fn list_findings(
        &self,
        request: Request<v1::ListFindingsRequest>,
    ) -> Answer<v1::ListFindingsResponse> {
        self.answer_without_vhost(request, |broker, _| monitoring::findings(broker))
            .await
    }

    async fn get_history(&self, request: Request<v1::GetHistoryRequest>) -> Answer<v1::GetHistoryResponse> {
        let v1::GetHistoryRequest { queue, range } = request.get_ref().clone();
        let Some(queue) = queue else {
            let of_all = |broker, _| monitoring::history(broker, None, range);
            return self.answer_without_vhost(request, of_all).await;
        };
        self.answer(request, |broker, vhost, _| async move {
            monitoring::history(broker, Some(convert::queue_name(&vhost, &queue)?), range).await
        })
        .await
    }

    async fn list_events(&self, request: Request<v1::ListEventsRequest>) -> Answer<v1::ListEventsResponse> {
        self.answer_without_vhost(request, |broker, _| async move { monitoring::events(&broker) })
            .await
    }

    async fn import_definitions(
        &self,
        request: Request<v1::ImportDefinitionsRequest>,
    ) -> Answer<v1::ImportDefinitionsResponse> {
        self.answer(request, |broker, vhost, request| async move {
            let Report { counts, notes } =
                definitions::import(&broker, vhost, request.json, request.dry_run).await?;
            let counts = counts.into_iter().map(|it| v1::DefinitionCounts {
                kind: it.kind.to_owned(),
                created: it.created,
                updated: it.updated,
                unchanged: it.unchanged,
                skipped: it.skipped,
            });
            Ok(v1::ImportDefinitionsResponse {
                counts: counts.collect(),
                notes,
            })
        })
        .await
    }

    async fn export_definitions(
        &self,
        request: Request<v1::ExportDefinitionsRequest>,
    ) -> Answer<v1::ExportDefinitionsResponse> {
        self.answer_without_vhost(request, |broker, _| async move {
            let Exported { json, notes } = Box::pin(definitions::export(&broker)).await?;
            Ok(v1::ExportDefinitionsResponse { json, notes })
        })
        .await
    }
}
