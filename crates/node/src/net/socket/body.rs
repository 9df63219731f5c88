//! Counts the unread part of an HTTP response, of any version, against its socket's memory account.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use crate::net::memory::{Account, Charge, Use};

/// A response body whose parts count until the HTTP library has written and dropped them.
pub struct ChargedBody<B> {
    body: B,
    account: Arc<Account>,
    _held: Option<Charge>,
}

impl<B> ChargedBody<B> {
    /// `held` counts until the response ends.
    pub fn new(body: B, account: Arc<Account>, held: Option<Charge>) -> Self {
        Self {
            body,
            account,
            _held: held,
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for ChargedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| {
            frame.map_data(|data| self.account.charge(Use::Output, data.len()).attached_to(data))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
