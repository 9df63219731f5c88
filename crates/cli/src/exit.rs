//! Command failures: exit codes, error output and advice on what to do next.

use std::fmt;
use std::io;
use std::process::ExitCode;

use quorate_client::{CallTarget, Error, Reason, ReasonClass, Refusal};
use serde_json::{Value, json};

use crate::{hint, json};

/// Why a command failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// An error of the client library, and the queue or exchange that the request concerned.
    Client { error: Error, subject: Option<Subject> },
    /// The arguments are invalid.
    Usage(String),
    /// Some items of the request failed; each has already been reported.
    Partly { class: Class, message: String },
    /// The requested item does not exist.
    NotFound { message: String, advice: String },
    /// The reader closed standard output.
    OutputClosed,
    /// Standard input or output, or a file, failed.
    Io { action: String, source: io::Error },
    /// Interrupted a second time.
    Interrupted,
}

/// The object that a request concerned.
#[derive(Clone, Debug)]
pub(crate) enum Subject {
    Queue(String),
    /// A queue that must be a stream.
    Stream(String),
    /// A queue that does not exist, while an exchange has its name.
    ExchangeAsQueue(String),
    Exchange(String),
    Vhost(String),
    Schedule(String),
}

impl Subject {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Subject::Queue(_) | Subject::Stream(_) | Subject::ExchangeAsQueue(_) => "queue",
            Subject::Exchange(_) => "exchange",
            Subject::Vhost(_) => "vhost",
            Subject::Schedule(_) => "schedule",
        }
    }

    pub(crate) fn name(&self) -> &str {
        match self {
            Subject::Queue(name)
            | Subject::Stream(name)
            | Subject::ExchangeAsQueue(name)
            | Subject::Exchange(name)
            | Subject::Vhost(name)
            | Subject::Schedule(name) => name,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind(), self.name())
    }
}

/// The exit codes that scripts can rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    Ok = 0,
    Refused = 1,
    Usage = 2,
    Unknown = 3,
    Unreachable = 4,
}

impl Failure {
    /// An error that concerns a queue.
    pub(crate) fn of_queue(queue: &str) -> impl Fn(Error) -> Self {
        Self::of(Subject::Queue(queue.to_owned()))
    }

    /// An error that concerns an exchange.
    pub(crate) fn of_exchange(exchange: &str) -> impl Fn(Error) -> Self {
        Self::of(Subject::Exchange(exchange.to_owned()))
    }

    /// An error that concerns the subject of a call.
    pub(crate) fn of(subject: Subject) -> impl Fn(Error) -> Self {
        move |error| Failure::Client {
            error,
            subject: Some(subject.clone()),
        }
    }

    /// Summarises errors that were already reported one by one. Ok if there are none.
    pub(crate) fn of_parts(errors: &[Error], message: impl FnOnce() -> String) -> Result<(), Self> {
        match errors.iter().map(Class::of).max() {
            None => Ok(()),
            Some(class) => Err(Failure::Partly {
                class,
                message: message(),
            }),
        }
    }

    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let action = action.into();
        move |source| Failure::Io { action, source }
    }

    /// Prints the failure to standard error and returns the exit code.
    pub(crate) fn report(&self, json: bool, vhost: Option<&str>) -> ExitCode {
        if !matches!(self, Failure::OutputClosed) {
            if json {
                note!("{}", json::text(&self.to_json(vhost)));
            } else {
                note!("quorate: {}", self.message());
                if let Some(advice) = self.advice(vhost) {
                    note!("  {advice}");
                }
            }
        }
        ExitCode::from(self.code())
    }

    fn code(&self) -> u8 {
        match self {
            Failure::Client { error, .. } => Class::of(error) as u8,
            Failure::Usage(_) => Class::Usage as u8,
            Failure::Partly { class, .. } => *class as u8,
            Failure::OutputClosed => Class::Ok as u8,
            Failure::NotFound { .. } | Failure::Io { .. } => Class::Refused as u8,
            Failure::Interrupted => 130,
        }
    }

    pub(crate) fn message(&self) -> String {
        match self {
            Failure::Client {
                error: Error::Refused(refusal),
                ..
            } => refusal.message.clone(),
            Failure::Client { error, .. } => error.to_string(),
            Failure::Usage(message) | Failure::Partly { message, .. } | Failure::NotFound { message, .. } => {
                message.clone()
            }
            Failure::OutputClosed => "standard output was closed".to_owned(),
            Failure::Io { action, source } => format!("{action}: {source}"),
            Failure::Interrupted => "interrupted".to_owned(),
        }
    }

    fn advice(&self, vhost: Option<&str>) -> Option<String> {
        let advice = match self {
            Failure::Client { error, subject } => advice(error, subject.as_ref()),
            Failure::NotFound { advice, .. } => Some(advice.clone()),
            _ => None,
        };
        advice.map(|advice| hint::with_vhost(&advice, vhost))
    }

    fn to_json(&self, vhost: Option<&str>) -> Value {
        let class = match self {
            Failure::Client { error, .. } => Class::of(error).as_str(),
            Failure::Usage(_) => Class::Usage.as_str(),
            Failure::Partly { class, .. } => class.as_str(),
            Failure::NotFound { .. } => Class::Refused.as_str(),
            Failure::OutputClosed | Failure::Io { .. } => "io",
            Failure::Interrupted => "interrupted",
        };
        let mut value = json!({ "error": class, "message": self.message() });
        if let Failure::Client { error, .. } = self {
            value["retryable"] = error.is_retryable().into();
            value["may_have_applied"] = error.may_have_applied().into();
            if let Some(refusal) = error.refusal() {
                value["reason"] = refusal.reason.as_str().into();
                value["context"] = json!(refusal.context);
            }
        }
        if let Some(advice) = self.advice(vhost) {
            value["advice"] = advice.into();
        }
        value
    }
}

impl Class {
    pub(crate) fn of(error: &Error) -> Self {
        match error {
            Error::Invalid(_) => Class::Usage,
            Error::Unknown { .. } => Class::Unknown,
            Error::Unreachable { .. } => Class::Unreachable,
            // The client library may add more kinds of refusal.
            _ => Class::Refused,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Class::Ok => "none",
            Class::Refused => "refused",
            Class::Usage => "usage",
            Class::Unknown => "unknown",
            Class::Unreachable => "unreachable",
        }
    }
}

/// Suggests what the user can do about an error.
fn advice(error: &Error, subject: Option<&Subject>) -> Option<String> {
    match error {
        Error::Refused(refusal) => refused_advice(refusal, subject),
        Error::Unknown { action: "the salvage", .. } => None,
        Error::Unknown { .. } if matches!(subject, Some(Subject::Schedule(_))) => {
            Some("It may have been applied. Check with `quorate cron list` before you retry.".to_owned())
        }
        Error::Unknown { .. } => Some(
            "It may have been applied. Check with `quorate queue show` or `quorate cluster status` before you retry."
                .to_owned(),
        ),
        Error::Unreachable { cause, .. } if cause.contains("TLS") || cause.contains("alert") => {
            Some("--tls-ca FILE turns TLS on, and --tls-cert with --tls-key presents a client certificate.".to_owned())
        }
        Error::Unreachable { cause, .. } if cause.contains("advertised address") || cause.contains("client port") => {
            Some("--endpoint takes the client addresses of all nodes, as this machine reaches them: host:port,…".to_owned())
        }
        Error::Unreachable { cause, .. } if cause.contains("shard ") => Some(
            "`quorate cluster status` names the shard and its repair. A node with a replica of it still shows its messages: \
             `quorate browse QUEUE --at NODE`."
                .to_owned(),
        ),
        Error::Unreachable {
            who: CallTarget::Node(_), ..
        } => Some("`quorate cluster status` shows the reachable nodes and their client addresses.".to_owned()),
        Error::Unreachable { .. } => Some(
            "`quorate cluster status` shows the reachable nodes. Without a majority there is no leader, but \
             `quorate browse --local` still shows messages. Select running nodes with --endpoint host:port,…; \
             `quorate dev` starts a cluster on this machine."
                .to_owned(),
        ),
        _ => None,
    }
}

/// The advice of the reason, unless the refusal's context allows a more specific one.
fn refused_advice(refusal: &Refusal, subject: Option<&Subject>) -> Option<String> {
    let named = |key: &str| refusal.context.get(key).map(String::as_str);
    let limit = named("limit").unwrap_or_default();
    let advice = match refusal.reason.class() {
        ReasonClass::NotFound
            if refusal.reason == Reason::QueueNotFound && matches!(subject, Some(Subject::Stream(_))) =>
        {
            "Create it with `quorate queue declare {queue} --type stream`, or list the queues with `quorate queue list`."
        }
        ReasonClass::NotFound if matches!(subject, Some(Subject::ExchangeAsQueue(_))) => {
            "An exchange has this name. Publish to it with `quorate publish --exchange {queue} --routing-key KEY BODY`."
        }
        ReasonClass::Conflict if refusal.message.contains("placement: is ") => {
            "Only the first declare sets the placement. `quorate placement move` changes it."
        }
        ReasonClass::Conflict if refusal.message.contains("type: is ") => {
            "Only the first declare sets the type. Declare a queue with another name, or delete this one first."
        }
        ReasonClass::Conflict if refusal.message.ends_with("read it from an offset") => {
            "`quorate read {queue}` prints its messages, and with --follow it waits for more."
        }
        ReasonClass::Conflict if refusal.message.ends_with("; trim it") => {
            "`quorate queue trim {queue} --all` removes all its messages."
        }
        ReasonClass::Conflict if refusal.message.contains("keeps no acked messages") => {
            "An administrator can give it a history: `quorate queue update {queue} --keep-acked 24h --keep-bytes 1GiB`."
        }
        ReasonClass::Conflict
            if matches!(subject, Some(Subject::Vhost(_))) && refusal.reason == Reason::CrossPlacement =>
        {
            "Delete its placed queues first, or use --force to delete them with their messages."
        }
        ReasonClass::Conflict if matches!(subject, Some(Subject::Vhost(_))) => {
            "The vhost holds messages. Consume or purge them, or use --force to delete them too."
        }
        ReasonClass::Exhausted if limit.contains("the quota of") => {
            "`quorate quota list` shows the quotas, and `quorate quota set` changes one."
        }
        ReasonClass::Exhausted if limit.starts_with("max_ready") => {
            "Consume from it, or raise its limit with `quorate queue update {queue} --max-ready N` or --max-ready-bytes."
        }
        ReasonClass::Exhausted if limit.starts_with("max_bytes") => {
            "Consume from it, or raise its limit with `quorate queue update {queue} --max-bytes SIZE`."
        }
        ReasonClass::Exhausted if refusal.retryable => {
            refusal.reason.advice().unwrap_or("Try again in a moment.")
        }
        _ => refusal.reason.advice()?,
    };
    Some(with_names(advice, |kind| {
        named(kind).or(subject
            .filter(|subject| subject.kind() == kind)
            .map(Subject::name))
    }))
}

/// Replaces each `{kind}` with the name of that kind.
fn with_names<'a>(advice: &str, name: impl Fn(&str) -> Option<&'a str>) -> String {
    let parts = advice.split(['{', '}']).enumerate();
    let parts = parts.map(|(index, part)| match index % 2 {
        0 => part.to_owned(),
        _ => quoted(name(part).unwrap_or("NAME")),
    });
    parts.collect()
}

/// Quotes a name for a shell, if necessary.
pub(crate) fn quoted(name: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "-_./:@".contains(c);
    if !name.is_empty() && name.chars().all(plain) {
        name.to_owned()
    } else {
        format!("'{}'", name.replace('\'', r"'\''"))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Client { error, subject: None }
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::Reason;

    use super::*;

    fn unreachable() -> Error {
        Error::Unreachable {
            who: CallTarget::Leader,
            cause: String::new(),
            request_id: None,
        }
    }

    #[test]
    fn codes_are_the_documented_ones() {
        let code = |error: Error| Failure::from(error).code();
        assert_eq!(code(Error::Invalid(String::new())), 2);
        assert_eq!(
            code(Error::Unknown {
                action: "publish",
                cause: String::new(),
                request_id: None
            }),
            3
        );
        assert_eq!(code(unreachable()), 4);
        assert_eq!(Failure::OutputClosed.code(), 0);
    }

    #[test]
    fn names_are_quoted_for_a_shell() {
        assert_eq!(quoted("jobs.high"), "jobs.high");
        assert_eq!(quoted(""), "''");
        assert_eq!(quoted("my jobs"), "'my jobs'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }

    #[test]
    fn parts_are_as_bad_as_the_worst_of_them() {
        let (refused, unknown) = (
            unreachable(),
            Error::Unknown {
                action: "settle",
                cause: String::new(),
                request_id: None,
            },
        );
        let failure = Failure::of_parts(&[unknown, refused], || "2 of 3".to_owned()).unwrap_err();
        assert_eq!((failure.code(), failure.message().as_str()), (4, "2 of 3"));
        assert!(Failure::of_parts(&[], || "0 of 3".to_owned()).is_ok());
    }

    #[test]
    fn every_refusal_that_a_person_can_cure_says_how() {
        for (reason, advice) in [
            (Reason::QueueNotFound, "`quorate queue declare 'my jobs'`"),
            (Reason::MessageNotFound, "`quorate browse 'my jobs'`"),
            (Reason::WrongState, "`quorate browse 'my jobs'`"),
            (Reason::SingleActiveConsumer, "`quorate consume 'my jobs'`"),
        ] {
            let told = with_names(reason.advice().unwrap(), |kind| {
                (kind == "queue").then_some("my jobs")
            });
            assert!(told.contains(advice), "{reason}: {told}");
        }
        for (reason, advice) in [
            (
                Reason::ExchangeNotFound,
                "`quorate exchange declare orders --kind direct`",
            ),
            (Reason::ExchangeConflict, "`quorate exchange update orders`"),
            (Reason::ExchangeInUse, "`quorate unbind`"),
            (Reason::Unroutable, "`quorate bind orders QUEUE`"),
        ] {
            let told = with_names(reason.advice().unwrap(), |kind| {
                (kind == "exchange").then_some("orders")
            });
            assert!(told.contains(advice), "{reason}: {told}");
        }
    }

    #[test]
    fn an_error_in_json_tells_what_a_script_needs() {
        let failure = Failure::of_queue("jobs")(Error::Unknown {
            action: "publish",
            cause: "x".to_owned(),
            request_id: None,
        });
        let value = failure.to_json(None);
        assert_eq!(value["error"], "unknown");
        assert_eq!(value["may_have_applied"], true);
        assert!(value["advice"].is_string());
    }
}
