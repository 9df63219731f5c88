//! The `Broker` service. Dispatches each RPC to the module that implements it.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use tonic::{Request, Response, Status, Streaming};

use crate::addresses::Addresses;
use crate::caller::Caller;
use crate::receive::Messages;
use crate::route::ServedBy;
use crate::{consume, error, exchanges, messages, operate, publish_stream, queues, streams, trace};

/// Holds no broker, because each call carries its caller's handle.
pub(crate) struct Service;

pub(crate) type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A row is an RPC and the function that answers it. The methods have the form that `async_trait` gives them, because
/// that attribute does not look into a macro call.
macro_rules! unary {
    ($run:ident: $($method:ident($request:ident) -> $response:ident = $handler:path;)*) => {$(
        fn $method<'service: 'call, 'call>(
            &'service self,
            request: Request<v1::$request>,
        ) -> futures_util::future::BoxFuture<'call, Answer<v1::$response>>
        where
            Self: 'call,
        {
            Box::pin(self.$run(request, $handler))
        }
    )*};
}
pub(crate) use unary;

#[tonic::async_trait]
impl v1::broker_server::Broker for Service {
    unary! {
        answer:
        declare_queue(DeclareQueueRequest) -> DeclareQueueResponse = queues::declare_queue;
        update_queue(UpdateQueueRequest) -> UpdateQueueResponse = queues::update_queue;
        describe_queue(DescribeQueueRequest) -> DescribeQueueResponse = queues::describe_queue;
        list_queues(ListQueuesRequest) -> ListQueuesResponse = queues::list_queues;
        purge_queue(PurgeQueueRequest) -> PurgeQueueResponse = queues::purge_queue;
        pause_queue(PauseQueueRequest) -> PauseQueueResponse = queues::pause_queue;
        explain_queue(ExplainQueueRequest) -> ExplainQueueResponse = queues::explain_queue;
        delete_queue(DeleteQueueRequest) -> DeleteQueueResponse = queues::delete_queue;
        declare_exchange(DeclareExchangeRequest) -> DeclareExchangeResponse = exchanges::declare_exchange;
        update_exchange(UpdateExchangeRequest) -> UpdateExchangeResponse = exchanges::update_exchange;
        delete_exchange(DeleteExchangeRequest) -> DeleteExchangeResponse = exchanges::delete_exchange;
        list_exchanges(ListExchangesRequest) -> ListExchangesResponse = exchanges::list_exchanges;
        bind(BindRequest) -> BindResponse = exchanges::bind;
        unbind(UnbindRequest) -> UnbindResponse = exchanges::unbind;
        publish(PublishRequest) -> PublishResponse = messages::publish;
        lease(LeaseRequest) -> LeaseResponse = messages::lease;
        settle(SettleRequest) -> SettleResponse = messages::settle;
        transact(TransactRequest) -> TransactResponse = messages::transact;
        import_messages(ImportMessagesRequest) -> ImportMessagesResponse = messages::import;
        browse(BrowseRequest) -> BrowseResponse = operate::browse;
        get_message(GetMessageRequest) -> GetMessageResponse = operate::get_message;
        operate_messages(OperateMessagesRequest) -> OperateMessagesResponse = operate::operate_messages;
        redrive(RedriveRequest) -> RedriveResponse = operate::redrive;
        undo_redrive(UndoRedriveRequest) -> UndoRedriveResponse = operate::undo_redrive;
        trace(TraceRequest) -> TraceResponse = trace::trace;
        get_stream(GetStreamRequest) -> GetStreamResponse = streams::get;
        trim_stream(TrimStreamRequest) -> TrimStreamResponse = streams::trim;
        replay(ReplayRequest) -> ReplayResponse = streams::replay;
    }

    type ReadStreamStream = Answers<v1::ReadStreamResponse>;

    async fn read_stream(&self, request: Request<v1::ReadStreamRequest>) -> Answer<Self::ReadStreamStream> {
        let addresses = Addresses::of(&request);
        let pages = self.answer(request, streams::read).await?;
        Ok(pages.map(|pages| {
            pages
                .map_err(move |error| error::status(&error, &addresses))
                .boxed()
        }))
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
