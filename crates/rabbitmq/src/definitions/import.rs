//! Applies a definitions file, and reports what it did and what it could not do.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use quorate_node::access::without_tokens;
use quorate_node::broker::SetupStep;
use quorate_node::memory::Decoding;
use quorate_node::types::{Command, GUEST, LoginRule, QueueType, Role, SettingsPatch, UserName, VhostName};
use quorate_node::{Broker, BrokerError};

use super::format::{File, Placement, User};
use super::plan::{Change, Planned, Planner, Step, put};
use super::topology::Topology;
use crate::arguments::Invalid;

/// Commands in flight. They share log entries and flushes.
const CONCURRENCY: usize = 64;
/// They are created one at a time, so that each goes to the nodes that have the fewest replicas then.
const PLACEMENTS: &str = "placements";
/// Each create waits a few seconds for the replicas, without which the placement's queues are refused.
const PLACEMENT_WAITS_MAX: usize = 4;
/// Global parameters that only identify a RabbitMQ cluster.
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
    /// One line for each definition that was skipped, for each part that has no effect, and for each difference from RabbitMQ.
    pub notes: Vec<String>,
    /// The names by which the notes call the definitions, such as `queue 'jobs' in vhost '/'`.
    pub labels: Vec<String>,
    /// The labels of the definitions of which no part was imported.
    pub skipped: BTreeSet<String>,
}

/// Whether to import the definition with this [label](Report::labels).
pub type Selection<'a> = &'a (dyn Fn(&str) -> bool + Sync);

/// What happened to the definitions of one kind.
#[derive(Debug, Default)]
pub struct Counts {
    /// The key in the file, such as `queues`.
    pub kind: &'static str,
    /// They did not exist.
    pub created: u64,
    /// They existed with other values.
    pub updated: u64,
    /// They existed with the same values.
    pub unchanged: u64,
    /// They were not imported, or without a part that affects messages or access.
    pub skipped: u64,
}

struct Import<'a> {
    broker: &'a Broker,
    /// It creates the vhosts, and so may get permissions in them.
    caller: &'a Broker,
    is_dry_run: bool,
    /// None = the whole file.
    selection: Option<Selection<'a>>,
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
    let change = match is_dry_run {
        true => "import definitions (dry run)",
        false => "import definitions",
    };
    let import = Box::pin(run(broker, vhost, json, is_dry_run, None));
    Box::pin(broker.audited(change, import))
}

/// Imports some definitions of a file.
///
/// # Errors
///
/// As [`import`].
#[inline(never)]
pub fn import_selected<'a>(
    broker: &'a Broker,
    json: String,
    selection: Selection<'a>,
) -> BoxFuture<'a, Result<Report, BrokerError>> {
    let import = Box::pin(run(broker, VhostName::default(), json, false, Some(selection)));
    Box::pin(broker.audited("import definitions", import))
}

async fn run(
    broker: &Broker,
    vhost: VhostName,
    json: String,
    is_dry_run: bool,
    selection: Option<Selection<'_>>,
) -> Result<Report, BrokerError> {
    broker.require_role(Role::Admin)?;
    let (caller, broker) = (broker, &broker.for_import());
    // The parser runs to its end also if the client disconnects.
    let decoding = Decoding::file(json.as_bytes(), usize::MAX)?;
    let parsing = broker.account().charge_decoded(decoding);
    let file = super::off_runtime(move || {
        let _parsing = parsing;
        File::parse(&json)
    })
    .await?;
    let mut file = file.map_err(|problem| BrokerError::Invalid {
        field: "definitions",
        problem,
    })?;
    let planner = Planner {
        topology: Topology::read(broker).await?,
        default_vhost: vhost.clone(),
        restricts_administrators: broker.follows_rabbitmq(),
        old_source: super::differences::old_source(&file),
        ..Planner::default()
    };
    let mut import = Import {
        broker,
        caller,
        is_dry_run,
        selection,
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
    if !file.quorate_placements.is_empty() {
        let label = |it: &Placement| format!("placement '{}'", it.name);
        import
            .each(PLACEMENTS, &file.quorate_placements, label, Planner::placement)
            .await?;
    }
    // Policies come before queues, so that no queue is ever without its dead-letter target.
    import
        .each(
            "policies",
            &file.policies,
            |it| {
                label(
                    format!(
                        "{}policy '{}'",
                        if it.operator { "operator " } else { "" },
                        it.name
                    ),
                    &it.vhost,
                )
            },
            Planner::policy,
        )
        .await?;
    import
        .each(
            "exchanges",
            &file.exchanges,
            |it| label(format!("exchange '{}'", it.name), &it.vhost),
            Planner::exchange,
        )
        .await?;
    let in_use = file
        .queues
        .iter()
        .map(|it| &it.vhost)
        .chain(file.exchanges.iter().map(|it| &it.vhost))
        .chain(file.bindings.iter().map(|it| &it.vhost));
    for vhost in in_use.collect::<BTreeSet<_>>() {
        for change in import.planner.standard_exchanges(vhost.as_deref()) {
            // A refusal shows in the definitions that need the exchange.
            let _ = refusal(import.apply(change).await)?;
        }
    }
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

    import
        .each(
            "parameters",
            &file.parameters,
            |it| label(format!("{} '{}'", it.component, it.name), &it.vhost),
            Planner::parameter,
        )
        .await?;
    // Release 0.6.0 exports them.
    file.global_parameters
        .retain(|it| !SetupStep::is_parameter(&it.name));
    if !file.is_own() {
        file.global_parameters
            .retain(|it| !IDENTITY_PARAMETERS.contains(&it.name.as_str()));
    }
    import
        .each(
            "global_parameters",
            &file.global_parameters,
            |it| format!("global parameter '{}'", it.name),
            |planner, it| {
                Ok(put(
                    &mut planner.topology.parameters,
                    it.name.clone(),
                    it.value.to_string(),
                    Change::Parameter,
                ))
            },
        )
        .await?;
    // Users come last, because the file may change the caller's own password or role.
    import.users(&file, &label).await?;

    let mut report = import.report;
    let unknown = file
        .others
        .iter()
        .filter(|(_, items)| items.as_array().is_some_and(|items| !items.is_empty()));
    report
        .notes
        .extend(unknown.map(|(key, _)| format!("the list {key} is ignored")));
    super::truncate(&mut report.notes);
    report.notes.extend(super::differences::notes(&file));
    Ok(report)
}

impl Import<'_> {
    /// A user gets its permissions only after its topic permissions are in force.
    async fn users(
        &mut self,
        file: &File,
        label: &(impl Fn(String, &Option<String>) -> String + Sync),
    ) -> Result<(), BrokerError> {
        let topics = &file.topic_permissions;
        let invalid = topics
            .iter()
            .filter(|it| self.planner.checked_topic_permission(it).is_err());
        self.planner.withheld = invalid.map(|it| it.user.clone()).collect();
        let user_label = |user: &User| format!("user '{}'", user.name);
        let mut users = Vec::new();
        for user in file.users.iter().filter(|user| self.selects(&user_label(user))) {
            let hashed = match (
                user.password.as_deref().filter(|text| !text.is_empty()),
                UserName::new(&user.name),
            ) {
                (Some(password), Ok(name)) => {
                    refusal(self.broker.password_hash(&name, password.as_bytes()).await)?.map(Some)
                }
                _ => Ok(None),
            };
            users.push((user, hashed));
        }
        // The last administrator can be demoted only after the next one exists.
        users.sort_by_key(|(user, _)| Role::of_tags(&user.tags.names()) != Role::Admin);
        self.each(
            "users",
            &users,
            |(user, _)| user_label(user),
            |planner, (user, hashed)| planner.user(user, hashed.clone()?),
        )
        .await?;
        let limited: Vec<_> = file
            .users
            .iter()
            .filter(|user| !user.limits.is_empty() || !user.quorate_limits.is_empty())
            .collect();
        self.each(
            "user_limits",
            &limited,
            |it| format!("limits of '{}'", it.name),
            |planner, it| planner.user_limits(it),
        )
        .await?;
        let skipped = self
            .each(
                "topic_permissions",
                topics,
                |it| {
                    label(
                        format!("topic permissions of '{}' on '{}'", it.user, it.exchange),
                        &it.vhost,
                    )
                },
                Planner::topic_permission,
            )
            .await?;
        self.planner
            .withheld
            .extend(skipped.into_iter().map(|index| topics[index].user.clone()));
        self.each(
            "permissions",
            &file.permissions,
            |it| label(format!("permissions of '{}'", it.user), &it.vhost),
            Planner::permission,
        )
        .await?;
        match users.is_empty() {
            true => Ok(()),
            false => self.require_logins(file).await,
        }
    }

    fn selects(&self, label: &str) -> bool {
        self.selection.is_none_or(|selects| selects(label))
    }

    /// A file with users requires logins, unless it has only the `guest` that every new cluster has.
    async fn require_logins(&mut self, file: &File) -> Result<(), BrokerError> {
        if self.broker.cluster_requires_logins() {
            return Ok(());
        }
        let has_only_guest = file.users.iter().all(|user| user.name == GUEST);
        // The guest of a new cluster has no tag and no permissions.
        let is_admin = |user: &User| Role::of_tags(&user.tags.names()) == Role::Admin;
        let is_unrestricted = (file.is_own() || file.users.iter().all(is_admin))
            && file.topic_permissions.is_empty()
            && (file.permissions.iter()).all(|it| [&it.configure, &it.write, &it.read] == [".*"; 3]);
        if has_only_guest && is_unrestricted && self.broker.admits_default_guest().await? {
            return Ok(());
        }
        let changes_users = (self.report.counts.iter())
            .any(|counts| counts.kind == "users" && counts.created + counts.updated > 0);
        if self.broker.keeps_logins_optional(changes_users) {
            let note =
                "in an upgrade, the file's users do not make clients need a login; run `quorate auth enable`";
            self.report.notes.push(note.to_owned());
            return Ok(());
        }
        if !self.is_dry_run {
            self.broker.require_logins_by(LoginRule::Required).await?;
        }
        let note = "the file has users, so every client needs a login after the import";
        self.report.notes.push(note.to_owned());
        Ok(())
    }

    /// Plans and applies the definitions of one kind. Returns the indexes of those that were skipped, wholly or in part.
    async fn each<T: Sync>(
        &mut self,
        kind: &'static str,
        items: &[T],
        label: impl Fn(&T) -> String + Sync,
        plan: impl Fn(&mut Planner, &T) -> Planned + Sync,
    ) -> Result<Vec<usize>, BrokerError> {
        self.each_index(
            kind,
            items.len(),
            &|index| label(&items[index]),
            &|planner, index| plan(planner, &items[index]),
        )
        .await
    }

    /// Not generic, so that it is compiled once.
    async fn each_index(
        &mut self,
        kind: &'static str,
        count: usize,
        label: &(dyn Fn(usize) -> String + Sync),
        plan: &(dyn Fn(&mut Planner, usize) -> Planned + Sync),
    ) -> Result<Vec<usize>, BrokerError> {
        let mut counts = Counts {
            kind,
            ..Counts::default()
        };
        let (mut changes, mut skipped) = (Vec::new(), Vec::new());
        for index in 0..count {
            tokio::task::consume_budget().await;
            let name = label(index);
            if !self.selects(&name) {
                continue;
            }
            let planned = plan(&mut self.planner, index);
            let ignored = self.planner.ignored.drain(..).filter(|_| planned.is_ok());
            self.report
                .notes
                .extend(ignored.map(|part| without_tokens(&format!("{name}: {part}"))));
            skipped.extend(
                self.planner
                    .left_out
                    .drain(..)
                    .map(|part| (index, format!("skipped in part: {part}"))),
            );
            match planned {
                Ok(Some(Step::Create(change))) => changes.push((index, false, change)),
                Ok(Some(Step::Update(change))) => changes.push((index, true, change)),
                Ok(None) => counts.unchanged += 1,
                Err(Invalid(problem)) => {
                    self.report.skipped.insert(name.clone());
                    skipped.push((index, format!("skipped: {problem}")));
                }
            }
            self.report.labels.push(name);
        }
        let this = &*self;
        let mut refused = Vec::new();
        let mut results = stream::iter(changes)
            .map(|(index, exists, change)| async move {
                tokio::task::consume_budget().await;
                (index, exists, this.apply(change).await)
            })
            .buffered(if kind == PLACEMENTS { 1 } else { CONCURRENCY });
        while let Some((index, exists, result)) = results.next().await {
            match refusal(result)? {
                Ok(()) if exists => counts.updated += 1,
                Ok(()) => counts.created += 1,
                Err(Invalid(problem)) => {
                    refused.push(label(index));
                    skipped.push((index, format!("skipped: {problem}")));
                }
            }
        }
        drop(results);
        self.report.skipped.extend(refused);
        counts.skipped = skipped.len() as u64;
        self.report.notes.extend(
            skipped
                .iter()
                .map(|(index, note)| without_tokens(&format!("{}: {note}", label(*index)))),
        );
        self.report.counts.push(counts);
        Ok(skipped.into_iter().map(|(index, _)| index).collect())
    }

    fn apply(&self, change: Change) -> impl Future<Output = Result<(), BrokerError>> + Send + use<> {
        let (broker, caller, is_dry_run) = (self.broker.clone(), self.caller.clone(), self.is_dry_run);
        Box::pin(async move {
            match change {
                _ if is_dry_run => Ok(()),
                Change::Vhost(name, info) => {
                    caller.declare_vhost(None, name.clone()).await?;
                    let is_descriptive = matches!(info.default_queue_type, None | Some(QueueType::Classic));
                    match broker.set_vhost_info(None, name, info).await {
                        Err(BrokerError::UpgradePending(_)) if is_descriptive => Ok(()),
                        set => set.map(drop),
                    }
                }
                Change::User(name, user) => broker
                    .put_user(
                        name,
                        Some(user.password_hash.clone().unwrap_or_default()),
                        user.all_tags(),
                    )
                    .await
                    .map(drop),
                Change::Permissions(user, vhost, granted) => broker
                    .set_permissions(None, user, vhost, Some(granted))
                    .await
                    .map(drop),
                Change::TopicPermissions(user, exchange, granted) => broker
                    .set_topic_permissions(None, user, exchange, Some(granted))
                    .await
                    .map(drop),
                Change::Quota(owner, quota) => broker.set_quota(None, owner, quota).await.map(drop),
                Change::Parameter(name, json) => broker.set_parameter(None, name, Some(json)).await.map(drop),
                Change::Policy(policy) => broker.set_policy(None, *policy).await.map(drop),
                Change::Exchange(name, kind, settings) => broker
                    .declare_exchange(None, name, kind, settings)
                    .await
                    .map(drop),
                Change::ExchangeSettings(name, settings) => {
                    broker.update_exchange(None, name, settings).await.map(drop)
                }
                Change::Queue {
                    name,
                    settings,
                    is_paused,
                } => {
                    let declared_by = settings.declared_by.clone();
                    broker.declare_queue(None, name.clone(), *settings).await?;
                    // A declare counts for the quota of its caller.
                    if declared_by.is_some() {
                        let settings = SettingsPatch {
                            declared_by,
                            ..SettingsPatch::default()
                        };
                        broker.update_queue(None, name.clone(), settings).await?;
                    }
                    if is_paused {
                        broker.pause_queue(None, name, true).await?;
                    }
                    Ok(())
                }
                Change::Binding(binding, None) => broker.bind(None, binding).await.map(drop),
                Change::Binding(binding, Some(arguments)) => broker
                    .execute(Command::BindAsDeclared { binding, arguments })
                    .await
                    .map(drop),
                Change::Placement(name, (partitions, replicas), vhosts) => {
                    for _ in 0..PLACEMENT_WAITS_MAX {
                        broker
                            .create_placement(None, name.clone(), partitions, Some(replicas))
                            .await?;
                        let all = broker.placements().await?.placements;
                        if all.iter().any(|it| it.name == name && it.is_ready) {
                            break;
                        }
                    }
                    for vhost in vhosts {
                        broker
                            .set_default_placement(None, vhost, Some(name.clone()))
                            .await?;
                    }
                    Ok(())
                }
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
