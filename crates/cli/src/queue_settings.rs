//! Queue settings: their command-line options and their text output. Both come from the client's table.

use std::time::Duration;

use clap::builder::{BoolishValueParser, EnumValueParser, StringValueParser, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args, Command, FromArgMatches, ValueEnum, value_parser};
use quorate_client::{Overflow, QUEUE_SETTINGS, QueueSettings, Setting, SettingKind, SettingValue};

use crate::body::escaped;
use crate::exchange::dedup_text;
use crate::exit::Failure;
use crate::values::{bytes, duration, group_weight, size, span};

const NO_WEIGHTS: &str = "no-group-weights";

/// The settings of `queue declare`, `queue update` and `policy set`.
#[derive(Debug, Default)]
pub(crate) struct SettingsArgs(pub(crate) QueueSettings);

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OverflowArg {
    /// Refuse the publish
    Reject,
    /// Drop messages from the head of the queue
    DropHead,
}

impl SettingsArgs {
    /// Rejects a dead-letter key without an exchange. Only for a declare: an update may rely on the existing exchange.
    pub(crate) fn check_new(&self) -> Result<(), Failure> {
        if named(&self.0.dead_letter_routing_key).is_some() && named(&self.0.dead_letter_exchange).is_none() {
            let problem =
                "--dead-letter-key needs --dead-letter-exchange: it is the routing key for that exchange";
            return Err(Failure::Usage(problem.to_owned()));
        }
        Ok(())
    }
}

impl Args for SettingsArgs {
    fn augment_args(command: Command) -> Command {
        let with_heading = |setting: &'static Setting| {
            let heading = setting.purpose.title();
            options(setting)
                .into_iter()
                .map(move |option| option.help_heading(heading))
        };
        let options: Vec<Arg> = Setting::by_purpose().into_iter().flat_map(with_heading).collect();
        let group = ArgGroup::new("SettingsArgs")
            .multiple(true)
            .args(options.iter().map(Arg::get_id));
        command.next_help_heading("Settings").group(group).args(options)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingsArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for setting in QUEUE_SETTINGS {
            let value = match setting.kind {
                SettingKind::Weights if matches.get_flag(NO_WEIGHTS) => {
                    Some(SettingValue::Weights([].into()))
                }
                SettingKind::Weights => matches
                    .get_many(setting.flag)
                    .map(|weights| SettingValue::Weights(weights.cloned().collect())),
                _ => matches.get_one(setting.flag).cloned(),
            };
            if let Some(value) = value {
                let set = self.0.set(setting, value);
                set.map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, error))?;
            }
        }
        Ok(())
    }
}

/// The options that set a setting.
fn options(setting: &Setting) -> Vec<Arg> {
    let option = Arg::new(setting.flag).long(setting.flag).help(setting.help);
    let number = |min, max| value_parser!(u64).range(min..=max).map(SettingValue::Number);
    vec![match setting.kind {
        SettingKind::Duration => option
            .value_name("DURATION")
            .value_parser(duration.map(SettingValue::Duration)),
        SettingKind::Count(0, max) => option.value_name("N").value_parser(count_or_none(setting, max)),
        SettingKind::Count(min, max) => option.value_name("N").value_parser(number(min, max)),
        SettingKind::Priority => option.value_name("N").value_parser(number(0, u8::MAX.into())),
        SettingKind::Size => option
            .value_name("SIZE")
            .value_parser(size.map(SettingValue::Number)),
        SettingKind::CountLimit => option.value_name("N").value_parser(limit(|text| {
            text.parse()
                .map_err(|_| "write a whole number, or unlimited".to_owned())
        })),
        SettingKind::SizeLimit => option.value_name("SIZE").value_parser(limit(size)),
        SettingKind::Text(name) => option
            .value_name(name)
            .value_parser(StringValueParser::new().map(SettingValue::Text)),
        SettingKind::Overflow => option
            .value_name("OVERFLOW")
            .value_parser(EnumValueParser::new().map(|overflow| match overflow {
                OverflowArg::Reject => SettingValue::Overflow(Overflow::Reject),
                OverflowArg::DropHead => SettingValue::Overflow(Overflow::DropHead),
            })),
        SettingKind::Flag => option
            .value_name("BOOL")
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_parser(BoolishValueParser::new().map(SettingValue::Flag)),
        SettingKind::Weights => {
            let weight = option
                .value_name("GROUP=N")
                .action(ArgAction::Append)
                .value_parser(group_weight);
            let none = Arg::new(NO_WEIGHTS)
                .long(NO_WEIGHTS)
                .action(ArgAction::SetTrue)
                .conflicts_with(setting.flag)
                .help("Remove all weights, so that every group has the same share");
            return vec![weight, none];
        }
        kind => unreachable!("the command line has no parser for {kind:?}"),
    }]
}

/// Parses a number up to `max`. `none` stands for 0, and so does `unlimited` where 0 has that meaning.
fn count_or_none(
    setting: &Setting,
    max: u64,
) -> impl Fn(&str) -> Result<SettingValue, String> + Clone + use<> {
    let is_zero_unlimited = setting.label.contains("0: unlimited");
    move |text| match (text.to_lowercase().as_str(), text.parse()) {
        ("none", _) => Ok(SettingValue::Number(0)),
        ("unlimited", _) if is_zero_unlimited => Ok(SettingValue::Number(0)),
        (_, Ok(count)) if count <= max => Ok(SettingValue::Number(count)),
        _ => Err(format!("write a whole number up to {max}, or none")),
    }
}

/// Parses `unlimited`, `none` or a number.
fn limit(number: fn(&str) -> Result<u64, String>) -> impl Fn(&str) -> Result<SettingValue, String> + Clone {
    move |text| match text.to_lowercase().as_str() {
        "unlimited" | "none" => Ok(SettingValue::Limit(None)),
        _ => number(text).map(Some).map(SettingValue::Limit),
    }
}

/// All settings that the queue's type has, with their names. Related settings share a line.
pub(crate) fn settings_pairs(settings: &QueueSettings) -> Vec<(String, String)> {
    let is_stream = settings.is_stream();
    let pairs = QUEUE_SETTINGS
        .iter()
        .filter(|it| it.applies(is_stream))
        .filter_map(|setting| {
            let (name, text) = match setting.flag {
                "keep-acked" => (
                    setting.flag,
                    match settings.keep_acked? {
                        Duration::ZERO => "off".to_owned(),
                        age => format!("for {}, up to {}", span(age), bytes(settings.keep_bytes?)),
                    },
                ),
                "lease" => (
                    "lease",
                    value_text(setting.kind, settings.get(setting))
                        + " (not for AMQP, which has no timeout by default)",
                ),
                "dead-letter" => ("dead letters to", dead_letter_text(settings)),
                "placement" => ("placement", settings.placement.clone()?),
                "backoff-initial" => ("backoff", backoff_text(settings)),
                "priority-ageing" => ("priorities", priorities_text(settings)),
                "group-concurrency" => ("groups", groups_text(settings)),
                "single-active-consumer" => ("active consumers", active_consumers_text(settings)),
                "dedup-window" if settings.dedup_mode.as_deref() == Some("replace") => (
                    "dedup",
                    match settings.dedup_delay_max.unwrap_or_default() {
                        Duration::ZERO => "replaces the waiting message".to_owned(),
                        max => format!("replaces the waiting message, which waits at most {}", span(max)),
                    },
                ),
                "dedup-window" => ("dedup", dedup_text(settings.dedup_window, settings.dedup_max_ids)),
                "rate-limit" => ("rate limit", rate_text(&settings.rate_limit, settings.rate_burst)),
                "group-rate-limit" => (
                    "group rate limit",
                    rate_text(&settings.group_rate_limit, settings.group_rate_burst),
                ),
                "count-only-failures" if settings.count_only_failures == Some(true) => {
                    ("attempts", "only failures count".to_owned())
                }
                "count-only-failures"
                | "strict-priorities"
                | "dead-letter-exchange"
                | "dead-letter-key"
                | "backoff-max"
                | "group-weight"
                | "dedup-max-ids"
                | "dedup-mode"
                | "dedup-delay-max"
                | "type"
                | "keep-bytes"
                | "rate-burst"
                | "group-rate-burst" => {
                    return None;
                }
                flag => (flag, value_text(setting.kind, settings.get(setting))),
            };
            Some((name.replace('-', " "), text))
        });
    let queue_type = settings.queue_type.clone().map(|name| ("type".to_owned(), name));
    queue_type.into_iter().chain(pairs).collect()
}

pub(crate) fn value_text(kind: SettingKind, value: Option<SettingValue>) -> String {
    match value {
        Some(SettingValue::Number(number)) if kind == SettingKind::Priority => number.to_string(),
        Some(
            SettingValue::Duration(Duration::ZERO) | SettingValue::Number(0) | SettingValue::Limit(None),
        ) => "unlimited".to_owned(),
        Some(SettingValue::Duration(duration)) => span(duration),
        Some(SettingValue::Number(number) | SettingValue::Limit(Some(number))) => match kind {
            SettingKind::Size | SettingKind::SizeLimit => bytes(number),
            _ => number.to_string(),
        },
        Some(SettingValue::Text(text)) => escaped(text.as_bytes()),
        Some(SettingValue::Overflow(overflow)) => overflow.as_str().to_owned(),
        Some(SettingValue::Flag(is_on)) => is_on.to_string(),
        _ => "-".to_owned(),
    }
}

fn named(value: &Option<String>) -> Option<&str> {
    value.as_deref().filter(|name| !name.is_empty())
}

fn dead_letter_text(settings: &QueueSettings) -> String {
    let key = named(&settings.dead_letter_routing_key).map_or_else(String::new, |key| format!(", as {key}"));
    match (
        named(&settings.dead_letter_queue),
        named(&settings.dead_letter_exchange),
    ) {
        (Some(queue), _) => format!("queue {queue}"),
        (None, Some(exchange)) => format!("exchange {exchange}{key}"),
        (None, None) => "this queue's dead set".to_owned(),
    }
}

fn backoff_text(settings: &QueueSettings) -> String {
    match (settings.backoff_initial, settings.backoff_max) {
        (Some(Duration::ZERO), _) => "none".to_owned(),
        (Some(initial), Some(max)) => format!("{} doubling to {}", span(initial), span(max)),
        _ => "-".to_owned(),
    }
}

fn priorities_text(settings: &QueueSettings) -> String {
    match settings.priority_ageing {
        _ if settings.strict_priorities == Some(true) && settings.max_priority == Some(0) => {
            "strict, from 0 to 31".to_owned()
        }
        None | Some(Duration::ZERO) => "strict".to_owned(),
        Some(ageing) => format!("raised by one every {}", span(ageing)),
    }
}

fn groups_text(settings: &QueueSettings) -> String {
    let concurrency = match settings.group_concurrency {
        None | Some(1) => "in order".to_owned(),
        Some(count) => format!("{count} at a time"),
    };
    let weights = settings.group_weights.iter().flatten();
    let weights: Vec<_> = weights
        .map(|(group, weight)| format!("{group}={weight}"))
        .collect();
    match weights.is_empty() {
        true => concurrency,
        false => format!("{concurrency}, weights {}", escaped(weights.join(" ").as_bytes())),
    }
}

fn rate_text(rate: &Option<String>, burst: Option<u32>) -> String {
    match (named(rate), burst) {
        (_, None) => "-".to_owned(),
        (None, Some(0)) => "unlimited".to_owned(),
        (None, Some(burst)) => format!("unlimited (burst {burst} has no effect without a rate)"),
        (Some(rate), Some(0)) => rate.to_owned(),
        (Some(rate), Some(burst)) => format!("{rate}, burst {burst}"),
    }
}

fn active_consumers_text(settings: &QueueSettings) -> String {
    match settings.single_active_consumer {
        Some(true) => "one at a time".to_owned(),
        _ => "all".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(settings: &QueueSettings, name: &str) -> String {
        let pairs = settings_pairs(settings);
        let found = pairs.into_iter().find(|(found, _)| *found == name);
        found.map_or_else(String::new, |(_, text)| text)
    }

    #[test]
    fn settings_are_shown_in_words() {
        let settings = QueueSettings {
            dead_letter_exchange: Some("dead".to_owned()),
            dead_letter_routing_key: Some("jobs.dead".to_owned()),
            priority_ageing: Some(Duration::from_secs(60)),
            group_concurrency: Some(3),
            group_weights: Some([("a".to_owned(), 5), ("b".to_owned(), 2)].into()),
            single_active_consumer: Some(true),
            dedup_window: Some(Duration::from_secs(300)),
            dedup_max_ids: Some(100_000),
            ..Default::default()
        };
        for (name, expected) in [
            ("dead letters to", "exchange dead, as jobs.dead"),
            ("priorities", "raised by one every 1m"),
            ("groups", "3 at a time, weights a=5 b=2"),
            ("active consumers", "one at a time"),
            ("dedup", "5m, up to 100000 ids"),
        ] {
            assert_eq!(text(&settings, name), expected, "{name}");
        }
    }

    #[test]
    fn what_is_off_says_so() {
        let settings = QueueSettings {
            dead_letter_queue: Some(String::new()),
            dead_letter_exchange: Some(String::new()),
            priority_ageing: Some(Duration::ZERO),
            group_concurrency: Some(1),
            group_weights: Some(Default::default()),
            dedup_window: Some(Duration::ZERO),
            ..Default::default()
        };
        for (name, expected) in [
            ("dead letters to", "this queue's dead set"),
            ("priorities", "strict"),
            ("groups", "in order"),
            ("active consumers", "all"),
            ("dedup", "off"),
        ] {
            assert_eq!(text(&settings, name), expected, "{name}");
        }
    }
}
