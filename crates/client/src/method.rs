//! The API's unary methods, and one attempt to call one.
//!
//! Requests and responses are type-erased here, so that tonic's client and the retry loop are compiled once,
//! not once per method.

use std::any::Any;

use futures_util::future::BoxFuture;
use prost::{DecodeError, EncodeError, Message as _};
use quorate_proto::rpc::{self, Rpc};
use quorate_proto::v1;
use quorate_proto::v1::broker_client::BrokerClient;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::config::ANSWER_BYTES_MAX;
use crate::pool::Link;

/// An API method, implemented on its request type.
pub(crate) trait Method: Send + Sync {
    fn rpc(&self) -> &'static Rpc;
    /// Makes one attempt. Only a method that is retried with a request id uses `id`.
    fn send<'a>(&self, link: &'a Link, id: Option<v1::RequestId>)
    -> BoxFuture<'a, Result<AnyAnswer, Status>>;
}

/// A [`Method`] with the type of its response.
pub(crate) trait Call: Method {
    type Answer: Send + 'static;

    fn answer(answer: AnyAnswer) -> Self::Answer {
        *answer
            .downcast()
            .expect("`send` returns the answer of its method")
    }
}

/// A [`Call::Answer`].
pub(crate) type AnyAnswer = Box<dyn Any + Send + Sync>;

macro_rules! methods {
    ($($rpc:ident $retry:ident $method:ident($request:ident) -> $answer:ident;)*) => {$(
        impl Call for v1::$request {
            type Answer = v1::$answer;
        }

        impl Method for v1::$request {
            fn rpc(&self) -> &'static Rpc {
                &rpc::$rpc
            }

            #[inline(never)]
            fn send<'a>(&self, link: &'a Link, _id: Option<v1::RequestId>) -> BoxFuture<'a, Result<AnyAnswer, Status>> {
                let request = methods!(@identified $retry, self, _id);
                unary(
                    link,
                    self.rpc().path,
                    Box::new(move |buffer| request.encode(buffer)),
                    AnyCodec(|buffer| Ok(Box::new(v1::$answer::decode(buffer)?))),
                )
            }
        }
    )*};
    (@identified WithId, $request:ident, $id:ident) => { Self { request_id: $id, ..Clone::clone($request) } };
    (@identified $retry:ident, $request:ident, $id:ident) => { Clone::clone($request) };
}

quorate_proto::broker_rpcs!(methods);
quorate_proto::admin_rpcs!(methods);
quorate_proto::cluster_rpcs!(methods);

/// Returns a client for the broker service's streams, with this crate's response size limit.
pub(crate) fn broker(link: &Link) -> BrokerClient<tonic::transport::Channel> {
    BrokerClient::new(link.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
}

#[inline(never)]
fn unary<'a>(
    link: &'a Link,
    path: &'static str,
    request: AnyRequest,
    codec: AnyCodec,
) -> BoxFuture<'a, Result<AnyAnswer, Status>> {
    Box::pin(async move {
        let mut grpc = Grpc::new(link.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
        let path = tonic::codegen::http::uri::PathAndQuery::from_static(path);
        let answer = grpc.unary(link.request(request), path, codec).await?;
        link.credentials.note_accepted();
        Ok(answer.into_inner())
    })
}

/// Encodes a request.
type AnyRequest = Box<dyn FnOnce(&mut EncodeBuf<'_>) -> Result<(), EncodeError> + Send + Sync>;

/// Holds the function that decodes the response.
#[derive(Clone, Copy)]
struct AnyCodec(fn(&mut DecodeBuf<'_>) -> Result<AnyAnswer, DecodeError>);

impl Codec for AnyCodec {
    type Encode = AnyRequest;
    type Decode = AnyAnswer;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyRequest;
    type Error = Status;

    fn encode(&mut self, request: AnyRequest, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        request(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for AnyCodec {
    type Item = AnyAnswer;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<AnyAnswer>, Status> {
        let answer = (self.0)(buffer).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(answer))
    }
}
