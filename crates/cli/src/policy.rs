//! `quorate policy …`, and the text that shows the policies of a queue or an exchange.

use clap::{Args, Subcommand};
use quorate_client::{AppliedPolicies, Policy, PolicyKind, QueueSettings, SettingSource};
use serde_json::{Map, Value, json};

use crate::exit::Failure;
use crate::json;
use crate::options::{Context, Options};
use crate::queue::show_change;
use crate::queue_settings::SettingsArgs;
use crate::table::{Align, indented, pairs};
use crate::values::{duration, size};

type Definition = Map<String, Value>;

/// Arguments of `policy`.
#[derive(Debug, Args)]
// As in `rabbitmqctl`.
#[command(mut_arg("vhost", |vhost| vhost.short('p')))]
pub struct PolicyArgs {
    #[command(flatten)]
    pub(crate) options: Options,
    #[command(subcommand)]
    command: PolicyCommand,
}

#[derive(Debug, Subcommand)]
enum PolicyCommand {
    /// Create or replace a policy; takes the arguments of `rabbitmqctl set_policy`
    #[command(after_help = "Examples:\n  \
        quorate policy set retries '^jobs\\.' --backoff-initial 1s --max-deliveries 10\n  \
        quorate policy set dlx '.*' '{\"dead-letter-exchange\":\"dlx\"}' --apply-to queues\n  \
        quorate policy set history '^jobs\\.' --keep-acked 24h --keep-bytes 10GiB\n  \
        quorate policy set cap '.*' max-length=100000 --operator")]
    Set(Box<SetArgs>),
    /// Remove a policy
    #[command(after_help = "Example:\n  quorate policy clear retries")]
    Clear {
        /// Name of the policy
        name: String,
        /// Remove an operator policy
        #[arg(long)]
        operator: bool,
    },
    /// List the policies and operator policies of the vhost
    #[command(after_help = "Example:\n  quorate policy list")]
    List,
}

#[derive(Debug, Args)]
struct SetArgs {
    /// Name of the policy: 1 to 255 bytes
    name: String,
    /// Unanchored regular expression over the names of queues and exchanges
    pattern: String,
    /// A JSON object, or KEY=VALUE pairs; a value that is not JSON is text
    #[arg(value_parser = definition_part)]
    definition: Vec<Definition>,
    /// Objects that the policy applies to
    #[arg(long, value_name = "KIND", default_value = "all",
        value_parser = ["all", "queues", "exchanges", "classic_queues", "quorum_queues", "streams"])]
    apply_to: String,
    /// A higher policy overrides a setting, and all of RabbitMQ's keys if it has one of them
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    priority: i64,
    /// Set an operator policy, which caps the limits of declares and of other policies
    #[arg(long)]
    operator: bool,
    #[command(flatten)]
    settings: SettingsArgs,
}

pub(crate) async fn run(args: PolicyArgs, context: &Context) -> Result<(), Failure> {
    match args.command {
        PolicyCommand::Set(args) => set(*args, context).await,
        PolicyCommand::Clear { name, operator } => clear(&name, operator, context).await,
        PolicyCommand::List => list(context).await,
    }
}

async fn set(args: SetArgs, context: &Context) -> Result<(), Failure> {
    let (name, kind) = (args.name, PolicyKind::operator_if(args.operator));
    let policy = Policy::new(
        &name,
        args.pattern,
        definition(args.definition, &args.settings.0)?,
    );
    let policy = policy.kind(kind).apply_to(args.apply_to).priority(args.priority);
    let set = context.client.set_policy(policy);
    let (set, effects) = context.client.with_side_effects(None, set).await?;
    let about = json!({ "policy": name, "operator": args.operator, "created": set.created });
    let done = if set.created { "created" } else { "replaced" };
    let text = format!("{} {name} {done}\n", kind_text(kind));
    show_change(json::with_commit(about, &set.commit), text, &effects, context)
}

fn definition_part(text: &str) -> Result<Definition, String> {
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(text).map_err(|error| format!("not a JSON object: {error}"));
    }
    let (key, value) = text.split_once('=').ok_or("write a JSON object, or KEY=VALUE")?;
    let value = serde_json::from_str(value).unwrap_or_else(|_| Value::from(value));
    Ok(Map::from_iter([(key.to_owned(), value)]))
}

fn definition(parts: Vec<Definition>, settings: &QueueSettings) -> Result<String, Failure> {
    let mut all = json::given_settings(settings);
    for (key, value) in parts.into_iter().flatten() {
        let (key, value) =
            with_units(key.clone(), value).map_err(|problem| Failure::Usage(format!("{key}: {problem}")))?;
        if all.insert(key.clone(), value).is_some() {
            return Err(Failure::Usage(format!("the key {key} is given twice")));
        }
    }
    if all.is_empty() {
        let problem = "the policy sets nothing: give a JSON object, KEY=VALUE, or a flag such as --lease";
        return Err(Failure::Usage(problem.to_owned()));
    }
    Ok(Value::from(all).to_string())
}

/// Accepts units in durations and sizes, and the limits of a stream and a history with the names of their flags.
fn with_units(key: String, value: Value) -> Result<(String, Value), String> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let is_rabbitmq_age =
        (text.strip_suffix(['Y', 'M', 'D', 'h', 'm', 's'])).is_some_and(|it| it.parse::<u64>().is_ok());
    let has_unit =
        value.is_string() && text.starts_with(char::is_numeric) && text.ends_with(char::is_alphabetic);
    let (key, number) = match key.replace('_', "-").as_str() {
        "keep-acked" => ("keep_acked_ms", json::millis(duration(&text)?)),
        "keep-bytes" => ("keep_bytes", size(&text)?),
        "max-age" if key != "max-age" || !is_rabbitmq_age => ("max_age_ms", json::millis(duration(&text)?)),
        "message-ttl" | "expires" | "consumer-timeout" if has_unit => (&*key, json::millis(duration(&text)?)),
        "max-length-bytes" if has_unit => (&*key, size(&text)?),
        _ => return Ok((key, value)),
    };
    Ok((key.to_owned(), number.into()))
}

async fn clear(name: &str, is_operator: bool, context: &Context) -> Result<(), Failure> {
    let kind = PolicyKind::operator_if(is_operator);
    let clear = context.client.clear_policy(name, kind);
    let (cleared, effects) = context.client.with_side_effects(None, clear).await?;
    if !cleared.existed {
        return Err(Failure::NotFound {
            message: format!("there is no {} {name}", kind_text(kind)),
            advice: "`quorate policy list` lists the policies; an operator policy needs --operator"
                .to_owned(),
        });
    }
    let about = json!({ "policy": name, "operator": is_operator, "existed": true });
    let text = format!("{} {name} cleared\n", kind_text(kind));
    show_change(json::with_commit(about, &cleared.commit), text, &effects, context)
}

async fn list(context: &Context) -> Result<(), Failure> {
    context.output.list(
        &context.client.list_policies().await?,
        Policy::clone,
        ["NAME", "KIND", "PATTERN", "APPLY TO", "PRIORITY", "DEFINITION"].map(|name| (name, Align::Left)),
        |policy| {
            [
                policy.name.clone(),
                kind_text(policy.kind).to_owned(),
                policy.pattern.clone(),
                policy.apply_to.clone(),
                policy.priority.to_string(),
                policy.definition.clone(),
            ]
        },
    )
}

fn kind_text(kind: PolicyKind) -> &'static str {
    match kind {
        PolicyKind::Regular => "policy",
        PolicyKind::Operator => "operator policy",
    }
}

/// Such as `policy retries`: the policy of that kind that gives `setting`, or else the main one. None if no policy of that kind applies.
pub(crate) fn source_text(applied: &AppliedPolicies, source: SettingSource, setting: &str) -> Option<String> {
    let (kind, main) = match source {
        SettingSource::Declared => return Some("declare or update".to_owned()),
        SettingSource::Policy => (PolicyKind::Regular, &applied.policy),
        SettingSource::OperatorPolicy => (PolicyKind::Operator, &applied.operator_policy),
    };
    let name = applied.setting_policies.get(setting).or(main.as_ref())?;
    Some(format!("{} {name}", kind_text(kind)))
}

/// The main one of these sources, followed by the others that give a setting, each with the settings that it gives.
fn settings_by_source(applied: &AppliedPolicies, source: SettingSource) -> Vec<(String, Vec<&str>)> {
    let mut rows = Vec::from_iter(source_text(applied, source, "").map(|main| (main, Vec::new())));
    for (setting, _) in applied.sources.iter().filter(|(_, of)| **of == source) {
        let label = source_text(applied, source, setting).unwrap_or_default();
        match rows.iter_mut().find(|(known, _)| *known == label) {
            Some((_, settings)) => settings.push(setting.as_str()),
            None => rows.push((label, vec![setting.as_str()])),
        }
    }
    rows
}

/// The policies that apply, for a row of a listing.
pub(crate) fn names(applied: &AppliedPolicies) -> Vec<String> {
    let sources = [SettingSource::Policy, SettingSource::OperatorPolicy];
    sources
        .into_iter()
        .flat_map(|source| settings_by_source(applied, source))
        .map(|(label, _)| label)
        .collect()
}

/// A section with the settings that come from each source. Empty if no policy applies.
pub(crate) fn sources_text(applied: &AppliedPolicies) -> String {
    if names(applied).is_empty() {
        return String::new();
    }
    let sources = [
        SettingSource::OperatorPolicy,
        SettingSource::Policy,
        SettingSource::Declared,
    ];
    let labelled = sources.map(|source| settings_by_source(applied, source));
    let rows = labelled
        .iter()
        .flatten()
        .map(|(label, settings)| match settings.is_empty() {
            true => (label.as_str(), "none".to_owned()),
            false => (label.as_str(), settings.join(", ")),
        });
    format!("\nsettings from\n{}", indented(&pairs(&rows.collect::<Vec<_>>())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_durations_and_sizes_of_rabbitmq_may_have_units() {
        let parts = ["message-ttl=7 days", "expires=60000", "max-length-bytes=1KiB"].map(definition_part);
        let parts = parts.into_iter().collect::<Result<_, _>>().unwrap();
        let all: Value =
            serde_json::from_str(&definition(parts, &QueueSettings::default()).unwrap()).unwrap();
        assert_eq!(
            all,
            serde_json::json!({ "message-ttl": 604_800_000, "expires": 60_000, "max-length-bytes": 1_024 })
        );
    }
}
