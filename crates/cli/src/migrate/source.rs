//! The RabbitMQ that is migrated: its management API, and its AMQP port.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;

use anyhow::anyhow;
use quorate_amqp_client::{Closed, Connection, v1};
use quorate_tls::{Connector, http};
use regex_lite::Regex;
use reqwest::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use super::MigrateArgs;
use super::address::{AMQP_PORTS, Address, Url};
use super::channel::Channel;
use super::connections::Connections;
use super::taken::Version;
use crate::exit::{Class, Failure};
use crate::login::read;

const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// RabbitMQ sends nothing while it builds a long list.
const RESPONSE_WITHIN: Duration = Duration::from_secs(120);
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// RabbitMQ sends a heartbeat after half of this, which must be later than a reply is overdue.
const HEARTBEAT_SECONDS: u16 = 90;
/// Open connections that no queue uses.
const IDLE_CONNECTIONS_MAX: usize = 64;

pub(super) struct Source {
    management: Url,
    pub(super) management_login: Login,
    pub(super) amqp_login: Login,
    tls: Connector,
    pub(super) overview: Overview,
    /// The version of AMQP over which all messages were published, if that is known.
    pub(super) published_over: Option<Version>,
    /// The run goes on until it is stopped.
    pub(super) is_followed: bool,
    /// The candidates for AMQP. The first is the one that last accepted a connection.
    amqp: RefCell<VecDeque<Url>>,
    /// Of each policy that has one, with its vhost and pattern.
    delivery_limits: RefCell<Vec<(String, Option<Regex>, u64)>>,
    /// With their vhosts.
    idle: RefCell<VecDeque<(String, Connections)>>,
}

#[derive(Clone)]
pub(super) struct Login {
    pub(super) user: String,
    pub(super) password: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Overview {
    product_name: String,
    pub(super) rabbitmq_version: String,
    cluster_name: Option<String>,
    node: String,
    listeners: Vec<Listener>,
}

#[derive(Deserialize)]
struct Listener {
    node: String,
    protocol: String,
    port: u16,
}

impl Source {
    pub(super) async fn connect(args: &MigrateArgs) -> Result<Self, Failure> {
        let management = args.from.management().map_err(Failure::Usage)?;
        let amqp = args.from_amqp.as_ref().map(Address::amqp);
        let amqp = amqp.transpose().map_err(Failure::Usage)?;
        let variable = std::env::var("QUORATE_FROM_PASSWORD")
            .ok()
            .filter(|it| !it.is_empty());
        let (user, password) = match (management.user.clone(), management.password.clone().or(variable)) {
            (None, password) => ("guest".to_owned(), password.unwrap_or_else(|| "guest".to_owned())),
            (Some(user), Some(password)) => (user, password),
            (Some(_), None) => {
                let usage = "--from needs a password: set QUORATE_FROM_PASSWORD, or put it into the URL";
                return Err(Failure::Usage(usage.to_owned()));
            }
        };
        let management_login = Login { user, password };
        let mut this = Self {
            management,
            amqp_login: management_login.for_amqp(amqp.as_ref())?,
            management_login,
            tls: connector(args).map_err(Failure::Usage)?,
            overview: Overview::default(),
            published_over: args.published_over,
            is_followed: args.follow,
            amqp: RefCell::default(),
            delivery_limits: RefCell::default(),
            idle: RefCell::default(),
        };
        this.overview = this.get("overview").await?;
        if this.overview.product_name == "Quorate" {
            let address = this.management.address();
            return Err(Failure::Usage(format!(
                "{address} is Quorate; --from takes the URL of RabbitMQ"
            )));
        }
        if this.is_before((4, 0)) && this.published_over.replace(Version::Basic) == Some(Version::Amqp1) {
            let usage = "RabbitMQ 3 stores all messages as those of 0-9-1; leave out --published-over";
            return Err(Failure::Usage(usage.to_owned()));
        }
        this.check_administrator().await?;
        this.amqp = RefCell::new(amqp.map_or_else(|| this.reported_ports(), |given| [given].into()));
        Ok(this)
    }

    /// RabbitMQ leaves queues and policies out of its lists for any other user, without an error.
    async fn check_administrator(&self) -> Result<(), Failure> {
        if is_administrator(&self.get("whoami").await?) {
            return Ok(());
        }
        Err(Failure::Partly {
            class: Class::Refused,
            message: format!(
                "RabbitMQ shows all queues and policies only to an administrator, and '{}' is none; give that user the tag \
                 administrator, or use another login in --from",
                self.management_login.user
            ),
        })
    }

    /// The AMQP listeners that match `--from` in having TLS, or the other listeners if none does. The node that has answered is
    /// reached by the host of `--from`, and the other nodes by their names.
    fn reported_ports(&self) -> VecDeque<Url> {
        let Overview { listeners, node, .. } = &self.overview;
        let with_tls = |has_tls| {
            let protocol = if has_tls { "amqp/ssl" } else { "amqp" };
            let mut urls = VecDeque::new();
            for listener in listeners.iter().filter(|it| it.protocol == protocol) {
                let mut url = Url {
                    has_tls,
                    port: listener.port,
                    ..self.management.clone()
                };
                match listener.node.split_once('@') {
                    Some((_, host)) if listener.node != *node => {
                        host.clone_into(&mut url.host);
                        urls.push_back(url);
                    }
                    _ => urls.push_front(url),
                }
            }
            Some(urls).filter(|urls| !urls.is_empty())
        };
        let has_tls = self.management.has_tls;
        // Without statistics, RabbitMQ reports no listeners.
        let default = Url {
            port: AMQP_PORTS[usize::from(has_tls)],
            ..self.management.clone()
        };
        with_tls(has_tls)
            .or_else(|| with_tls(!has_tls))
            .unwrap_or_else(|| [default].into())
    }

    /// Whether `--from` has TLS, but the messages come in plain text.
    pub(super) fn lacks_tls(&self) -> bool {
        self.management.has_tls && self.amqp.borrow().iter().any(|url| !url.has_tls)
    }

    /// Reads the policies again. The listing of queues shows their effects only seconds later. Returns the regular policies.
    pub(super) async fn read_policies(&self) -> Result<Vec<Value>, Failure> {
        let policies: Vec<Value> = self.get("policies").await?;
        let of_operator: Vec<Value> = self.get("operator-policies").await?;
        let limit = |policy: &Value| {
            let pattern = Regex::new(policy["pattern"].as_str()?).ok();
            Some((
                policy["vhost"].as_str()?.to_owned(),
                pattern,
                policy["definition"]["delivery-limit"].as_u64()?,
            ))
        };
        self.delivery_limits
            .replace(policies.iter().chain(&of_operator).filter_map(limit).collect());
        Ok(policies)
    }

    /// The lowest delivery limit of the policies that may apply to a queue. One with an unknown kind of pattern may.
    pub(super) fn delivery_limit_of_policies(&self, vhost: &str, queue: &str) -> Option<u64> {
        let limits = self.delivery_limits.borrow();
        let matching = (limits.iter())
            .filter(|(its, pattern, _)| its == vhost && pattern.as_ref().is_none_or(|it| it.is_match(queue)));
        matching.map(|(.., limit)| *limit).min()
    }

    /// The delivery limit of a quorum queue that has none of its own.
    pub(super) fn default_delivery_limit(&self) -> Option<u64> {
        (!self.is_before((4, 0))).then_some(20)
    }

    /// Whether a return counts toward the delivery limit even if the consumer reports no failure.
    pub(super) fn counts_all_returns(&self) -> bool {
        self.is_before((4, 3))
    }

    /// Whether a consumer of AMQP 1.0 gets the `reply_to` of 0-9-1 as the address of a queue.
    pub(super) fn has_reply_addresses(&self) -> bool {
        !self.is_before((4, 2))
    }

    fn is_before(&self, release: (u32, u32)) -> bool {
        let mut numbers = (self.overview.rabbitmq_version.split('.')).map(|part| part.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < release
    }

    /// Reads `/api/PATH`.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let (address, user) = (self.management.address(), &self.management_login.user);
        let (status, body) = self.request(path).await.map_err(|error| Failure::Partly {
            class: Class::Unreachable,
            message: format!(
                "could not reach RabbitMQ's management API at {address}: {}",
                describe(&error)
            ),
        })?;
        let problem = match status {
            StatusCode::OK => match serde_json::from_slice(&body) {
                Ok(value) => return Ok(value),
                Err(error) => format!("{address} does not answer as RabbitMQ's management API does: {error}"),
            },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => format!(
                "RabbitMQ refuses the user '{user}'; check the password, and that the user has the tag administrator"
            ),
            _ => {
                format!("{address} answers a request for /api/{path} with {status}; check the URL of --from")
            }
        };
        Err(Failure::Partly {
            class: Class::Refused,
            message: problem,
        })
    }

    async fn request(&self, path: &str) -> anyhow::Result<(StatusCode, Vec<u8>)> {
        let (url, Login { user, password }) = (&self.management, &self.management_login);
        let scheme = if url.has_tls { "https" } else { "http" };
        let client = http::client(&self.tls)
            .connect_timeout(CONNECT_WITHIN)
            .read_timeout(RESPONSE_WITHIN);
        let request = client
            .build()?
            .get(format!("{scheme}://{}{}/api/{path}", url.address(), url.prefix));
        let response = request.basic_auth(user, Some(password)).send().await;
        let response = response.map_err(|error| match error {
            _ if error.is_timeout() => anyhow!("it does not answer"),
            _ if error.is_connect() => anyhow!(http::cause(error)),
            _ => anyhow!(http::cause(error))
                .context("no HTTP response came; check the port, and http or https"),
        })?;
        Ok((response.status(), http::body(response, RESPONSE_BYTES_MAX).await?))
    }

    /// Idle AMQP connections to the vhost, or new ones.
    pub(super) async fn connections(&self, vhost: &str) -> anyhow::Result<Connections> {
        let place = self.idle.borrow().iter().position(|(its, _)| its == vhost);
        if let Some((_, connections)) = place.and_then(|place| self.idle.borrow_mut().remove(place)) {
            return Ok(connections);
        }
        Ok(Connections {
            channel: Channel::new(self.open(vhost).await?),
            session: None,
        })
    }

    /// A new connection of AMQP 1.0. It goes to the node that has last accepted one of 0-9-1, whose greeting has named the cluster.
    pub(super) async fn open_amqp1(&self, vhost: &str) -> anyhow::Result<v1::Connection> {
        let node = self.amqp.borrow()[0].clone();
        v1::Connection::open_with(&self.login_at(&node, vhost), node.has_tls.then_some(&self.tls)).await
    }

    fn login_at(&self, node: &Url, vhost: &str) -> quorate_amqp_client::Url {
        let Login { user, password } = &self.amqp_login;
        quorate_amqp_client::Url::new(&node.host, node.port, user, password, vhost)
    }

    /// A new AMQP connection, to the first node that accepts it.
    pub(super) async fn open(&self, vhost: &str) -> anyhow::Result<Connection> {
        let (candidates, mut first_error) = (self.amqp.borrow().clone(), None);
        for candidate in candidates {
            let url = self.login_at(&candidate, vhost);
            let options = quorate_amqp_client::Options {
                tls: candidate.has_tls.then(|| self.tls.clone()),
                heartbeat_seconds: HEARTBEAT_SECONDS,
                understands_blocked: true,
                // Behind a port mapping, the reported port may be another broker's, even this cluster's.
                cluster_names: self.overview.cluster_names(),
            };
            match Connection::open_with(&url, &options).await {
                Ok(connection) => {
                    let mut all = self.amqp.borrow_mut();
                    let place = all.iter().position(|url| *url == candidate);
                    all.rotate_left(place.unwrap_or(0));
                    return Ok(connection);
                }
                Err(refusal) if refusal.is::<Closed>() => return Err(refusal),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.expect("there is a candidate"))
    }

    /// Keeps connections that hold no message for the next queue.
    pub(super) fn keep(&self, vhost: &str, connections: Connections) {
        let mut idle = self.idle.borrow_mut();
        idle.push_back((vhost.to_owned(), connections));
        if idle.len() > IDLE_CONNECTIONS_MAX {
            idle.pop_front();
        }
    }

    /// Drops the idle connections after another connection has broken, because they are likely to be broken too.
    pub(super) fn drop_idle(&self) {
        self.idle.take();
    }

    pub(super) async fn close_idle(&self) {
        let idle = self.idle.take().into_iter();
        let closed = futures_util::future::join_all(idle.map(|(_, connections)| connections.close()));
        let _ = timeout(CONNECT_WITHIN, closed).await;
    }
}

impl Login {
    /// The login in the URL of `--from-amqp`, or else this one. Another user does not get this password.
    fn for_amqp(&self, url: Option<&Url>) -> Result<Self, Failure> {
        let user = url
            .and_then(|it| it.user.clone())
            .unwrap_or_else(|| self.user.clone());
        let own = (user == self.user).then(|| self.password.clone());
        let password = url.and_then(|it| it.password.clone()).or(own).ok_or_else(|| {
            Failure::Usage("--from-amqp has another user than --from, so its URL needs a password".to_owned())
        })?;
        Ok(Self { user, password })
    }
}

impl Overview {
    /// The beginnings of the cluster names that its nodes announce. Until one is set, each node announces its own name, with the
    /// name of its machine as the host.
    fn cluster_names(&self) -> Vec<String> {
        let of_node = |node: &str| {
            let (name, host) = node.split_once('@').unwrap_or((node, ""));
            let machine = host
                .split('.')
                .next()
                .filter(|it| *it != "localhost" && it.parse::<u8>().is_err());
            format!("{name}@{}", machine.unwrap_or_default())
        };
        let mut names = Vec::from_iter(self.cluster_name.clone());
        if names.iter().any(|name| name.starts_with(&of_node(&self.node))) {
            names.extend(self.listeners.iter().map(|it| of_node(&it.node)));
        }
        names
    }
}

/// Before 3.9, RabbitMQ joins the tags of a user with commas.
fn is_administrator(user: &Value) -> bool {
    match &user["tags"] {
        Value::Array(tags) => tags.iter().any(|tag| tag == "administrator"),
        Value::String(tags) => tags.split(',').any(|tag| tag.trim() == "administrator"),
        _ => false,
    }
}

/// An error with its causes, and with the flags of this command in its advice.
pub(super) fn describe(error: &anyhow::Error) -> String {
    let text = format!("{error:#}").replace("--tls-ca", "--from-ca");
    text.replace(", or give the node --tls-cert", "")
}

fn connector(args: &MigrateArgs) -> Result<Connector, String> {
    let roots = match &args.from_ca {
        Some(ca) => quorate_tls::roots(&read(ca)?).map_err(|error| format!("{}: {error}", ca.display()))?,
        None => quorate_tls::system_roots(),
    };
    let identity = args
        .from_cert
        .as_ref()
        .zip(args.from_key.as_ref())
        .map(|(cert, key)| {
            quorate_tls::identity(&read(cert)?, &read(key)?)
                .map_err(|error| format!("{}: {error}", cert.display()))
        });
    Ok(Connector::new(roots, identity.transpose()?).without_alpn())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_tag_administrator_shows_all_queues() {
        let has = |tags: Value| is_administrator(&json!({ "tags": tags }));
        assert!(has(json!(["management", "administrator"])) && has(json!("management,administrator")));
        assert!(!has(json!(["monitoring", "policymaker"])) && !has(json!("")) && !has(json!(null)));
    }

    #[test]
    fn the_nodes_of_a_cluster_without_a_name_announce_their_own() {
        let names = |cluster_name: &str| {
            let listeners = ["r@b.example", "s@localhost"]
                .map(|node| json!({ "node": node, "protocol": "amqp", "port": 1 }));
            let overview = json!({ "cluster_name": cluster_name, "node": "r@a", "listeners": listeners });
            Overview::deserialize(overview).unwrap().cluster_names()
        };
        assert_eq!(names("r@a.example"), ["r@a.example", "r@b", "s@"]);
        assert_eq!(names("shop"), ["shop"]);
    }
}
