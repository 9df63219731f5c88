//! Client options and their defaults.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use quorate_proto::redact::without_tokens;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::client::Client;
use crate::connector::Connector;
use crate::error::{Error, Result};
use crate::login::{Login, read_token};
use crate::random::Random;
use crate::tls::Tls;
use crate::vhost::DEFAULT_VHOST;

/// Builder for a [`Client`]: endpoints, credentials, TLS and timeouts.
#[derive(Clone, Debug)]
pub struct Builder {
    config: Config,
}

#[derive(Clone, Debug)]
pub(crate) struct Config {
    /// `host:port`, without a scheme, in the order given.
    pub(crate) endpoints: Vec<String>,
    pub(crate) vhost: String,
    pub(crate) tls: Option<Tls>,
    pub(crate) login: Login,
    pub(crate) timeout: Duration,
    /// Whether the time for large transfers is added to `timeout`.
    pub(crate) is_timeout_extended: bool,
    pub(crate) fixed: FixedTimeouts,
    pub(crate) backoff_initial: Duration,
    pub(crate) backoff_max: Duration,
    pub(crate) connector: Connector,
    pub(crate) random: Random,
}

/// The timeouts that the application has set. They end a wait whatever its progress.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FixedTimeouts {
    pub(crate) attempt: Option<Duration>,
    pub(crate) connect: Option<Duration>,
    pub(crate) probe: Option<Duration>,
    /// The interval and the timeout.
    keepalive: Option<(Duration, Duration)>,
}

/// How long a node that is busy gets for a small answer.
pub(crate) const BUSY_ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The longest wait for a look-up, a connection or a small answer, however slow the network is.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(15);

const PING_AFTER: Duration = Duration::from_millis(400);
const PING_LATE: Duration = Duration::from_millis(800);
/// HTTP/2's own timeout of a ping, which may wait behind megabytes. It ends connections that the client has left.
const PING_WITHIN: Duration = Duration::from_secs(120);

/// Maximum response size in bytes. The broker's responses stay far below it.
pub(crate) const ANSWER_BYTES_MAX: usize = 512 << 20;

/// The broker's limit, checked here because an oversized header would end the connection.
const VHOST_BYTES_MAX: usize = 255;

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            vhost: DEFAULT_VHOST.to_owned(),
            tls: None,
            login: Login::default(),
            timeout: Duration::from_secs(30),
            is_timeout_extended: true,
            fixed: FixedTimeouts::default(),
            backoff_initial: Duration::from_millis(20),
            backoff_max: Duration::from_millis(500),
            connector: Connector::default(),
            random: Random::default(),
        }
    }
}

impl Config {
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.fixed.attempt.unwrap_or(Duration::from_secs(1))
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        self.fixed.connect.unwrap_or(Duration::from_millis(500))
    }

    pub(crate) fn probe_timeout(&self) -> Duration {
        self.fixed.probe.unwrap_or(Duration::from_millis(500))
    }

    /// The interval and the timeout of HTTP/2's pings.
    pub(crate) fn keepalive(&self) -> (Duration, Duration) {
        self.fixed.keepalive.unwrap_or((PING_AFTER, PING_WITHIN))
    }

    /// After this time without a byte, a ping is overdue. None if the keepalive is fixed.
    pub(crate) fn quiet_after(&self) -> Option<Duration> {
        self.fixed.keepalive.is_none().then_some(PING_AFTER + PING_LATE)
    }

    /// When the opening of a stream is given up, if its caller waits until `deadline`.
    pub(crate) fn open_deadline(&self, deadline: Instant) -> Instant {
        let earliest = Instant::now() + self.attempt_timeout() * 3;
        self.fixed.attempt.map_or(earliest.max(deadline), |_| earliest)
    }
}

impl Default for Builder {
    fn default() -> Self {
        Self::new()
    }
}

impl Builder {
    /// Creates a builder with no endpoints and default options.
    #[must_use]
    pub fn new() -> Self {
        Self {
            config: Config::default(),
        }
    }

    /// Adds a node, as `host:port` or `http://host:port`. `https://host:port` enables [TLS](Self::tls) for
    /// all nodes, by default with the operating system's root certificates. The default port is 7400.
    ///
    /// One reachable endpoint is enough, because the client discovers the other nodes from it. Give several
    /// so that the first connection does not depend on one node.
    #[must_use]
    pub fn endpoint(mut self, endpoint: impl Into<String>) -> Self {
        let endpoint = endpoint.into();
        if endpoint.trim().starts_with("https://") {
            self.config.tls.get_or_insert_with(Tls::with_system_roots);
        }
        self.config.endpoints.push(with_port(bare(&endpoint)));
        self
    }

    /// Adds several nodes.
    #[must_use]
    pub fn endpoints<I>(self, endpoints: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        endpoints.into_iter().fold(self, Self::endpoint)
    }

    /// Sets the vhost of all queues and exchanges that this client uses or lists. Default: `/`.
    ///
    /// Calls are refused with `VHOST_NOT_FOUND` if the vhost does not exist, or if the node runs a release
    /// without vhosts.
    #[must_use]
    pub fn vhost(mut self, vhost: impl Into<String>) -> Self {
        self.config.vhost = vhost.into();
        self
    }

    /// Uses TLS for every connection.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.config.tls = Some(tls);
        self
    }

    /// Logs in with a password. Without [TLS](Self::tls), the password is sent unencrypted.
    #[must_use]
    pub fn password(mut self, user: &str, password: impl AsRef<[u8]>) -> Self {
        self.config.login = Login::password(user, password.as_ref());
        self
    }

    /// Logs in with an API token or the token of an identity provider, instead of a password.
    #[must_use]
    pub fn api_token(mut self, token: &str) -> Self {
        self.config.login = Login::token(token);
        self
    }

    /// Logs in with the token in the first line of a file, and reads the file again when that token has expired or
    /// was revoked. [`token_callback`](Self::token_callback) has the rules.
    #[must_use]
    pub fn token_file(self, path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        self.token_callback(move || {
            let path = path.clone();
            async move { read_token(&path).await }
        })
    }

    /// Logs in with the token that `fetch` returns. The client calls it for the first connection, and again after a
    /// node has refused the token. Calls and publishers then retry with the new token, and consumers keep their leases
    /// if both tokens are of the same user.
    ///
    /// The new token must be available before the old one ends: a call fails with `LOGIN_REFUSED` if the new token is
    /// refused too. If `fetch` fails or takes more than 15 s, it is called again until the call's timeout.
    ///
    /// ```no_run
    /// # async fn read_from_vault() -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn example() -> quorate_client::Result<()> {
    /// let client = quorate_client::Client::builder()
    ///     .endpoint("broker-0:7400")
    ///     .token_callback(read_from_vault)
    ///     .connect()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn token_callback<F, T>(mut self, fetch: F) -> Self
    where
        F: Fn() -> T + Send + Sync + 'static,
        T: Future<Output = io::Result<String>> + Send + 'static,
    {
        self.config.login = Login::renewed(move || Box::pin(fetch()));
        self
    }

    /// Sets the timeout of a call, including all retries. A call with no response by then fails with
    /// [`Unknown`](Error::Unknown) if it was sent, and with [`Unreachable`](Error::Unreachable) if not.
    /// Default: a [base timeout](Self::base_timeout) of 30 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        (self.config.timeout, self.config.is_timeout_extended) = (timeout, false);
        self
    }

    /// Like [`timeout`](Self::timeout), but a call gets more time while it makes progress: for the first look-up of
    /// a name, and 34 s for each MiB that is transferred, up to 10 minutes. For a [`Publisher`](crate::Publisher), it
    /// starts again whenever the oldest publish is confirmed.
    #[must_use]
    pub fn base_timeout(mut self, timeout: Duration) -> Self {
        (self.config.timeout, self.config.is_timeout_extended) = (timeout, true);
        self
    }

    /// Sets the timeout of one attempt. When it expires, the client asks all known nodes for the leader and
    /// retries there with the same request id. The timeout doubles while the leader stays the same.
    ///
    /// By default the client asks after 1 s, and retries only if another node leads.
    #[must_use]
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.config.fixed.attempt = Some(timeout);
        self
    }

    /// Sets the timeout for opening a connection, without the first look-up of its name. By default the client
    /// tries the other nodes after 500 ms, and accepts a connection that takes up to 15 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.config.fixed.connect = Some(timeout);
        self
    }

    /// Sets the timeout of the status request that asks a node whether it is the leader. By default the client
    /// asks again after 500 ms, and accepts an answer that takes up to 15 s.
    #[must_use]
    pub fn probe_timeout(mut self, timeout: Duration) -> Self {
        self.config.fixed.probe = Some(timeout);
        self
    }

    /// Configures keepalive pings. A connection with calls in flight is pinged after `interval` of silence,
    /// and closed if the ping is not answered within `timeout`. This detects a frozen node during a long call or
    /// a stream. On a slow link, a ping also waits behind large messages.
    ///
    /// By default the interval is 400 ms, and after another 800 ms the client probes the nodes. It leaves the
    /// connection if they show a fault, or after 15 s of silence.
    #[must_use]
    pub fn keepalive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.config.fixed.keepalive = Some((interval, timeout));
        self
    }

    /// Sets the delay between attempts. It starts at `initial` (default 20 ms) and doubles up to `max`
    /// (default 500 ms). Jitter scales each delay to between 50% and 100%.
    #[must_use]
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.config.backoff_initial = initial;
        self.config.backoff_max = max.max(initial);
        self
    }

    /// Replaces TCP with a custom transport, such as a proxy, a Unix socket or an in-process pipe. `connect`
    /// is called for each new connection with the node's `host:port`, as configured or as advertised by the
    /// cluster.
    ///
    /// ```no_run
    /// # async fn example() -> quorate_client::Result<()> {
    /// use tokio::net::UnixStream;
    ///
    /// let client = quorate_client::Client::builder()
    ///     .endpoint("broker-0:7400")
    ///     .connector(|node| async move { UnixStream::connect(format!("/run/quorate/{node}")).await })
    ///     .connect()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn connector<F, C, IO>(mut self, connect: F) -> Self
    where
        F: Fn(String) -> C + Send + Sync + 'static,
        C: Future<Output = io::Result<IO>> + Send + 'static,
        IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        self.config.connector = Connector::new(connect);
        self
    }

    /// Seeds the generator of ids and backoff jitter, for deterministic simulations. By default, randomness
    /// comes from the operating system.
    ///
    /// Never use the same seed for two clients of a cluster, even at different times: the broker would treat
    /// one client's requests as retries of the other's.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.config.random = Random::seeded(seed);
        self
    }

    /// Creates the client and finds the leader within [`timeout`](Self::timeout).
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the vhost or an endpoint is malformed, or no endpoint is given;
    /// [`Error::Refused`] with `LOGIN_REFUSED`; [`Error::Unreachable`] if no leader was found in time.
    pub async fn connect(self) -> Result<Client> {
        let client = self.connect_lazy()?;
        client.find_leader().await?;
        Ok(client)
    }

    /// Creates a client that finds the leader on its first call. Must be called within a Tokio runtime.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the vhost or an endpoint is malformed, or no endpoint is given.
    pub fn connect_lazy(self) -> Result<Client> {
        if self.config.endpoints.is_empty() {
            return Err(Error::Invalid("no endpoint is given".to_owned()));
        }
        if !(1..=VHOST_BYTES_MAX).contains(&self.config.vhost.len()) {
            return Err(Error::Invalid(format!(
                "the vhost name must be 1 to {VHOST_BYTES_MAX} bytes long"
            )));
        }
        for endpoint in &self.config.endpoints {
            check(endpoint)?;
        }
        Ok(Client::new(self.config))
    }
}

/// Strips the scheme from an endpoint.
pub(crate) fn bare(endpoint: &str) -> &str {
    let endpoint = endpoint.trim();
    endpoint
        .strip_prefix("http://")
        .or(endpoint.strip_prefix("https://"))
        .unwrap_or(endpoint)
        .trim_end_matches('/')
}

/// Adds the default port to a host. A number alone is more likely a port, and is refused later.
fn with_port(endpoint: &str) -> String {
    let has_port = endpoint.contains(':') && !endpoint.ends_with(']');
    if has_port || endpoint.bytes().all(|byte| byte.is_ascii_digit()) {
        endpoint.to_owned()
    } else {
        format!("{endpoint}:7400")
    }
}

fn check(endpoint: &str) -> Result<()> {
    let shown = without_tokens(endpoint);
    let malformed = || Error::Invalid(format!("endpoint {shown:?} is not of the form host:port"));
    let (host, port) = endpoint.rsplit_once(':').ok_or_else(malformed)?;
    let port: u16 = port.parse().map_err(|_| malformed())?;
    let uri: Result<tonic::codegen::http::Uri, _> = format!("http://{endpoint}").parse();
    if host.is_empty() || host.contains('/') || port == 0 || uri.is_err() || shown != endpoint {
        return Err(malformed());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_shows_no_secret() {
        for builder in [
            Builder::new().password("ann", "s3cret"),
            Builder::new().api_token("qrt_s3cret\n\u{7}é"),
        ] {
            let shown = format!("{builder:?}");
            assert!(
                !["s3cret", "Basic", "Bearer"]
                    .iter()
                    .any(|part| shown.contains(part)),
                "{shown}"
            );
        }
    }

    #[test]
    fn endpoints_are_host_and_port_with_or_without_a_scheme() {
        assert_eq!(bare("http://a:1/"), "a:1");
        for good in [
            "localhost",
            "[::1]",
            "localhost:7400",
            "10.0.0.1:1",
            "[::1]:7400",
            "broker-0.svc:7400",
        ] {
            assert!(check(&with_port(good)).is_ok(), "{good}");
        }
        for bad in ["7400", "a:0", "a:99999", ":7400", "https://a:1", "a b:1", ""] {
            assert!(check(&with_port(bad)).is_err(), "{bad}");
        }
    }
}
