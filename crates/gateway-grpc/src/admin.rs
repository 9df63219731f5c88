//! The `Admin` service: vhosts, users, connections and consumers.

use quorate_node::types::{UserName, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use tonic::Request;

use crate::addresses::Addresses;
use crate::service::{Answer, Service, respond};
use crate::{answer_size, convert, queues};

#[tonic::async_trait]
impl v1::admin_server::Admin for Service {
    async fn declare_vhost(
        &self,
        request: Request<v1::DeclareVhostRequest>,
    ) -> Answer<v1::DeclareVhostResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let name = convert::named("vhost", &request.name, VhostName::new)?;
            let (position, created) = broker.declare_vhost(id, name).await?;
            let commit = Some(convert::commit(position));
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
            let name = convert::named("vhost", &request.name, VhostName::new)?;
            let (position, deleted) = broker.delete_vhost(id, name, !request.force).await?;
            let commit = Some(convert::commit(position));
            Ok(v1::DeleteVhostResponse { commit, deleted })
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

    async fn put_user(&self, request: Request<v1::PutUserRequest>) -> Answer<v1::PutUserResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let name = convert::named("user", &request.name, UserName::new)?;
            let (position, ()) = broker
                .put_user(id, name, &request.password, request.exists)
                .await?;
            let commit = Some(convert::commit(position));
            Ok(v1::PutUserResponse { commit })
        })
        .await
    }

    async fn delete_user(&self, request: Request<v1::DeleteUserRequest>) -> Answer<v1::DeleteUserResponse> {
        self.answer_without_vhost(request, |broker, request| async move {
            let id = convert::request_id(request.request_id)?;
            let name = convert::named("user", &request.name, UserName::new)?;
            let (position, ()) = broker.delete_user(id, name).await?;
            let commit = Some(convert::commit(position));
            Ok(v1::DeleteUserResponse { commit })
        })
        .await
    }

    async fn list_users(&self, request: Request<v1::ListUsersRequest>) -> Answer<v1::ListUsersResponse> {
        self.answer_without_vhost(request, |broker, _| async move {
            let (read_index, names) = broker.users().await?;
            let names = names.iter().map(ToString::to_string).collect();
            Ok(v1::ListUsersResponse { names, read_index })
        })
        .await
    }

    async fn list_connections(
        &self,
        request: Request<v1::ListConnectionsRequest>,
    ) -> Answer<v1::ListConnectionsResponse> {
        self.answer_without_vhost(request, |broker, _| async move {
            let info = |connection| convert::connection_info(broker.node_id(), connection);
            let mut connections = broker.local_connections().into_iter().map(info).collect();
            let omitted = answer_size::split_off(&mut connections).len() as u64;
            Ok(v1::ListConnectionsResponse { connections, omitted })
        })
        .await
    }

    async fn list_consumers(
        &self,
        request: Request<v1::ListConsumersRequest>,
    ) -> Answer<v1::ListConsumersResponse> {
        self.answer(request, queues::list_consumers).await
    }
}

impl Service {
    /// Runs a call that concerns the whole cluster.
    async fn answer_without_vhost<'a, R, T, F>(
        &'a self,
        request: Request<R>,
        call: impl FnOnce(&'a Broker, R) -> F,
    ) -> Answer<T>
    where
        F: Future<Output = Result<T, BrokerError>>,
    {
        let addresses = Addresses::of(&request);
        respond(call(&self.broker, request.into_inner()).await, &addresses)
    }
}
