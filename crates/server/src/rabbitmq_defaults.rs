//! `--rabbitmq-defaults`: the first user and vhost from the variables of RabbitMQ's container image.
//!
//! The node serves no client until they are in force. A file in the data directory then records that, so later starts
//! ignore the variables, and a first start that was interrupted is repeated.

use std::env::{self, VarError};
use std::fmt::Display;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use quorate_node::access::check_user_name;
use quorate_node::types::{Permissions, Secret, UserName, VhostName};
use quorate_node::{Broker, BrokerError};

use crate::exit::{Exit, Fatal};

/// Testcontainers waits for the first three words, which RabbitMQ logs.
pub(crate) const STARTED: &str = "Server startup complete; Quorate accepts clients.";

const USER: &str = "RABBITMQ_DEFAULT_USER";
const PASSWORD: &str = "RABBITMQ_DEFAULT_PASS";
const VHOST: &str = "RABBITMQ_DEFAULT_VHOST";
const GUEST: &str = "guest";
const MARKER_FILE: &str = "DEFAULTS_APPLIED";
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The values of the variables.
#[derive(Clone, Debug)]
pub(crate) struct RabbitmqDefaults {
    user: UserName,
    password: Secret<String>,
    vhost: VhostName,
}

impl RabbitmqDefaults {
    pub(crate) fn from_environment() -> Result<Self, Fatal> {
        let user = UserName::new(&variable(USER, GUEST)?).map_err(|error| invalid(USER, error))?;
        check_user_name(&user).map_err(|error| invalid(USER, error))?;
        Ok(Self {
            user,
            password: Secret(variable(PASSWORD, GUEST)?),
            vhost: VhostName::new(&variable(VHOST, "/")?).map_err(|error| invalid(VHOST, error))?,
        })
    }

    /// Returns when the node has caught up, and this start or an earlier one has applied the defaults.
    pub(crate) async fn apply_once(&self, broker: &Broker, data: &Path) -> Result<(), Fatal> {
        let marker = data.join(MARKER_FILE);
        while !broker.is_auth_enabled().await && !marker.exists() {
            match self.apply(broker).await {
                Ok(()) => break,
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "the default user is not set up yet");
                }
                Err(error) => return Err(invalid("rabbitmq-defaults", error)),
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
        if self.password.0 != GUEST && !broker.is_auth_enabled().await {
            tracing::warn!(
                "{PASSWORD} does not protect this node: HTTP and gRPC need no login, unless {USER} names a user other than guest at the first start"
            );
        }
        File::create(&marker)
            .and_then(|_| File::open(data)?.sync_all())
            .map_err(|error| Fatal::new(Exit::Storage, format!("write {}: {error}", marker.display())))
    }

    /// Every step can be repeated. Authentication comes last, because it locks this anonymous handle out.
    async fn apply(&self, broker: &Broker) -> Result<(), BrokerError> {
        let Self {
            user,
            password,
            vhost,
        } = self;
        let hash = broker.password_hash(user, password.0.as_bytes()).await?;
        broker
            .put_user(user.clone(), Some(hash), vec!["administrator".to_owned()])
            .await?;
        broker.declare_vhost(None, vhost.clone()).await?;
        let [configure, write, read] = [".*"; 3].map(str::to_owned);
        let all = Permissions {
            configure,
            write,
            read,
        };
        broker
            .set_permissions(None, user.clone(), vhost.clone(), Some(all))
            .await?;
        // With authentication, `guest` could not log in.
        if user.as_str() != GUEST {
            let (_, access) = broker.access().await?;
            if let Some(guest) = access.users.into_keys().find(|name| name.as_str() == GUEST) {
                broker.delete_user(None, guest).await?;
            }
            broker.set_auth_enabled(None, true).await?;
        }
        Ok(())
    }
}

/// As in RabbitMQ, an empty variable counts as unset.
fn variable(name: &str, default: &str) -> Result<String, Fatal> {
    match env::var(name) {
        Ok(value) if !value.is_empty() => Ok(value),
        Ok(_) | Err(VarError::NotPresent) => Ok(default.to_owned()),
        Err(VarError::NotUnicode(_)) => Err(invalid(name, "is not UTF-8")),
    }
}

fn invalid(name: &str, problem: impl Display) -> Fatal {
    Fatal::usage(format!("{name}: {problem}"))
}
