//! The `Broker` service. Dispatches each RPC to the module that implements it.

use std::pin::Pin;

use futures_util::Stream;
use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use tonic::{Request, Response, Status, Streaming};

use crate::addresses::Addresses;
use crate::caller::Caller;
use crate::receive::Messages;
use crate::route::ServedBy;
use crate::{consume, error, exchanges, messages, operate, publish_stream, queues, trace};

/// Holds no broker, because each call carries its caller's handle.
pub(crate) struct Service;

pub(crate) type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl v1::broker_server::Broker for Service {
    async fn declare_queue(
        &self,
        request: Request<v1::DeclareQueueRequest>,
    ) -> Answer<v1::DeclareQueueResponse> {
        self.answer(request, queues::declare_queue).await
    }

    async fn update_queue(
        &self,
        request: Request<v1::UpdateQueueRequest>,
    ) -> Answer<v1::UpdateQueueResponse> {
        self.answer(request, queues::update_queue).await
    }

    async fn describe_queue(
        &self,
        request: Request<v1::DescribeQueueRequest>,
    ) -> Answer<v1::DescribeQueueResponse> {
        self.answer(request, queues::describe_queue).await
    }

    async fn list_queues(&self, request: Request<v1::ListQueuesRequest>) -> Answer<v1::ListQueuesResponse> {
        self.answer(request, queues::list_queues).await
    }

    async fn purge_queue(&self, request: Request<v1::PurgeQueueRequest>) -> Answer<v1::PurgeQueueResponse> {
        self.answer(request, queues::purge_queue).await
    }

    async fn pause_queue(&self, request: Request<v1::PauseQueueRequest>) -> Answer<v1::PauseQueueResponse> {
        self.answer(request, queues::pause_queue).await
    }

    async fn explain_queue(
        &self,
        request: Request<v1::ExplainQueueRequest>,
    ) -> Answer<v1::ExplainQueueResponse> {
        self.answer(request, queues::explain_queue).await
    }

    async fn delete_queue(
        &self,
        request: Request<v1::DeleteQueueRequest>,
    ) -> Answer<v1::DeleteQueueResponse> {
        self.answer(request, queues::delete_queue).await
    }

    async fn declare_exchange(
        &self,
        request: Request<v1::DeclareExchangeRequest>,
    ) -> Answer<v1::DeclareExchangeResponse> {
        self.answer(request, exchanges::declare_exchange).await
    }

    async fn update_exchange(
        &self,
        request: Request<v1::UpdateExchangeRequest>,
    ) -> Answer<v1::UpdateExchangeResponse> {
        self.answer(request, exchanges::update_exchange).await
    }

    async fn delete_exchange(
        &self,
        request: Request<v1::DeleteExchangeRequest>,
    ) -> Answer<v1::DeleteExchangeResponse> {
        self.answer(request, exchanges::delete_exchange).await
    }

    async fn list_exchanges(
        &self,
        request: Request<v1::ListExchangesRequest>,
    ) -> Answer<v1::ListExchangesResponse> {
        self.answer(request, exchanges::list_exchanges).await
    }

    async fn bind(&self, request: Request<v1::BindRequest>) -> Answer<v1::BindResponse> {
        self.answer(request, exchanges::bind).await
    }

    async fn unbind(&self, request: Request<v1::UnbindRequest>) -> Answer<v1::UnbindResponse> {
        self.answer(request, exchanges::unbind).await
    }

    async fn publish(&self, request: Request<v1::PublishRequest>) -> Answer<v1::PublishResponse> {
        self.answer(request, messages::publish).await
    }

    async fn lease(&self, request: Request<v1::LeaseRequest>) -> Answer<v1::LeaseResponse> {
        self.answer(request, messages::lease).await
    }

    async fn settle(&self, request: Request<v1::SettleRequest>) -> Answer<v1::SettleResponse> {
        self.answer(request, messages::settle).await
    }

    async fn transact(&self, request: Request<v1::TransactRequest>) -> Answer<v1::TransactResponse> {
        self.answer(request, messages::transact).await
    }

    async fn browse(&self, request: Request<v1::BrowseRequest>) -> Answer<v1::BrowseResponse> {
        self.answer(request, operate::browse).await
    }

    async fn get_message(&self, request: Request<v1::GetMessageRequest>) -> Answer<v1::GetMessageResponse> {
        self.answer(request, operate::get_message).await
    }

    async fn operate_messages(
        &self,
        request: Request<v1::OperateMessagesRequest>,
    ) -> Answer<v1::OperateMessagesResponse> {
        self.answer(request, operate::operate_messages).await
    }

    async fn redrive(&self, request: Request<v1::RedriveRequest>) -> Answer<v1::RedriveResponse> {
        self.answer(request, operate::redrive).await
    }

    async fn undo_redrive(
        &self,
        request: Request<v1::UndoRedriveRequest>,
    ) -> Answer<v1::UndoRedriveResponse> {
        self.answer(request, operate::undo_redrive).await
    }

    type PublishStreamStream = Answers<v1::PublishStreamResponse>;

    async fn publish_stream(
        &self,
        request: Request<Streaming<v1::PublishStreamRequest>>,
    ) -> Answer<Self::PublishStreamStream> {
        let frames = Messages::of(&request).ok_or_else(|| Status::internal("the request has no body"))?;
        let addresses = Addresses::of(&request);
        let (broker, vhost) = Caller::in_vhost(&request).await?;
        let served_by = ServedBy::of(&request, &broker, &vhost)?;
        let stream = publish_stream::run(broker, vhost, addresses, served_by, frames);
        Ok(Response::new(Box::pin(stream)))
    }

    type ConsumeStream = Answers<v1::ConsumeResponse>;

    async fn consume(&self, request: Request<Streaming<v1::ConsumeRequest>>) -> Answer<Self::ConsumeStream> {
        let addresses = Addresses::of(&request);
        let (broker, vhost) = Caller::in_vhost(&request).await?;
        let requests = Messages::of(&request).ok_or_else(|| Status::internal("the request has no body"))?;
        let served_by = ServedBy::of(&request, &broker, &vhost)?;
        let stream = consume::run(broker, vhost, addresses, served_by, requests.decoded());
        Ok(Response::new(Box::pin(stream)))
    }

    async fn trace(&self, request: Request<v1::TraceRequest>) -> Answer<v1::TraceResponse> {
        self.answer(request, trace::trace).await
    }
}

impl Service {
    /// Runs a unary call in its vhost.
    pub(crate) async fn answer<R, T, F>(
        &self,
        request: Request<R>,
        call: impl FnOnce(Broker, VhostName, R) -> F,
    ) -> Answer<T>
    where
        F: Future<Output = Result<T, BrokerError>>,
    {
        let addresses = Addresses::of(&request);
        let (broker, vhost) = Caller::in_vhost(&request).await?;
        respond(call(broker, vhost, request.into_inner()).await, &addresses)
    }

    /// Runs a unary call that concerns the whole cluster.
    pub(crate) async fn answer_without_vhost<R, T, F>(
        &self,
        request: Request<R>,
        call: impl FnOnce(Broker, R) -> F,
    ) -> Answer<T>
    where
        F: Future<Output = Result<T, BrokerError>>,
    {
        let (addresses, broker) = (Addresses::of(&request), Caller::broker(&request)?);
        respond(call(broker, request.into_inner()).await, &addresses)
    }
}

/// Turns an error into a status for this caller.
fn respond<T>(result: Result<T, BrokerError>, addresses: &Addresses) -> Answer<T> {
    result
        .map(Response::new)
        .map_err(|error| error::status(&error, addresses))
}
