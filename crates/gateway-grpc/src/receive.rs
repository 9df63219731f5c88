//! Receives publishes within the node's memory limit.
//!
//! tonic would read each message whole before the node can refuse it, and keep a buffer of that size for
//! every stream. So this module reads the calls that carry messages: it reads the length prefix,
//! [reserves](Broker::reserve) memory or refuses the call as overloaded, and then reads the message.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::{BoxFuture, Either};
use http_body_util::{BodyExt as _, Full};
use quorate_node::{Broker, BrokerError, Reservation};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Request, Status};
use tower::Service;

use crate::addresses::Addresses;
use crate::{REQUEST_BYTES_MAX, error};

/// A flag for compression, and the length of the message (gRPC's Length-Prefixed-Message).
const PREFIX_BYTES: usize = 5;
/// A message that has begun and makes no progress for this long loses its reservation, and its call ends.
const STALL: Duration = Duration::from_secs(5);

/// Why no message was received.
pub(crate) enum Failed {
    /// Nothing of it is applied.
    Refused(BrokerError),
    /// The call is malformed or broken.
    Transport(Status),
}

/// The request body of one call.
pub(crate) struct Messages {
    body: Body,
    /// Read from the body, and not taken yet.
    unread: Bytes,
}

impl Messages {
    /// Those of a `PublishStream`, which [`Receive`] has kept from tonic.
    pub(crate) fn of<T>(request: &Request<T>) -> Option<Self> {
        request.extensions().get::<Withheld>()?.0.lock().ok()?.take()
    }

    /// The next message, with a reservation for it and for `extra_bytes`. None at the end of the body.
    pub(crate) async fn next(
        &mut self,
        broker: &Broker,
        extra_bytes: usize,
    ) -> Result<Option<(Bytes, Reservation)>, Failed> {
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
        let reservation = broker.reserve(length + extra_bytes).map_err(Failed::Refused)?;
        Ok(Some((self.take(length).await?, reservation)))
    }

    async fn take(&mut self, count: usize) -> Result<Bytes, Failed> {
        if self.unread.len() >= count {
            return Ok(self.unread.split_to(count));
        }
        let mut taken = BytesMut::with_capacity(count);
        while taken.len() < count {
            let stalled =
                |_| Failed::Transport(Status::unavailable("the rest of the request did not arrive"));
            if !tokio::time::timeout(STALL, self.fill())
                .await
                .map_err(stalled)??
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

impl From<Body> for Messages {
    fn from(body: Body) -> Self {
        let unread = Bytes::new();
        Self { body, unread }
    }
}

/// As an extension of a request, which must be `Clone` and `Sync`.
#[derive(Clone)]
struct Withheld(Arc<Mutex<Option<Messages>>>);

/// A service in front of tonic's.
#[derive(Clone)]
pub(crate) struct Receive<S> {
    pub(crate) broker: Broker,
    pub(crate) inner: S,
}

impl<S> Service<http::Request<Body>> for Receive<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        match request.uri().path().strip_prefix("/quorate.v1.Broker/") {
            Some("PublishStream") => {
                let messages = Messages::from(std::mem::take(request.body_mut()));
                request
                    .extensions_mut()
                    .insert(Withheld(Arc::new(Mutex::new(Some(messages)))));
                Either::Left(self.inner.call(request))
            }
            Some("Publish" | "Transact") => {
                let fresh = self.clone();
                Either::Right(Box::pin(std::mem::replace(self, fresh).unary(request)))
            }
            _ => Either::Left(self.inner.call(request)),
        }
    }
}

impl<S: Service<http::Request<Body>, Response = http::Response<Body>>> Receive<S> {
    /// Holds the reservation until the call is answered.
    async fn unary(mut self, mut request: http::Request<Body>) -> Result<S::Response, S::Error> {
        let mut messages = Messages::from(std::mem::take(request.body_mut()));
        let _reservation = match messages.next(&self.broker, 0).await {
            Ok(Some((message, reservation))) => {
                let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
                framed.put_u8(0);
                framed.put_u32(u32::try_from(message.len()).expect("its length was a u32"));
                framed.put(message);
                *request.body_mut() = Body::new(Full::new(framed.freeze()));
                Some(reservation)
            }
            // tonic reports the empty body.
            Ok(None) => None,
            Err(Failed::Refused(error)) => {
                return Ok(error::status(&error, &Addresses::default()).into_http());
            }
            Err(Failed::Transport(status)) => return Ok(status.into_http()),
        };
        self.inner.call(request).await
    }
}
