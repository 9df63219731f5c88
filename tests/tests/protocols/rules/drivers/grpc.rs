//! gRPC with unary calls, and with the streams `PublishStream` and `Consume`. It follows no redirect.

use std::future::{pending, poll_fn};
use std::sync::LazyLock;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use quorate_client::{Binding, Client, Destination, Reason};
use quorate_proto::v1;
use quorate_proto::v1::broker_client::BrokerClient;
use quorate_proto::v1::consume_response::Response;
use quorate_tests::raw;
use tokio::sync::mpsc::{self, Sender};
use tonic::codegen::{Service as _, http};
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;
use tonic::{Code, Request, Status, Streaming};

use super::{Body, Caller, Driver, Leases, Operation, Refused};

pub(crate) struct GrpcCalls {
    channel: Channel,
    waiting: Option<ResponseFuture>,
    has_delivery: bool,
}

impl GrpcCalls {
    /// Starts a call whose response is not read until it is awaited.
    async fn start(
        &mut self,
        caller: &Caller,
        method: &str,
        body: tonic::body::Body,
    ) -> Result<ResponseFuture> {
        let mut call = http::Request::post(format!("/quorate.v1.{method}")).body(body)?;
        *call.headers_mut() = request(caller, ())?.into_parts().0.into_headers();
        call.headers_mut()
            .insert("content-type", "application/grpc".parse()?);
        poll_fn(|context| self.channel.poll_ready(context)).await?;
        Ok(self.channel.call(call))
    }

    /// Makes a call with one encoded request. `method` starts with its service.
    pub(in super::super) async fn call_with_bytes(
        &mut self,
        caller: &Caller,
        method: &str,
        request: &[u8],
    ) -> Result<()> {
        let body = tonic::body::Body::new(Full::new(prefixed(request.len(), request)));
        let (head, body) = self.start(caller, method, body).await?.await?.into_parts();
        let trailers = body.collect().await?.trailers().cloned();
        match Status::from_header_map(&trailers.unwrap_or(head.headers)).context("no status")? {
            status if status.code() == Code::Ok => Ok(()),
            status => bail!(refusal(status)),
        }
    }

    async fn send_unfinished(&mut self, caller: &Caller, method: &str) -> Result<()> {
        static START: LazyLock<Bytes> = LazyLock::new(|| {
            let (announced, sent) = Body::Unfinished.sizes();
            prefixed(announced, &vec![0; sent])
        });
        let body = Full::new(START.clone()).with_trailers(pending());
        let _response = self
            .start(caller, method, tonic::body::Body::new(body))
            .await?
            .await?;
        pending().await
    }
}

impl Leases for GrpcCalls {
    async fn lease(&mut self, caller: &Caller, wait_ms: u64) -> Result<()> {
        let lease = v1::LeaseRequest {
            wait_ms,
            ..raw::lease(&caller.queue, 1)
        }
        .encode_to_vec();
        let body = tonic::body::Body::new(Full::new(prefixed(lease.len(), &lease)));
        self.waiting = Some(self.start(caller, "Broker/Lease", body).await?);
        Ok(())
    }

    async fn leased(&mut self) -> Result<bool> {
        let response = self.waiting.take().context("no lease is waiting")?.await?;
        if let Some(status) = Status::from_header_map(response.headers()) {
            bail!(refusal(status));
        }
        let body = response.into_body().collect().await?.to_bytes();
        let leased = v1::LeaseResponse::decode(body.get(5..).context("no message")?)?;
        Ok(!leased.deliveries.is_empty())
    }

    fn has_delivery(&mut self) -> &mut bool {
        &mut self.has_delivery
    }
}

impl Driver for GrpcCalls {
    const PORTS: [&str; 2] = ["client"; 2];
    /// The preface with empty settings, then pings.
    const NOISE: [&[u8]; 2] = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
        b"\0\0\x08\x06\0\0\0\0\0pingping",
    ];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        let channel = raw::channel(&format!("127.0.0.1:{}", caller.ports[port])).await?;
        Ok(Self {
            channel,
            waiting: None,
            has_delivery: false,
        })
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let Body::Bytes(bytes) = body else {
            return self.send_unfinished(caller, "Broker/Publish").await;
        };
        let publish = request(caller, raw::publish(&caller.queue, vec![b'x'; bytes]))?;
        BrokerClient::new(self.channel.clone())
            .publish(publish)
            .await
            .map_err(refusal)?;
        Ok(())
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        self.start_polling(caller).await
    }

    async fn receive(&mut self, caller: &Caller) -> Result<()> {
        self.poll_until_delivery(caller).await
    }

    async fn manage(caller: &Caller, operation: Operation) -> Result<String> {
        let login = Client::builder().password(&caller.user, caller.secret.as_ref().context("a login")?);
        let client = login
            .endpoint(format!("127.0.0.1:{}", caller.ports["client"]))
            .connect()
            .await?;
        let queue = &caller.queue;
        let outcome = match operation {
            Operation::Browse => text(client.browse(queue).page().await),
            Operation::Purge => text(client.purge_queue(queue).send().await),
            Operation::Change => text(client.update_queue(queue).dedup_max_ids(7).send().await),
            Operation::Delete => text(client.delete_queue(queue).send().await),
            Operation::BindTo(source) => {
                text(client.bind(Binding::new(source, Destination::queue(queue))).await)
            }
            Operation::BindExchanges(source, to) => {
                text(client.bind(Binding::new(source, Destination::exchange(to))).await)
            }
            Operation::ChangeExchange(name) => {
                text(client.update_exchange(name).dedup_max_ids(7).send().await)
            }
            Operation::DeleteExchange(name) => text(client.delete_exchange(name).send().await),
            Operation::ShowExchange(name) => text(client.describe_exchange(name).await),
            Operation::ListExchanges => text(client.list_exchanges().try_collect::<Vec<_>>().await),
        };
        Ok(outcome?)
    }
}

/// Dropping the sender ends the stream of requests, which would keep the connection open.
pub(crate) struct GrpcStream(
    GrpcCalls,
    Option<(Streaming<v1::ConsumeResponse>, Sender<v1::ConsumeRequest>)>,
);

impl GrpcStream {
    async fn next(&mut self) -> Result<()> {
        let next = self.1.as_mut().context("no stream is open")?.0.message().await;
        match next.map_err(refusal)?.and_then(|message| message.response) {
            Some(Response::Ended(detail)) => bail!(described(&detail)),
            Some(_) => Ok(()),
            None => bail!("the stream has ended"),
        }
    }
}

impl Driver for GrpcStream {
    const PORTS: [&str; 2] = GrpcCalls::PORTS;
    /// Empty settings, which the node acknowledges.
    const NOISE: [&[u8]; 2] = [GrpcCalls::NOISE[0], b"\0\0\0\x04\0\0\0\0\0"];

    async fn open(caller: &Caller, port: &str) -> Result<Self> {
        Ok(Self(GrpcCalls::open(caller, port).await?, None))
    }

    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()> {
        let Body::Bytes(bytes) = body else {
            return self.0.send_unfinished(caller, "Broker/PublishStream").await;
        };
        let mut publishes = vec![raw::publish(&caller.queue, vec![b'x'; bytes])];
        publishes[0].request_id = Some(v1::RequestId {
            client: rand::random::<u64>() | 1,
            sequence: 1,
            oldest_unanswered: 1,
        });
        let frames = request(caller, stream::iter([v1::PublishStreamRequest { publishes }]))?;
        let opened = BrokerClient::new(self.0.channel.clone())
            .publish_stream(frames)
            .await;
        let response = opened
            .map_err(refusal)?
            .into_inner()
            .message()
            .await
            .map_err(refusal)?;
        match response
            .and_then(|mut response| response.confirms.pop()?.outcome)
            .context("no confirm")?
        {
            v1::confirm::Outcome::Confirmed(_) => Ok(()),
            v1::confirm::Outcome::Error(detail) => bail!(described(&detail)),
        }
    }

    async fn consume(&mut self, caller: &Caller) -> Result<()> {
        let open = v1::ConsumeRequest {
            request: Some(v1::consume_request::Request::Open(v1::ConsumeOpen {
                session: rand::random::<u64>() | 1,
                queue: caller.queue.clone(),
                credit: 9,
                ..Default::default()
            })),
        };
        let (sender, mut receiver) = mpsc::channel(1);
        sender.send(open).await?;
        let requests = request(
            caller,
            stream::poll_fn(move |context| receiver.poll_recv(context)),
        )?;
        let opened = BrokerClient::new(self.0.channel.clone()).consume(requests).await;
        self.1 = Some((opened.map_err(refusal)?.into_inner(), sender));
        self.next().await
    }

    async fn receive(&mut self, _: &Caller) -> Result<()> {
        self.next().await
    }
}

fn request<T>(caller: &Caller, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    if let Some(login) = caller.authorization() {
        request.metadata_mut().insert("authorization", login.parse()?);
    }
    Ok(request)
}

/// gRPC's length-prefixed message.
fn prefixed(announced: usize, bytes: &[u8]) -> Bytes {
    [&(announced as u64).to_be_bytes()[3..], bytes].concat().into()
}

fn refusal(status: Status) -> Refused {
    match (!status.details().is_empty()).then(|| raw::detail(&status)) {
        Some(detail) if detail.reason() != v1::Reason::NoLeader || status.code() == Code::Unavailable => {
            described(&detail)
        }
        _ => Refused(status.to_string()),
    }
}

fn described(detail: &v1::ErrorDetail) -> Refused {
    let reason = detail.reason().as_str_name().trim_start_matches("REASON_");
    Refused(format!("{reason} {}", detail.message))
}

fn text(outcome: quorate_client::Result<impl std::fmt::Debug>) -> Result<String, Refused> {
    let refused = |error: quorate_client::Error| {
        Refused(format!("{} {error}", error.reason().map_or("", Reason::as_str)))
    };
    outcome.map(|response| format!("{response:?}")).map_err(refused)
}
