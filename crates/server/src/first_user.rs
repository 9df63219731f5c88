//! The first user: the administrator of `--initial-admin`, or the default user and vhost of `--rabbitmq-defaults`.
//!
//! The node serves no client until they and the [definitions](crate::definitions) are in force. The cluster records that, so a
//! node with a new disk creates no user. A file in the data directory lets later starts go on without a leader. The nodes of a new
//! cluster may all do this at once, so `--initial-admin` never changes a user that exists.

use std::env::{self, VarError};
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use quorate_node::access::check_user_name;
use quorate_node::broker::{IssuerRequest, SetupStep};
use quorate_node::types::{
    DEFAULT_QUEUE_TYPE, GUEST, IssuerName, LoginRule, Permissions, Role, Secret, UserName, VhostName,
};
use quorate_node::{Broker, BrokerError, Reason};
use tokio::task::JoinHandle;

use crate::config::Config;
use crate::exit::Fatal;
use crate::transition::{Start, is_restore};
use crate::{marker, output};

/// Testcontainers waits for the first three words, which RabbitMQ logs.
const STARTED: &str = "Server startup complete; Quorate accepts clients.";

const ADMIN_PASSWORD: &str = "QUORATE_INITIAL_ADMIN_PASSWORD";
const MARKER_FILE: &str = "DEFAULTS_APPLIED";
/// The input of a step that has no other.
pub(crate) const DONE: &str = "done";
/// In the marker file: the node has created no user, because an older release probably has. The cluster does not record that.
const ASSUMED: &str = "assumed";
/// `default_queue_type` was `quorum` or `stream` at the last start, so a start without that removes the global parameter.
const QUORUM_MARKER_FILE: &str = "QUORUM_DEFAULT";
/// RabbitMQ's configuration had an issuer at the last start, so a start without one removes it.
const ISSUER_MARKER_FILE: &str = "ISSUER_CONFIGURED";
/// The name of that issuer.
const ISSUER: &str = "oauth2";
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// For how long a start waits for a change that needs a newer machine version, and the pause between two attempts.
const REPLICATED_WITHIN: Duration = Duration::from_secs(10);
const REPLICATE_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// What a first start creates.
#[derive(Clone, Debug)]
pub(crate) enum FirstUser {
    Admin(UserName, Secret<String>),
    /// None if the definitions have the users.
    Rabbitmq(Option<DefaultUser>),
}

#[derive(Clone, Debug)]
pub(crate) struct DefaultUser {
    pub(crate) name: UserName,
    pub(crate) password: Secret<String>,
    pub(crate) tags: Vec<String>,
    pub(crate) vhost: VhostName,
    pub(crate) permissions: Permissions,
}

/// Returns when the first user and the definitions are in force. A later start of a cluster's node waits for no leader,
/// unless the definitions have changed.
pub(crate) async fn set_up(config: &Config, broker: &Broker, start: Start<'_>) -> Result<(), Fatal> {
    let (data, operator) = (config.data(), broker.on_any_node().for_operator());
    let is_first = is_first_start(data);
    // Discarded: without the file, this is the first start.
    let mut marked = tokio::fs::read_to_string(data.join(MARKER_FILE))
        .await
        .unwrap_or_default();
    if is_first && let Some(first_user) = &config.first_user {
        operator.caught_up_once().await;
        let is_first_admin =
            matches!(first_user, FirstUser::Admin(..)) && is_restore(config) && !operator.has_administrator();
        if is_first_admin || !start.may_repeat_older_setup(&operator) {
            first_user.apply_once(config, &operator).await?;
        } else {
            first_user.warn_of_skip(&operator);
            ASSUMED.clone_into(&mut marked);
        }
    }
    let is_rabbitmq = matches!(config.first_user, Some(FirstUser::Rabbitmq(_)));
    if is_rabbitmq {
        set_default_queue_type(config, &operator).await?;
        Box::pin(set_issuer(config, &operator)).await?;
    }
    let is_strict = is_rabbitmq && is_first;
    config
        .definitions
        .import(&operator, data, is_strict, start)
        .await?;
    replicate_login_rule(config, &operator).await;
    // Only now, because a start that the definitions have refused is repeated with other settings.
    if config.first_user.is_some() {
        if marked != ASSUMED {
            wait_if(
                is_first,
                record(&operator, SetupStep::FirstUser, DONE.to_owned(), false),
            )
            .await;
        }
        marker::store(data.join(MARKER_FILE), marked).await?;
    }
    if let Some(FirstUser::Rabbitmq(user)) = &config.first_user {
        let has_password = user.as_ref().is_none_or(|user| user.password.0 != GUEST);
        let defines_guest = config.definitions.users.iter().any(|name| name == GUEST);
        if has_password
            && !defines_guest
            && !is_first
            && operator.admits_default_guest().await.unwrap_or(false)
        {
            tracing::warn!(
                "guest is left from an earlier start, and can log in with the password guest: the default user and its password \
                 apply only at the first start; run `rabbitmqctl delete_user guest` or `rabbitmqctl change_password guest`"
            );
        }
        output::print(STARTED);
    }
    Ok(())
}

/// Makes the global parameter follow RabbitMQ's configuration. A node that has never had that key waits for no leader.
async fn set_default_queue_type(config: &Config, operator: &Broker) -> Result<(), Fatal> {
    let marker = config.data().join(QUORUM_MARKER_FILE);
    if config.default_queue_type.is_none() && !marker.exists() {
        return Ok(());
    }
    marker::store(marker.clone(), String::new()).await?;
    let json = config.default_queue_type.map(|it| format!("\"{}\"", it.name()));
    let set = retry(|| operator.set_parameter(None, DEFAULT_QUEUE_TYPE.to_owned(), json.clone()));
    set.await.map_err(|error| invalid(DEFAULT_QUEUE_TYPE, error))?;
    if config.default_queue_type.is_none() {
        // If it stays, the next start repeats this.
        drop(tokio::fs::remove_file(marker).await);
    }
    Ok(())
}

/// Makes the cluster follow the `auth_oauth2` keys of RabbitMQ's configuration.
async fn set_issuer(config: &Config, operator: &Broker) -> Result<(), Fatal> {
    let marker = config.data().join(ISSUER_MARKER_FILE);
    let name = IssuerName::new(ISSUER).expect("it is a valid name");
    let change =
        |request: IssuerRequest| retry(move || operator.change_issuer(None, name.clone(), request.clone()));
    match &config.issuer {
        Some(settings) => {
            marker::store(marker, String::new()).await?;
            let set = change(IssuerRequest::Configure(settings.clone())).await;
            set.map_err(|error| invalid("auth_oauth2", error))?;
        }
        None if marker.exists() => {
            let removed = unless(Reason::InvalidArgument, change(IssuerRequest::Remove).await);
            removed.map_err(|error| invalid("auth_oauth2", error))?;
            // If it stays, the next start repeats this.
            drop(tokio::fs::remove_file(marker).await);
        }
        None => {}
    }
    Ok(())
}

/// Makes the cluster follow the setting `require-login`. This node enforces it meanwhile.
async fn replicate_login_rule(config: &Config, operator: &Broker) {
    let rule = match config.require_login {
        Some(true) => LoginRule::Required,
        Some(false) if config.node.is_standalone => LoginRule::Optional,
        // A node that joins a cluster must not end its logins.
        Some(false) => {
            return tracing::warn!(
                "require-login=false has no effect without standalone; `quorate auth disable` ends logins"
            );
        }
        None => return,
    };
    let operator = operator.clone();
    let replicated = tokio::spawn(async move {
        while Box::pin(operator.set_login_rule(rule)).await.is_err() {
            tokio::time::sleep(REPLICATE_AGAIN_AFTER).await;
        }
    });
    wait_if(true, replicated).await;
}

/// Adds an input to the cluster's record, as soon as there is a leader. With `is_newest`, also one that the record has.
pub(crate) fn record(operator: &Broker, step: SetupStep, input: String, is_newest: bool) -> JoinHandle<()> {
    let operator = operator.clone();
    tokio::spawn(async move {
        operator.caught_up_once().await;
        while (is_newest || !operator.setup_record(step).contains(&input))
            && Box::pin(operator.record_setup(step, &input)).await.is_err()
        {
            tokio::time::sleep(RETRY_AFTER).await;
        }
    })
}

/// Gives a change some time to finish before clients are served. It goes on in the background in any case.
pub(crate) async fn wait_if(is_waited_for: bool, change: JoinHandle<()>) {
    if is_waited_for {
        drop(tokio::time::timeout(REPLICATED_WITHIN, change).await);
    }
}

pub(crate) fn is_first_start(data: &Path) -> bool {
    !data.join(MARKER_FILE).exists()
}

impl FirstUser {
    /// The user of `--initial-admin`, if that is set.
    pub(crate) fn admin(name: Option<&str>) -> Result<Option<Self>, Fatal> {
        let password = match env::var(ADMIN_PASSWORD) {
            Err(VarError::NotUnicode(_)) => return Err(invalid(ADMIN_PASSWORD, "is not UTF-8")),
            password => password.unwrap_or_default(),
        };
        // A secret that was made from a file usually ends with a line break.
        let password = password.trim_end_matches(['\r', '\n']).to_owned();
        let Some(name) = name else {
            return match password.is_empty() {
                true => Ok(None),
                false => Err(invalid(
                    ADMIN_PASSWORD,
                    "needs initial-admin, the name of the user",
                )),
            };
        };
        let user = user_name("initial-admin", name).map_err(Fatal::usage)?;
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
        Ok(Some(Self::Admin(user, Secret(password))))
    }

    /// Authentication needs an administrator other than `guest`, who could not log in with it.
    fn enables_auth(&self) -> bool {
        match self {
            Self::Admin(..) => true,
            Self::Rabbitmq(user) => user
                .as_ref()
                .is_some_and(|user| user.name.as_str() != GUEST && Role::of_tags(&user.tags) == Role::Admin),
        }
    }

    fn warn_of_skip(&self, operator: &Broker) {
        if self.enables_auth() && !operator.cluster_requires_logins() {
            tracing::warn!(
                "the first user is not created, because it may have been deleted under release 0.6.0; \
                 to require logins, run `quorate user add USER --role admin` and `quorate auth enable`"
            );
        }
    }

    async fn apply_once(&self, config: &Config, operator: &Broker) -> Result<(), Fatal> {
        // Only an unfinished start of its own can have required logins of a standalone node.
        let joins_others = !config.node.is_standalone || is_restore(config);
        let needs_no_user =
            operator.has_administrator() || (matches!(self, Self::Rabbitmq(_)) && joins_others);
        let has_logins = operator.cluster_requires_logins() && needs_no_user;
        if has_logins || !operator.setup_record(SetupStep::FirstUser).is_empty() {
            return Ok(());
        }
        let setting = match self {
            Self::Admin(..) => "initial-admin",
            Self::Rabbitmq(_) => "rabbitmq-defaults",
        };
        retry(|| self.apply(operator))
            .await
            .map_err(|error| invalid(setting, error))?;
        // The leader may be another node, and this one must not serve a client before it has the change.
        operator.catch_up_if_possible().await;
        Ok(())
    }

    /// Every step can be repeated. The step that requires logins comes last, because a later start takes it for the end.
    async fn apply(&self, broker: &Broker) -> Result<(), BrokerError> {
        match self {
            Self::Admin(name, password) => {
                let added = broker.add_user(None, name.clone(), Some(password.0.as_bytes()), Role::Admin);
                unless(Reason::UserExists, added.await)?;
            }
            Self::Rabbitmq(user) => {
                if let Some(user) = user {
                    user.put(broker).await?;
                }
                if user.as_ref().is_none_or(|user| user.name.as_str() != GUEST) {
                    let guest = UserName::new(GUEST).expect("it is a valid name");
                    unless(Reason::UserNotFound, broker.delete_user(None, guest).await)?;
                }
            }
        }
        if self.enables_auth() {
            broker.set_auth_enabled(None, true).await?;
        }
        Ok(())
    }
}

impl DefaultUser {
    async fn put(&self, broker: &Broker) -> Result<(), BrokerError> {
        let Self { name, vhost, .. } = self;
        let hash = broker.password_hash(name, self.password.0.as_bytes()).await?;
        broker
            .put_user(name.clone(), Some(hash), self.tags.clone())
            .await?;
        broker.declare_vhost(None, vhost.clone()).await?;
        let permissions = Some(self.permissions.clone());
        let set = broker.set_permissions(None, name.clone(), vhost.clone(), permissions);
        set.await.map(drop)
    }
}

/// Repeats a step of the start while the cluster is unavailable.
pub(crate) async fn retry<T, F: Future<Output = Result<T, BrokerError>>>(
    step: impl Fn() -> F,
) -> Result<T, BrokerError> {
    loop {
        match step().await {
            Err(error) if error.is_retryable() => {
                tracing::warn!(%error, "the first user or the definitions are not set up yet");
            }
            done => return done,
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

pub(crate) fn user_name(setting: &str, text: &str) -> Result<UserName, String> {
    let user = UserName::new(text).map_err(|error| format!("{setting}: {error}"))?;
    check_user_name(&user).map_err(|error| format!("{setting}: {error}"))?;
    Ok(user)
}

fn unless<T>(harmless: Reason, result: Result<T, BrokerError>) -> Result<(), BrokerError> {
    match result {
        Err(error) if error.reason() != harmless => Err(error),
        _ => Ok(()),
    }
}

fn invalid(name: &str, problem: impl Display) -> Fatal {
    Fatal::usage(format!("{name}: {problem}"))
}
