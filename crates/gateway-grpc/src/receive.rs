//! Receives requests within the node's memory budget.
//!
//! tonic would read each message whole before the node can refuse it, and keep a buffer of that size for
//! every stream. So this module reads the requests: it reads the length prefix, reserves memory, and then reads
//! the message. If there is no memory, a publish is refused as overloaded, and any other request waits. Every
//! request then waits for the memory of its decoded form.
//!
//! An administrative call takes its [first step](quorate_node::admin) here.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, Either};
use futures_util::stream::BoxStream;
use http_body_util::{BodyExt as _, Full};
use quorate_node::admin;
use quorate_node::memory::{Charge, Use};
use quorate_node::{Broker, BrokerError};
use quorate_proto::rpc::{self, Kind, Rpc};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Request, Status};
use tower::Service;

use crate::addresses::Addresses;
use crate::caller::Caller;
use crate::{REQUEST_BYTES_MAX, error, fields, silence};

/// A flag for compression, and the length of the message (gRPC's Length-Prefixed-Message).
const PREFIX_BYTES: usize = 5;
/// A message that has begun loses its reservation, and its call ends, when its connection makes no progress for this long.
const STALL: Duration = Duration::from_secs(5);

/// A message of up to this many bytes never waits for the memory to receive it.
const SMALL_BYTES: usize = 4096;

/// The memory of a received message.
pub(crate) struct Reservation {
    _received: Charge,
    pub(crate) decoded: Charge,
}

/// Why no message was received.
pub(crate) enum Failed {
    /// Nothing of it is applied.
    Refused(BrokerError),
    /// The call is malformed or broken.
    Transport(Status),
}

impl Failed {
    fn into_status(self) -> Status {
        match self {
            Self::Refused(error) => error::status(&error, &Addresses::default()),
            Self::Transport(status) => status,
        }
    }
}

/// The request body of one call.
pub(crate) struct Messages {
    body: Body,
    broker: Broker,
    rpc: &'static Rpc,
    file_bytes_max: usize,
    /// An HTTP request, which holds memory for the same bytes, waits for this call.
    is_relayed: bool,
    /// Read from the body, and not taken yet.
    unread: Bytes,
}

impl Messages {
    /// Those of a streaming call, which [`Receive`] has kept from tonic.
    pub(crate) fn of<T>(request: &Request<T>) -> Option<Self> {
        request.extensions().get::<Withheld>()?.0.lock().ok()?.take()
    }

    /// The next message, with a reservation for it, its decoded form and `extra_bytes`. None at the end of the body.
    pub(crate) async fn next(&mut self, extra_bytes: usize) -> Result<Option<(Bytes, Reservation)>, Failed> {
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = self.take(PREFIX_BYTES).await?;
        let (compressed, length) = (prefix.get_u8() != 0, prefix.get_u32() as usize);
        if compressed {
            return Err(Failed::Transport(Status::unimplemented(
                "compressed requests are not supported",
            )));
        }
        if length > REQUEST_BYTES_MAX {
            return Err(Failed::Transport(Status::out_of_range(format!(
                "the request has {length} bytes, the limit is {REQUEST_BYTES_MAX}; send it in smaller parts"
            ))));
        }
        admin::check_size(self.rpc, length).map_err(Failed::Refused)?;
        let reserved = match length + extra_bytes {
            bytes @ ..=SMALL_BYTES => self.broker.account().charge(Use::Input, bytes),
            bytes if self.is_relayed => self.broker.account().charge(Use::Input, bytes),
            bytes if self.rpc.kind == Kind::Publish => self
                .broker
                .account()
                .try_reserve(Use::Input, bytes)
                .map_err(Failed::Refused)?,
            bytes => self.broker.account().reserve(Use::Input, bytes).await,
        };
        let message = self.take(length).await?;
        let _received = reserved.used_for(Use::Work);
        let decoding =
            fields::decoding(&message, self.rpc.nested, self.file_bytes_max).map_err(Failed::Refused)?;
        let decoding = decoding.urgent(self.rpc.kind == Kind::Settle || self.is_relayed);
        let decoded = self
            .broker
            .account()
            .reserve_decoded(decoding)
            .await
            .map_err(Failed::Refused)?;
        Ok(Some((message, Reservation { _received, decoded })))
    }

    /// The decoded messages. Each is reserved until the next is asked for. The stream ends after an error.
    pub(crate) fn decoded<T: prost::Message + Default + 'static>(
        self,
    ) -> BoxStream<'static, Result<T, Status>> {
        let next = async |(mut messages, previous): (Self, Option<Reservation>)| {
            drop(previous);
            let Some((message, reservation)) = messages.next(0).await.map_err(Failed::into_status)? else {
                return Ok(None);
            };
            let decoded = T::decode(message).map_err(|error| Status::internal(error.to_string()))?;
            Ok(Some((decoded, (messages, Some(reservation)))))
        };
        futures_util::stream::try_unfold((self, None), next)
            .fuse()
            .boxed()
    }

    /// Passes the message of a unary call on to tonic, which reports a missing one.
    async fn put_into(mut self, request: &mut http::Request<Body>) -> Result<Option<Reservation>, Failed> {
        let Some((message, reservation)) = self.next(0).await? else {
            return Ok(None);
        };
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.len()).expect("its length was a u32"));
        framed.put(message);
        *request.body_mut() = Body::new(Full::new(framed.freeze()));
        Ok(Some(reservation))
    }

    /// Adds the subject of a call to its name, if that is in the first part of the body.
    async fn describe(&mut self) -> Result<String, Failed> {
        let what = self.rpc.audit.unwrap_or_default();
        // A file may hold passwords.
        if what.is_empty() || self.rpc.is_large() {
            return Ok(what.to_owned());
        }
        self.fill().await?;
        let subject = self.unread.get(PREFIX_BYTES..).and_then(fields::subject);
        Ok(subject.map_or_else(|| what.to_owned(), |name| format!("{what}: {name}")))
    }

    async fn take(&mut self, count: usize) -> Result<Bytes, Failed> {
        if self.unread.len() >= count {
            return Ok(self.unread.split_to(count));
        }
        let (mut taken, broker) = (BytesMut::with_capacity(count), self.broker.clone());
        while taken.len() < count {
            let stalled = || Failed::Transport(Status::unavailable("the rest of the request did not arrive"));
            let received = || broker.socket_info().received_bytes;
            if !silence::timeout(STALL, received, self.fill())
                .await
                .ok_or_else(stalled)??
            {
                return Err(Failed::Transport(Status::internal(
                    "the request ends within a message",
                )));
            }
            let part = self.unread.len().min(count - taken.len());
            taken.put(self.unread.split_to(part));
        }
        Ok(taken.freeze())
    }

    /// Waits until something is unread. False at the end of the body, and if the client has cancelled the call.
    async fn fill(&mut self) -> Result<bool, Failed> {
        while self.unread.is_empty() {
            // An empty slice would keep its buffer.
            self.unread = Bytes::new();
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(status)) if status.code() != Code::Cancelled => {
                    return Err(Failed::Transport(status));
                }
                Some(Err(_)) | None => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// As an extension of a request, which must be `Clone` and `Sync`.
#[derive(Clone)]
struct Withheld(Arc<Mutex<Option<Messages>>>);

/// A service in front of tonic's.
#[derive(Clone)]
pub(crate) struct Receive<S>(pub(crate) S);

impl<S> Service<http::Request<Body>> for Receive<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let Some(Caller(caller)) = request.extensions().get().cloned() else {
            return Either::Left(self.0.call(request));
        };
        let body = std::mem::take(request.body_mut());
        let Some(rpc) = rpc::find(request.uri().path()) else {
            // tonic responds that the method is not implemented.
            return Either::Left(self.0.call(request));
        };
        let messages = Messages {
            body,
            rpc,
            broker: caller.broker.clone(),
            file_bytes_max: caller.broker.limits().file_bytes,
            is_relayed: caller.broker.is_relayed(),
            unread: Bytes::new(),
        };
        if rpc.is_stream {
            request
                .extensions_mut()
                .insert(Withheld(Arc::new(Mutex::new(Some(messages)))));
            return Either::Left(self.0.call(request));
        }
        let fresh = self.clone();
        let ready = std::mem::replace(self, fresh);
        Either::Right(match rpc.is_administrative() {
            false => Box::pin(ready.unary(request, messages)),
            true => Box::pin(async move {
                let answered = ready.administrative(&caller.broker, request, messages).await;
                answered.unwrap_or_else(|failed| Ok(failed.into_status().into_http()))
            }),
        })
    }
}

impl<S> Receive<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Send + 'static,
    S::Future: Send,
{
    /// Holds the reservation until the call is answered.
    async fn unary(
        mut self,
        mut request: http::Request<Body>,
        messages: Messages,
    ) -> Result<S::Response, S::Error> {
        let _reservation = match messages.put_into(&mut request).await {
            Ok(reservation) => reservation,
            Err(failed) => return Ok(failed.into_status().into_http()),
        };
        self.0.call(request).await
    }

    async fn administrative(
        mut self,
        broker: &Broker,
        mut request: http::Request<Body>,
        mut messages: Messages,
    ) -> Result<Result<S::Response, S::Error>, Failed> {
        let what = messages.describe().await?;
        let admitted = broker
            .admit_request(messages.rpc, &what)
            .await
            .map_err(Failed::Refused)?;
        let _reservation = match messages.put_into(&mut request).await {
            Ok(reservation) => reservation,
            Err(failed) => {
                let status = failed.into_status();
                admitted.audit_failure(status.message());
                return Err(Failed::Transport(status));
            }
        };
        let handler = Box::pin(async move { self.0.call(request).await });
        admitted
            .run(handler, final_failure)
            .await
            .map_err(Failed::Refused)
    }
}

/// A client repeats a call that was redirected or found the node overloaded.
fn final_failure<E>(response: &Result<http::Response<Body>, E>) -> Option<String> {
    let status = Status::from_header_map(response.as_ref().ok()?.headers())?;
    let is_final = !matches!(
        status.code(),
        Code::Ok | Code::Unavailable | Code::ResourceExhausted
    );
    is_final.then(|| status.message().to_owned())
}
