//! Applies a definitions file, and reports what it did and what it could not do.

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use quorate_node::types::{Role, UserName, VhostName};
use quorate_node::{Broker, BrokerError};
use serde_json::Value;

use super::format::File;
use super::plan::{Change, Planned, Planner};
use super::topology::Topology;
use crate::arguments::Invalid;

/// Commands in flight. They share log entries and flushes.
const CONCURRENCY: usize = 64;
/// Global parameters that only identify the RabbitMQ cluster.
const IDENTITY_PARAMETERS: [&str; 4] = [
    "cluster_name",
    "cluster_tags",
    "internal_cluster_id",
    "imported_definition_hash",
];

/// The result of an import or of a dry run.
#[derive(Debug, Default)]
pub struct Report {
    /// For each kind of definition, in the order of the import.
    pub counts: Vec<Counts>,
    /// One line for each definition that was skipped, and for each part that has no effect.
    pub notes: Vec<String>,
}

/// What happened to the definitions of one kind.
#[derive(Debug, Default)]
pub struct Counts {
    /// The key in the file, such as `queues`.
    pub kind: &'static str,
    /// They did not exist.
    pub created: u64,
    /// Users and permissions that existed with other values.
    pub updated: u64,
    /// They existed with the same values.
    pub unchanged: u64,
    /// They were not imported.
    pub skipped: u64,
}

struct Import<'a> {
    broker: &'a Broker,
    is_dry_run: bool,
    planner: Planner,
    report: Report,
}

/// Creates what the file defines and the cluster lacks. Definitions that name no vhost go to `vhost`.
///
/// # Errors
///
/// If the file is malformed or the caller is not an administrator, nothing is changed. After any other error, a part of
/// the file may have been imported.
#[inline(never)]
pub fn import(
    broker: &Broker,
    vhost: VhostName,
    json: String,
    is_dry_run: bool,
) -> BoxFuture<'_, Result<Report, BrokerError>> {
    Box::pin(run(broker, vhost, json, is_dry_run))
}

async fn run(
    broker: &Broker,
    vhost: VhostName,
    json: String,
    is_dry_run: bool,
) -> Result<Report, BrokerError> {
    broker.require_role(Role::Admin)?;
    let file = super::off_runtime(move || File::parse(&json)).await?;
    let file = file.map_err(|problem| BrokerError::Invalid {
        field: "definitions",
        problem,
    })?;
    let planner = Planner {
        topology: Topology::read(broker).await?,
        default_vhost: vhost.clone(),
        ignored: Vec::new(),
    };
    let mut import = Import {
        broker,
        is_dry_run,
        planner,
        report: Report::default(),
    };
    let label = |what: String, named: &Option<String>| {
        format!("{what} in vhost '{}'", named.as_deref().unwrap_or(vhost.as_str()))
    };

    import
        .each(
            "vhosts",
            &file.vhosts,
            |it| format!("vhost '{}'", it.name),
            Planner::vhost,
        )
        .await?;
    let in_use = file
        .queues
        .iter()
        .map(|it| &it.vhost)
        .chain(file.exchanges.iter().map(|it| &it.vhost))
        .chain(file.bindings.iter().map(|it| &it.vhost));
    for vhost in in_use.collect::<std::collections::BTreeSet<_>>() {
        for change in import.planner.standard_exchanges(vhost.as_deref()) {
            // A refusal shows in the definitions that need the exchange.
            let _ = refusal(import.apply(change).await)?;
        }
    }
    import
        .each(
            "exchanges",
            &file.exchanges,
            |it| label(format!("exchange '{}'", it.name), &it.vhost),
            Planner::exchange,
        )
        .await?;
    import
        .each(
            "queues",
            &file.queues,
            |it| label(format!("queue '{}'", it.name), &it.vhost),
            Planner::queue,
        )
        .await?;
    import
        .each(
            "bindings",
            &file.bindings,
            |it| {
                label(
                    format!("binding from '{}' to '{}'", it.source, it.destination),
                    &it.vhost,
                )
            },
            Planner::binding,
        )
        .await?;

    // Users come last, because the file may change the caller's own password or role.
    let mut users = Vec::new();
    for user in &file.users {
        let hashed = match (
            user.password.as_deref().filter(|text| !text.is_empty()),
            UserName::new(&user.name),
        ) {
            (Some(password), Ok(name)) => {
                refusal(broker.password_hash(&name, password.as_bytes()).await)?.map(Some)
            }
            _ => Ok(None),
        };
        users.push((user, hashed));
    }
    import
        .each(
            "users",
            &users,
            |(it, _)| format!("user '{}'", it.name),
            |planner, (user, hashed)| planner.user(user, hashed.clone()?),
        )
        .await?;
    import
        .each(
            "permissions",
            &file.permissions,
            |it| label(format!("permissions of '{}'", it.user), &it.vhost),
            Planner::permission,
        )
        .await?;

    let mut report = import.report;
    for (key, items) in &file.others {
        report.notes.extend(
            items
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|item| unsupported(key, item)),
        );
    }
    super::truncate(&mut report.notes);
    Ok(report)
}

impl Import<'_> {
    /// Plans and applies the definitions of one kind.
    async fn each<T>(
        &mut self,
        kind: &'static str,
        items: &[T],
        label: impl Fn(&T) -> String,
        plan: impl Fn(&mut Planner, &T) -> Planned,
    ) -> Result<(), BrokerError> {
        let (mut counts, mut changes, mut skipped) = (
            Counts {
                kind,
                ..Counts::default()
            },
            Vec::new(),
            Vec::new(),
        );
        for (index, item) in items.iter().enumerate() {
            let planned = plan(&mut self.planner, item);
            let ignored = self.planner.ignored.drain(..).filter(|_| planned.is_ok());
            self.report
                .notes
                .extend(ignored.map(|part| format!("{}: {part}", label(item))));
            match planned {
                Ok(Some(change)) => changes.push((index, change)),
                Ok(None) => counts.unchanged += 1,
                Err(problem) => skipped.push((index, problem)),
            }
            tokio::task::consume_budget().await;
        }
        let this = &*self;
        let mut results = stream::iter(changes)
            .map(|(index, change)| async move {
                let exists = matches!(
                    change,
                    Change::User { exists: true, .. } | Change::Permissions { exists: true, .. }
                );
                tokio::task::consume_budget().await;
                (index, exists, this.apply(change).await)
            })
            .buffered(CONCURRENCY);
        while let Some((index, exists, result)) = results.next().await {
            match refusal(result)? {
                Ok(()) if exists => counts.updated += 1,
                Ok(()) => counts.created += 1,
                Err(problem) => skipped.push((index, problem)),
            }
        }
        drop(results);
        counts.skipped = skipped.len() as u64;
        let notes = skipped
            .into_iter()
            .map(|(index, Invalid(problem))| format!("{}: skipped: {problem}", label(&items[index])));
        self.report.notes.extend(notes);
        self.report.counts.push(counts);
        Ok(())
    }

    fn apply(&self, change: Change) -> impl Future<Output = Result<(), BrokerError>> + Send + use<> {
        let (broker, is_dry_run) = (self.broker.clone(), self.is_dry_run);
        Box::pin(async move {
            match change {
                _ if is_dry_run => Ok(()),
                Change::Vhost(name) => broker.declare_vhost(None, name).await.map(drop),
                Change::User {
                    name,
                    exists,
                    password_hash,
                    role,
                } => broker
                    .import_user(name, exists, password_hash, role)
                    .await
                    .map(drop),
                Change::Permissions {
                    user,
                    vhost,
                    permissions,
                    ..
                } => broker
                    .set_permissions(None, user, vhost, Some(permissions))
                    .await
                    .map(drop),
                Change::Exchange(name, kind, settings) => broker
                    .declare_exchange(None, name, kind, settings)
                    .await
                    .map(drop),
                Change::Queue(name, settings) => broker.declare_queue(None, name, *settings).await.map(drop),
                Change::Binding(binding) => broker.bind(None, binding).await.map(drop),
            }
        })
    }
}

/// Separates the refusal of one definition from a failure that ends the import. The client repeats an import that is
/// interrupted; it is reported as unknown because earlier definitions may have been applied.
fn refusal<T>(result: Result<T, BrokerError>) -> Result<Result<T, Invalid>, BrokerError> {
    match result {
        Err(error @ BrokerError::UpgradePending(_)) => Ok(Err(error.into())),
        Err(error) if error.is_retryable() => Err(BrokerError::Unknown(format!(
            "the import was interrupted: {error}"
        ))),
        result => Ok(result.map_err(Invalid::from)),
    }
}

/// Describes a policy, a parameter or a topic permission. A parameter's value is left out: it may contain a password.
fn unsupported(key: &str, item: &Value) -> Option<String> {
    let name = item["name"]
        .as_str()
        .or(item["user"].as_str())
        .unwrap_or_default();
    let place = item["vhost"]
        .as_str()
        .map(|vhost| format!(" in vhost '{vhost}'"))
        .unwrap_or_default();
    Some(match (key, item["component"].as_str()) {
        ("global_parameters", _) if IDENTITY_PARAMETERS.contains(&name) => return None,
        ("policies", _) => format!(
            "policy '{name}'{place}: ignored: there are no policies; set {} on each match of {} with `quorate queue update` or as arguments",
            item["definition"], item["pattern"]
        ),
        ("topic_permissions", _) => format!(
            "topic permissions of '{name}'{place}: ignored: the user is not restricted by routing key"
        ),
        (_, Some("vhost-limits")) => format!("limits{place}: ignored: use `quorate quota set`"),
        (_, Some(component)) => format!("{component} '{name}'{place}: ignored: it is not supported"),
        _ => format!("{key} '{name}'{place}: ignored: it is not supported"),
    })
}
