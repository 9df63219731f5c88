//! The client's credentials, and the renewal of a token that a node has refused.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use quorate_proto::redact::without_tokens;
use tokio::io::AsyncReadExt as _;
use tonic::metadata::AsciiMetadataValue;

use crate::config::ANSWER_MAX;
use crate::failure::{Failure, RetryHint};
use crate::reason::Reason;

/// Far above the broker's limit for a login.
const TOKEN_FILE_BYTES_MAX: u64 = 1 << 20;

/// Most bytes of a token that are sent. That is above the broker's limit for a token, and within HTTP/2's for headers.
const TOKEN_BYTES_SENT_MAX: usize = 15 << 10;

/// Where the credentials of new connections come from.
#[derive(Clone)]
pub(crate) enum Login {
    Fixed(Arc<Credentials>),
    Renewed(Arc<TokenSource>),
}

/// The credentials that the requests of one connection carry.
#[derive(Debug, Default)]
pub(crate) struct Credentials {
    /// Marked as sensitive, so `Debug` does not show it. None without a login.
    pub(crate) authorization: Option<AsciiMetadataValue>,
    is_renewable: bool,
    was_accepted: AtomicBool,
    is_stale: AtomicBool,
}

pub(crate) struct TokenSource {
    fetch: Box<dyn Fn() -> BoxFuture<'static, io::Result<String>> + Send + Sync>,
    /// All connections share one fetch, and a caller that times out does not cancel it.
    latest: Mutex<Option<Fetch>>,
}

type Fetch = Shared<BoxFuture<'static, Result<Arc<Credentials>, String>>>;

impl Login {
    pub(crate) fn password(user: &str, password: &[u8]) -> Self {
        let pair = [user.as_bytes(), b":", password].concat();
        Self::Fixed(Credentials::new(&format!("Basic {}", STANDARD.encode(pair))).into())
    }

    pub(crate) fn token(token: &str) -> Self {
        Self::Fixed(Credentials::bearer(token).into())
    }

    pub(crate) fn renewed(
        fetch: impl Fn() -> BoxFuture<'static, io::Result<String>> + Send + Sync + 'static,
    ) -> Self {
        Self::Renewed(Arc::new(TokenSource {
            fetch: Box::new(fetch),
            latest: Mutex::default(),
        }))
    }

    /// The credentials for a new connection. The error says why the source gave no token.
    pub(crate) async fn credentials(&self) -> Result<Arc<Credentials>, String> {
        match self {
            Self::Fixed(credentials) => Ok(credentials.clone()),
            Self::Renewed(source) => source.latest().await,
        }
    }
}

impl TokenSource {
    /// Starts another fetch if the latest one has failed, or its token is stale.
    fn latest(&self) -> Fetch {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.take_if(|fetch| {
            let result = fetch.peek();
            result.is_some_and(|result| !result.as_ref().is_ok_and(|it| !it.is_stale()))
        });
        let start = || checked((self.fetch)()).boxed().shared();
        latest.get_or_insert_with(start).clone()
    }
}

async fn checked(token: BoxFuture<'static, io::Result<String>>) -> Result<Arc<Credentials>, String> {
    let why = match tokio::time::timeout(ANSWER_MAX, token).await {
        Ok(Ok(token)) if token.trim().is_empty() => "it is empty".to_owned(),
        Ok(Ok(token)) => {
            return Ok(Arc::new(Credentials {
                is_renewable: true,
                ..Credentials::bearer(&token)
            }));
        }
        Ok(Err(error)) => without_tokens(&error.to_string()),
        Err(_) => format!("no answer within {ANSWER_MAX:?}"),
    };
    Err(format!("cannot get the token for the login: {why}"))
}

/// The first line of a file.
pub(crate) async fn read_token(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    let read = async {
        let file = tokio::fs::File::open(path).await?;
        file.take(TOKEN_FILE_BYTES_MAX).read_to_string(&mut text).await
    };
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    read.await.map_err(named)?;
    let first = text.trim_start_matches('\u{feff}').lines().next();
    Ok(first.unwrap_or_default().to_owned())
}

impl Credentials {
    fn new(authorization: &str) -> Self {
        let mut value: AsciiMetadataValue = authorization.parse().expect("it is printable ASCII");
        value.set_sensitive(true);
        Self {
            authorization: Some(value),
            ..Self::default()
        }
    }

    fn bearer(token: &str) -> Self {
        // Encoding never changes a valid token. It only makes an invalid one safe to send, and the broker
        // refuses it.
        let mut token = utf8_percent_encode(token.trim(), CONTROLS).to_string();
        if token.len() > TOKEN_BYTES_SENT_MAX {
            // HTTP/2 would refuse it without a reason. Without its middle, the broker refuses it for its size.
            let half = TOKEN_BYTES_SENT_MAX / 2;
            token.replace_range(half..token.len() - half, "");
        }
        Self::new(&format!("Bearer {token}"))
    }

    /// Records that a node has answered a request with these credentials.
    pub(crate) fn note_accepted(&self) {
        self.was_accepted.store(true, Ordering::Relaxed);
    }

    /// Whether a node has refused this token, so that new requests need another one from its source.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale.load(Ordering::Relaxed)
    }

    /// Marks a renewable token as stale if the failure is its refusal, and returns whether to retry with the next token.
    /// The refusal of a token that was never accepted is final, so a source of wrong tokens causes no loop.
    pub(crate) fn renew_after(&self, failure: &Failure) -> bool {
        let is_refused = matches!(failure, Failure::Final(refusal) if refusal.reason == Reason::LoginRefused);
        if !is_refused || !self.is_renewable {
            return false;
        }
        self.is_stale.store(true, Ordering::Relaxed);
        self.was_accepted.load(Ordering::Relaxed)
    }

    /// Makes a failure retryable if the token is [renewed](Self::renew_after).
    pub(crate) fn retry_if_renewed(&self, failure: Failure) -> Failure {
        match (self.renew_after(&failure), failure) {
            (true, Failure::Final(refusal)) => Failure::Retryable(RetryHint {
                maybe: false,
                moved: false,
                leader: None,
                after: Duration::ZERO,
                cause: refusal.to_string(),
                overload: None,
            }),
            (_, failure) => failure,
        }
    }
}

impl Default for Login {
    fn default() -> Self {
        Self::Fixed(Arc::default())
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(credentials) => credentials.fmt(f),
            Self::Renewed(_) => f.write_str("Renewed"),
        }
    }
}
