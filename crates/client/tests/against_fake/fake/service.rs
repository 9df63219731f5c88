//! The gRPC services of a fake node.

use quorate_proto::v1;
use quorate_proto::v1::broker_server::Broker;
use quorate_proto::v1::cluster_server::Cluster;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{Answer, ConsumeStream, Node, PublishStream, Step, delivery, detail, status};

#[tonic::async_trait]
impl Broker for Node {
    async fn declare_queue(
        &self,
        request: Request<v1::DeclareQueueRequest>,
    ) -> Answer<v1::DeclareQueueResponse> {
        self.reply(request)
    }

    async fn update_queue(
        &self,
        request: Request<v1::UpdateQueueRequest>,
    ) -> Answer<v1::UpdateQueueResponse> {
        self.reply(request)
    }

    async fn describe_queue(
        &self,
        _: Request<v1::DescribeQueueRequest>,
    ) -> Answer<v1::DescribeQueueResponse> {
        std::future::pending().await
    }

    /// Queues a, b, c, in pages of two.
    async fn list_queues(&self, request: Request<v1::ListQueuesRequest>) -> Answer<v1::ListQueuesResponse> {
        let after = request.into_inner().after;
        let names = ["a", "b", "c"].into_iter().filter(|name| *name > after.as_str());
        let queues: Vec<_> = names
            .map(|name| v1::QueueInfo {
                name: name.to_owned(),
                ..Default::default()
            })
            .take(2)
            .collect();
        let next = if queues.len() == 2 {
            queues[1].name.clone()
        } else {
            String::new()
        };
        Ok(Response::new(v1::ListQueuesResponse {
            queues,
            next,
            read_index: 1,
        }))
    }

    async fn purge_queue(&self, request: Request<v1::PurgeQueueRequest>) -> Answer<v1::PurgeQueueResponse> {
        self.reply(request)
    }

    async fn delete_queue(
        &self,
        request: Request<v1::DeleteQueueRequest>,
    ) -> Answer<v1::DeleteQueueResponse> {
        self.reply(request)
    }

    async fn publish(&self, request: Request<v1::PublishRequest>) -> Answer<v1::PublishResponse> {
        let request = request.into_inner();
        self.inner.seen.lock().unwrap().push(request.request_id.unwrap());
        self.check_leads()?;
        let step = self.inner.script.lock().unwrap().pop_front();
        match step {
            None => Ok(Response::new(self.replicated.publish(&request))),
            Some(Step::Answer(answer)) => Ok(Response::new(answer)),
            Some(Step::Fail(detail)) => Err(status(detail)),
            Some(Step::LoseAnswer) => {
                self.replicated.publish(&request);
                Err(Status::unavailable("broken off"))
            }
            Some(Step::Hang) => std::future::pending().await,
        }
    }

    type PublishStreamStream = ReceiverStream<Result<v1::PublishStreamResponse, Status>>;

    async fn publish_stream(
        &self,
        request: Request<Streaming<v1::PublishStreamRequest>>,
    ) -> Answer<Self::PublishStreamStream> {
        self.check_leads()?;
        let (answers, receiver) = mpsc::channel(64);
        let _ = self.inner.publish_streams.send(PublishStream {
            requests: request.into_inner(),
            answers,
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn lease(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::LeaseResponse> {
        let count = request.into_inner().max_messages;
        let deliveries = (1..=count).map(|n| delivery(n.into())).collect();
        Ok(Response::new(v1::LeaseResponse {
            commit: None,
            deliveries,
        }))
    }

    /// Treats every token that starts with `stale` as a stale lease.
    async fn settle(&self, request: Request<v1::SettleRequest>) -> Answer<v1::SettleResponse> {
        self.inner.settled.lock().unwrap().push(request.get_ref().clone());
        self.check_leads()?;
        let settlements = request.into_inner().settlements.into_iter();
        let results = settlements.map(|settlement| v1::SettleResult {
            error: settlement
                .token
                .starts_with("stale")
                .then(|| detail(v1::Reason::StaleLease)),
            leased_until_ms: 0,
        });
        Ok(Response::new(v1::SettleResponse {
            commit: None,
            results: results.collect(),
        }))
    }

    type ConsumeStream = ReceiverStream<Result<v1::ConsumeResponse, Status>>;

    async fn consume(&self, request: Request<Streaming<v1::ConsumeRequest>>) -> Answer<Self::ConsumeStream> {
        self.check_leads()?;
        let (answers, receiver) = mpsc::channel(64);
        let _ = self.inner.consume_streams.send(ConsumeStream {
            requests: request.into_inner(),
            answers,
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn pause_queue(&self, request: Request<v1::PauseQueueRequest>) -> Answer<v1::PauseQueueResponse> {
        self.reply(request)
    }

    async fn explain_queue(
        &self,
        request: Request<v1::ExplainQueueRequest>,
    ) -> Answer<v1::ExplainQueueResponse> {
        self.reply(request)
    }

    async fn declare_exchange(
        &self,
        request: Request<v1::DeclareExchangeRequest>,
    ) -> Answer<v1::DeclareExchangeResponse> {
        self.reply(request)
    }

    async fn update_exchange(
        &self,
        request: Request<v1::UpdateExchangeRequest>,
    ) -> Answer<v1::UpdateExchangeResponse> {
        self.reply(request)
    }

    async fn delete_exchange(
        &self,
        request: Request<v1::DeleteExchangeRequest>,
    ) -> Answer<v1::DeleteExchangeResponse> {
        self.reply(request)
    }

    async fn list_exchanges(
        &self,
        request: Request<v1::ListExchangesRequest>,
    ) -> Answer<v1::ListExchangesResponse> {
        self.reply(request)
    }

    async fn bind(&self, request: Request<v1::BindRequest>) -> Answer<v1::BindResponse> {
        self.reply(request)
    }

    async fn unbind(&self, request: Request<v1::UnbindRequest>) -> Answer<v1::UnbindResponse> {
        self.reply(request)
    }

    async fn transact(&self, request: Request<v1::TransactRequest>) -> Answer<v1::TransactResponse> {
        self.reply(request)
    }

    async fn import_messages(
        &self,
        request: Request<v1::ImportMessagesRequest>,
    ) -> Answer<v1::ImportMessagesResponse> {
        self.reply(request)
    }

    async fn browse(&self, request: Request<v1::BrowseRequest>) -> Answer<v1::BrowseResponse> {
        self.reply(request)
    }

    async fn get_message(&self, request: Request<v1::GetMessageRequest>) -> Answer<v1::GetMessageResponse> {
        self.reply(request)
    }

    async fn operate_messages(
        &self,
        request: Request<v1::OperateMessagesRequest>,
    ) -> Answer<v1::OperateMessagesResponse> {
        self.reply(request)
    }

    async fn redrive(&self, request: Request<v1::RedriveRequest>) -> Answer<v1::RedriveResponse> {
        self.reply(request)
    }

    async fn undo_redrive(
        &self,
        request: Request<v1::UndoRedriveRequest>,
    ) -> Answer<v1::UndoRedriveResponse> {
        self.reply(request)
    }

    async fn trace(&self, request: Request<v1::TraceRequest>) -> Answer<v1::TraceResponse> {
        self.reply(request)
    }

    type ReadStreamStream = futures_util::stream::Empty<Result<v1::ReadStreamResponse, Status>>;

    async fn read_stream(&self, _: Request<v1::ReadStreamRequest>) -> Answer<Self::ReadStreamStream> {
        Err(Status::unimplemented("the fake keeps no data"))
    }

    async fn get_stream(&self, request: Request<v1::GetStreamRequest>) -> Answer<v1::GetStreamResponse> {
        self.reply(request)
    }

    async fn trim_stream(&self, request: Request<v1::TrimStreamRequest>) -> Answer<v1::TrimStreamResponse> {
        self.reply(request)
    }

    async fn store_offset(
        &self,
        request: Request<v1::StoreOffsetRequest>,
    ) -> Answer<v1::StoreOffsetResponse> {
        self.reply(request)
    }

    async fn reset_reader(
        &self,
        request: Request<v1::ResetReaderRequest>,
    ) -> Answer<v1::ResetReaderResponse> {
        self.reply(request)
    }

    async fn delete_reader(
        &self,
        request: Request<v1::DeleteReaderRequest>,
    ) -> Answer<v1::DeleteReaderResponse> {
        self.reply(request)
    }

    async fn replay(&self, request: Request<v1::ReplayRequest>) -> Answer<v1::ReplayResponse> {
        self.reply(request)
    }
}

#[tonic::async_trait]
impl Cluster for Node {
    type BackupStream = futures_util::stream::Empty<Result<v1::BackupResponse, Status>>;

    async fn backup(&self, _: Request<v1::BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        Err(Status::unimplemented("the fake keeps no data"))
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Answer<v1::StatusResponse> {
        let role = self.inner.role.lock().unwrap().clone();
        if !role.status_delay.is_zero() {
            tokio::time::sleep(role.status_delay).await;
        }
        let members = role.members.into_iter().map(|client_address| v1::Member {
            client_address,
            ..Default::default()
        });
        Ok(Response::new(v1::StatusResponse {
            node_id: self.id(),
            role: if role.leads { "leader" } else { "follower" }.to_owned(),
            term: role.term,
            members: members.collect(),
            leader: role.leader.map(|client_address| v1::NodeAddress {
                node_id: 0,
                client_address,
            }),
            ..Default::default()
        }))
    }

    async fn add_node(&self, _: Request<v1::AddNodeRequest>) -> Answer<v1::AddNodeResponse> {
        Err(Status::unavailable("broken off"))
    }

    async fn keep_node(&self, request: Request<v1::KeepNodeRequest>) -> Answer<v1::KeepNodeResponse> {
        self.reply(request)
    }

    async fn remove_node(&self, _: Request<v1::RemoveNodeRequest>) -> Answer<v1::RemoveNodeResponse> {
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }

    async fn safe_to_stop(&self, _: Request<v1::SafeToStopRequest>) -> Answer<v1::SafeToStopResponse> {
        Err(Status::unimplemented("the fake has no Raft groups"))
    }

    async fn transfer_leader(
        &self,
        _: Request<v1::TransferLeaderRequest>,
    ) -> Answer<v1::TransferLeaderResponse> {
        Ok(Response::new(v1::TransferLeaderResponse::default()))
    }

    async fn snapshot(&self, _: Request<v1::SnapshotRequest>) -> Answer<v1::SnapshotResponse> {
        Ok(Response::new(v1::SnapshotResponse { snapshot_index: 17 }))
    }

    async fn resources(&self, _: Request<v1::ResourcesRequest>) -> Answer<v1::ResourcesResponse> {
        Ok(Response::new(v1::ResourcesResponse::default()))
    }

    async fn usage(&self, _: Request<v1::UsageRequest>) -> Answer<v1::UsageResponse> {
        Ok(Response::new(v1::UsageResponse::default()))
    }

    async fn add_standby(&self, request: Request<v1::AddStandbyRequest>) -> Answer<v1::AddStandbyResponse> {
        self.reply(request)
    }

    async fn switch_voters(
        &self,
        request: Request<v1::SwitchVotersRequest>,
    ) -> Answer<v1::SwitchVotersResponse> {
        self.reply(request)
    }

    async fn create_placement(
        &self,
        request: Request<v1::CreatePlacementRequest>,
    ) -> Answer<v1::CreatePlacementResponse> {
        self.reply(request)
    }

    async fn delete_placement(
        &self,
        request: Request<v1::DeletePlacementRequest>,
    ) -> Answer<v1::DeletePlacementResponse> {
        self.reply(request)
    }

    async fn set_default_placement(
        &self,
        request: Request<v1::SetDefaultPlacementRequest>,
    ) -> Answer<v1::SetDefaultPlacementResponse> {
        self.reply(request)
    }

    async fn list_placements(
        &self,
        request: Request<v1::ListPlacementsRequest>,
    ) -> Answer<v1::ListPlacementsResponse> {
        self.reply(request)
    }

    async fn move_queues(&self, request: Request<v1::MoveQueuesRequest>) -> Answer<v1::MoveQueuesResponse> {
        self.reply(request)
    }

    async fn cancel_move(&self, request: Request<v1::CancelMoveRequest>) -> Answer<v1::CancelMoveResponse> {
        self.reply(request)
    }

    async fn get_move_status(
        &self,
        request: Request<v1::GetMoveStatusRequest>,
    ) -> Answer<v1::GetMoveStatusResponse> {
        self.reply(request)
    }

    async fn rebalance(&self, request: Request<v1::RebalanceRequest>) -> Answer<v1::RebalanceResponse> {
        self.reply(request)
    }

    async fn recover_cluster(
        &self,
        request: Request<v1::RecoverClusterRequest>,
    ) -> Answer<v1::RecoverClusterResponse> {
        self.reply(request)
    }

    async fn list_forks(&self, request: Request<v1::ListForksRequest>) -> Answer<v1::ListForksResponse> {
        self.reply(request)
    }

    async fn salvage(&self, request: Request<v1::SalvageRequest>) -> Answer<v1::SalvageResponse> {
        self.reply(request)
    }
}
