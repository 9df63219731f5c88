//! Errors as `application/problem+json` (RFC 9457), and the table of status codes.

use std::collections::BTreeMap;
use std::fmt::Display;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_client::Error;
use quorate_node::access::without_tokens;
use quorate_node::{BrokerError, Class, Reason};
use serde::Serialize;
use utoipa::ToSchema;

pub(crate) const CONTENT_TYPE: &str = "application/problem+json";
/// The key in the context for the number of steps that have taken effect.
const DONE: &str = "done";

pub(crate) type Result<T, E = Problem> = std::result::Result<T, E>;

/// Why a request did not succeed.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Problem {
    /// The name of the status.
    title: &'static str,
    /// The HTTP status code.
    pub(crate) status: u16,
    /// For programs, such as `QUEUE_FULL`.
    reason: &'static str,
    /// For people.
    pub(crate) detail: String,
    /// The same request may succeed later.
    retryable: bool,
    /// The outcome is unknown: the request may have taken effect.
    may_have_applied: bool,
    /// The names and values that `detail` speaks of.
    context: BTreeMap<String, String>,
    /// A relayed call was refused, and its node has written the audit line.
    #[serde(skip)]
    is_relayed: bool,
}

/// Extends the response of a problem: its detail, unless it has an audit line or the client is to retry.
#[derive(Clone)]
pub(crate) struct Unaudited(pub(crate) Option<String>);

fn status(reason: Reason) -> StatusCode {
    match (reason, reason.class()) {
        (Reason::MessageTooLarge, _) => StatusCode::PAYLOAD_TOO_LARGE,
        (Reason::LimitExceeded | Reason::ConsumerCancelled, _) | (_, Class::Exists | Class::Conflict) => {
            StatusCode::CONFLICT
        }
        (_, Class::Invalid) => StatusCode::BAD_REQUEST,
        (_, Class::Unauthenticated) => StatusCode::UNAUTHORIZED,
        (_, Class::Denied) => StatusCode::FORBIDDEN,
        (_, Class::NotFound) => StatusCode::NOT_FOUND,
        (_, Class::Exhausted) => StatusCode::TOO_MANY_REQUESTS,
        (_, Class::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
        (_, Class::Unknown) => StatusCode::GATEWAY_TIMEOUT,
        (_, Class::Internal) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl Problem {
    pub(crate) fn new(reason: Reason, detail: impl Into<String>) -> Self {
        Self::with_status(status(reason), reason, detail.into())
    }

    pub(crate) fn invalid(detail: impl Display) -> Self {
        Self::new(Reason::InvalidArgument, detail.to_string())
    }

    /// An invalid query parameter or body field, whose name is in the context.
    pub(crate) fn of_field(field: &str, detail: impl Display) -> Self {
        Self::invalid(detail).with_context([("field".to_owned(), field.to_owned())].into())
    }

    /// Names the item of a list that is at fault.
    pub(crate) fn within(mut self, list: &str, place: usize) -> Self {
        self.detail = format!("{list}[{place}]: {}", self.detail);
        self
    }

    /// Adds the steps that had taken effect before an operation stopped, if there are any.
    pub(crate) fn after(mut self, what: &str, done: &[String]) -> Self {
        if !done.is_empty() {
            self.detail = format!("{}; {what} before this error: {}", self.detail, done.join(", "));
            self.context.insert(DONE.to_owned(), done.len().to_string());
        }
        self
    }

    /// Whether [some steps](Self::after) have taken effect.
    pub(crate) fn is_partial(&self) -> bool {
        self.context.contains_key(DONE)
    }

    fn with_context(mut self, context: BTreeMap<String, String>) -> Self {
        let redacted = context
            .into_iter()
            .map(|(name, value)| (name, without_tokens(&value)));
        self.context = redacted.collect();
        self
    }

    /// `detail` may quote a query, in which a mistake can put a token anywhere.
    pub(crate) fn with_status(status: StatusCode, reason: Reason, detail: String) -> Self {
        Self {
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            reason: reason.name(),
            detail: without_tokens(&detail),
            retryable: matches!(status.as_u16(), 429 | 503 | 504),
            may_have_applied: reason == Reason::UnknownOutcome,
            context: BTreeMap::new(),
            is_relayed: false,
        }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(refusal) => Self {
                is_relayed: true,
                ..Self::new(
                    Reason::named(refusal.reason.as_str()).unwrap_or(Reason::Internal),
                    refusal.message,
                )
                .with_context(refusal.context)
            },
            Error::Invalid(problem) => Self::invalid(problem),
            Error::Unknown { .. } => Self::new(Reason::UnknownOutcome, error.to_string()),
            Error::Unreachable { .. } => Self::new(Reason::NoLeader, error.to_string()),
            _ => Self::new(Reason::Internal, error.to_string()),
        }
    }
}

impl From<BrokerError> for Problem {
    fn from(error: BrokerError) -> Self {
        let (reason, detail) = match &error {
            // An HTTP client has no request id to repeat, and cannot follow the native API's redirect.
            BrokerError::Unknown(why) | BrokerError::UnknownInShard(why) => {
                (Reason::UnknownOutcome, format!("the outcome is unknown: {why}"))
            }
            BrokerError::NotLeader(_) => (Reason::NoLeader, error.to_string()),
            _ => (error.reason(), error.to_string()),
        };
        Self {
            may_have_applied: error.may_have_applied(),
            ..Self::new(reason, detail).with_context(error.context())
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let extra = match self.status {
            401 => Some((
                header::WWW_AUTHENTICATE,
                HeaderValue::from_static("Basic realm=\"quorate\""),
            )),
            429 | 503 => Some((header::RETRY_AFTER, HeaderValue::from_static("1"))),
            _ => None,
        };
        let unaudited = Unaudited((!self.is_relayed && !self.retryable).then(|| self.detail.clone()));
        let mut response = (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], Json(self)).into_response();
        response.headers_mut().extend(extra);
        response.extensions_mut().insert(unaudited);
        response
    }
}

/// Turns the router's own refusals, which are plain text or empty, into problems.
pub(crate) async fn describe(response: Response) -> Response {
    let status = response.status();
    if !status.is_client_error()
        || response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().ends_with(b"json"))
    {
        return response;
    }
    // Discarded: the status stays, and only its detail is lost.
    let text = axum::body::to_bytes(response.into_body(), 4096)
        .await
        .unwrap_or_default();
    let detail = match text.is_empty() {
        true => "there is no such operation; GET /openapi.json lists them".to_owned(),
        false => String::from_utf8_lossy(&text).into_owned(),
    };
    Problem::with_status(status, Reason::InvalidArgument, detail).into_response()
}
