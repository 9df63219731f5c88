//! The first user: the administrator of `--initial-admin`, or the user and vhost of `--rabbitmq-defaults`, which reads the
//! variables of RabbitMQ's container image.
//!
//! The node serves no client until they are in force. A file in the data directory then records that, so later starts
//! ignore the variables, and a first start that was interrupted is repeated. The nodes of a cluster may all do this at once,
//! and an empty node repeats it, so `--initial-admin` never changes a user that exists.

use std::env::{self, VarError};
use std::fmt::Display;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anstream::println;
use quorate_node::access::check_user_name;
use quorate_node::types::{Permissions, Role, Secret, UserName, VhostName};
use quorate_node::{Broker, BrokerError, Reason};

use crate::exit::{Exit, Fatal};

/// Testcontainers waits for the first three words, which RabbitMQ logs.
const STARTED: &str = "Server startup complete; Quorate accepts clients.";

const ADMIN_PASSWORD: &str = "QUORATE_INITIAL_ADMIN_PASSWORD";
const USER: &str = "RABBITMQ_DEFAULT_USER";
const PASSWORD: &str = "RABBITMQ_DEFAULT_PASS";
const VHOST: &str = "RABBITMQ_DEFAULT_VHOST";
const GUEST: &str = "guest";
const MARKER_FILE: &str = "DEFAULTS_APPLIED";
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// What a first start creates.
#[derive(Clone, Debug)]
pub(crate) struct FirstUser {
    user: UserName,
    password: Secret<String>,
    /// Only with `--rabbitmq-defaults`.
    rabbitmq_vhost: Option<VhostName>,
}

impl FirstUser {
    /// The user of `--initial-admin`, if that is set.
    pub(crate) fn admin(name: Option<&str>) -> Result<Option<Self>, Fatal> {
        // A secret that was made from a file usually ends with a line break.
        let password = variable(ADMIN_PASSWORD, "")?
            .trim_end_matches(['\r', '\n'])
            .to_owned();
        let Some(name) = name else {
            return match password.is_empty() {
                true => Ok(None),
                false => Err(invalid(
                    ADMIN_PASSWORD,
                    "needs initial-admin, the name of the user",
                )),
            };
        };
        let user = user_name("initial-admin", name)?;
        if name == GUEST {
            return Err(invalid(
                "initial-admin",
                "guest cannot log in; choose another name",
            ));
        }
        if password.is_empty() {
            return Err(invalid(
                "initial-admin",
                format!("needs its password in {ADMIN_PASSWORD}"),
            ));
        }
        Ok(Some(Self {
            user,
            password: Secret(password),
            rabbitmq_vhost: None,
        }))
    }

    /// The user of `--rabbitmq-defaults`.
    pub(crate) fn of_rabbitmq() -> Result<Self, Fatal> {
        Ok(Self {
            user: user_name(USER, &variable(USER, GUEST)?)?,
            password: Secret(variable(PASSWORD, GUEST)?),
            rabbitmq_vhost: Some(
                VhostName::new(&variable(VHOST, "/")?).map_err(|error| invalid(VHOST, error))?,
            ),
        })
    }

    /// Whether this start turns logins on before it serves a client.
    pub(crate) fn enables_auth_soon(&self, data: &Path) -> bool {
        self.user.as_str() != GUEST && !data.join(MARKER_FILE).exists()
    }

    /// Returns when this start or an earlier one has set the user up. A later start of a cluster's node waits for no leader.
    pub(crate) async fn apply_once(&self, broker: &Broker, data: &Path) -> Result<(), Fatal> {
        let (marker, broker) = (data.join(MARKER_FILE), broker.on_any_node());
        let setting = if self.rabbitmq_vhost.is_some() {
            "rabbitmq-defaults"
        } else {
            "initial-admin"
        };
        while !marker.exists() && !broker.is_auth_enabled().await {
            match self.apply(&broker).await {
                Ok(()) if self.user.as_str() == GUEST => break,
                // This node's own state may still lack the change, or that of a faster node.
                Ok(()) => {}
                Err(error) if error.reason() == Reason::LoginRefused => {}
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "the first user is not set up yet");
                }
                Err(error) => return Err(invalid(setting, error)),
            }
            if !broker.is_auth_enabled().await {
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
        File::create(&marker)
            .and_then(|_| File::open(data)?.sync_all())
            .map_err(|error| Fatal::new(Exit::Storage, format!("write {}: {error}", marker.display())))?;
        if self.rabbitmq_vhost.is_some() {
            if !broker.is_auth_enabled().await && self.password.0 != GUEST {
                tracing::warn!(
                    "{PASSWORD} does not protect this node: HTTP and gRPC need no login, unless {USER} names a user other than guest at the first start"
                );
            }
            println!("{STARTED}");
        }
        Ok(())
    }

    /// Every step can be repeated. Authentication comes last, because it locks this anonymous handle out.
    async fn apply(&self, broker: &Broker) -> Result<(), BrokerError> {
        match &self.rabbitmq_vhost {
            Some(vhost) => self.put_as_rabbitmq(broker, vhost).await?,
            None => self.add_if_missing(broker).await?,
        }
        // With authentication, `guest` could not log in.
        if self.user.as_str() != GUEST {
            broker.set_auth_enabled(None, true).await?;
        }
        Ok(())
    }

    async fn add_if_missing(&self, broker: &Broker) -> Result<(), BrokerError> {
        let password = Some(self.password.0.as_bytes());
        match broker
            .add_user(None, self.user.clone(), password, Role::Admin)
            .await
        {
            Err(error) if error.reason() != Reason::UserExists => Err(error),
            _ => Ok(()),
        }
    }

    async fn put_as_rabbitmq(&self, broker: &Broker, vhost: &VhostName) -> Result<(), BrokerError> {
        let Self { user, password, .. } = self;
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
        if user.as_str() != GUEST {
            let (_, access) = broker.access().await?;
            if let Some(guest) = access.users.into_keys().find(|name| name.as_str() == GUEST) {
                broker.delete_user(None, guest).await?;
            }
        }
        Ok(())
    }
}

fn user_name(setting: &str, text: &str) -> Result<UserName, Fatal> {
    let user = UserName::new(text).map_err(|error| invalid(setting, error))?;
    check_user_name(&user).map_err(|error| invalid(setting, error))?;
    Ok(user)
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
