//! The services. Each unary RPC is answered by the function of its name.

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
use crate::{cluster, consume, error, publish_stream, streams};

mod handlers {
    pub(super) use crate::{
        admin::*, cluster::*, exchanges::*, issuers::*, messages::*, monitoring::*, moves::*, operate::*,
        placements::*, queues::*, recovery::*, schedules::*, streams::*, trace::*,
    };
}

/// Holds no broker, because each call carries its caller's handle.
pub(crate) struct Service;

pub(crate) type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The methods have the form that `async_trait` gives them, because that attribute does not look into a macro call.
macro_rules! unary {
    ($($rpc:ident $retry:ident $method:ident($request:ident) -> $response:ident;)*) => {$(
        fn $method<'service: 'call, 'call>(
            &'service self,
            request: Request<v1::$request>,
        ) -> futures_util::future::BoxFuture<'call, Answer<v1::$response>>
        where
            Self: 'call,
        {
            Box::pin(handlers::$method.answer(request))
        }
    )*};
}

#[tonic::async_trait]
impl v1::admin_server::Admin for Service {
    quorate_proto::admin_rpcs!(unary);
}

#[tonic::async_trait]
impl v1::cluster_server::Cluster for Service {
    quorate_proto::cluster_rpcs!(unary);

    type BackupStream = cluster::BackupStream;

    async fn backup(&self, request: Request<v1::BackupRequest>) -> Answer<Self::BackupStream> {
        cluster::backup(request).await
    }
}

#[tonic::async_trait]
impl v1::broker_server::Broker for Service {
    quorate_proto::broker_rpcs!(unary);

    type ReadStreamStream = Answers<v1::ReadStreamResponse>;

    async fn read_stream(&self, request: Request<v1::ReadStreamRequest>) -> Answer<Self::ReadStreamStream> {
        let addresses = Addresses::of(&request);
        let pages = streams::read.answer(request).await?;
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

/// A function that answers a call. Its `Arguments` say what the call acts on.
pub(crate) trait Handler<Arguments, R, T> {
    async fn answer(self, request: Request<R>) -> Answer<T>;
}

/// A call in a vhost.
impl<H, R, T, F> Handler<(Broker, VhostName, R), R, T> for H
where
    H: FnOnce(Broker, VhostName, R) -> F,
    F: Future<Output = Result<T, BrokerError>>,
{
    async fn answer(self, request: Request<R>) -> Answer<T> {
        let addresses = Addresses::of(&request);
        let (broker, vhost) = Caller::in_vhost(&request).await?;
        respond(self(broker, vhost, request.into_inner()).await, &addresses)
    }
}

/// A call that concerns the whole cluster.
impl<H, R, T, F> Handler<(Broker, R), R, T> for H
where
    H: FnOnce(Broker, R) -> F,
    F: Future<Output = Result<T, BrokerError>>,
{
    async fn answer(self, request: Request<R>) -> Answer<T> {
        let (addresses, broker) = (Addresses::of(&request), Caller::broker(&request)?);
        respond(self(broker, request.into_inner()).await, &addresses)
    }
}

/// A call that needs its metadata, or has statuses of its own.
impl<H, R, T, F> Handler<Request<R>, R, T> for H
where
    H: FnOnce(Request<R>) -> F,
    F: Future<Output = Answer<T>>,
{
    async fn answer(self, request: Request<R>) -> Answer<T> {
        self(request).await
    }
}

/// Turns an error into a status for this caller.
fn respond<T>(result: Result<T, BrokerError>, addresses: &Addresses) -> Answer<T> {
    result
        .map(Response::new)
        .map_err(|error| error::status(&error, addresses))
}
