//! The options that describe a message and its routing, shared by `publish` and `cron add`.

use std::io::{IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use quorate_client::{Message, Target};

use crate::exit::{Failure, Subject};
use crate::input;
use crate::values::{duration, header, positive_duration};

/// The largest size of a message.
pub(crate) const BODY_BYTES_MAX: u64 = 16 << 20;

/// The command adds its own argument for a queue.
#[derive(Debug, Args)]
pub(crate) struct MessageOptions {
    /// Exchange to publish to, instead of a queue
    #[arg(long)]
    pub(crate) exchange: Option<String>,
    /// Routing key for a direct or topic exchange
    #[arg(long, value_name = "KEY", requires = "exchange")]
    pub(crate) routing_key: Option<String>,
    /// Drop a message that the exchange routes to no queue [default: refuse it, except in amq.pubsub]
    #[arg(long, requires = "exchange", conflicts_with = "mandatory")]
    allow_unroutable: bool,
    /// Refuse such a message also in amq.pubsub
    #[arg(long, requires = "exchange")]
    pub(crate) mandatory: bool,
    /// Message body, as text
    #[arg(long, value_name = "TEXT", conflicts_with = "file")]
    pub(crate) body: Option<String>,
    /// Read the body from this file; - is standard input
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
    /// Delay delivery by this long
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    delay: Option<Duration>,
    /// Time to live: the message expires if it is not leased within this time
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    ttl: Option<Duration>,
    /// Priority from 0 to 9; higher priorities are delivered first
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=9))]
    priority: Option<u32>,
    /// Message group; the messages of a group are delivered in order
    // An empty value would mean no group, and usually comes from an unset variable in a script.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Deduplication id; a repeat within the dedup window of the queue or exchange is not stored again, and in a
    /// queue with --dedup-mode replace it replaces the waiting message
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    dedup_id: Option<String>,
    /// In a queue with --dedup-mode replace, only remove the waiting message with --dedup-id; sets the header x-dedup-cancel
    #[arg(long, requires = "dedup_id")]
    pub(crate) cancel: bool,
    /// Add a header; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = header)]
    header: Vec<(String, String)>,
}

impl MessageOptions {
    /// The exchange if one is given, and otherwise `queue`.
    pub(crate) fn subject(&self, queue: Option<&str>) -> Subject {
        match &self.exchange {
            Some(exchange) => Subject::Exchange(exchange.clone()),
            None => Subject::Queue(queue.unwrap_or_default().to_owned()),
        }
    }

    pub(crate) fn target(&self, queue: Option<&str>) -> Target {
        let target = match self.subject(queue) {
            Subject::Exchange(name) => Target::exchange(name),
            queue => Target::queue(queue.name()),
        };
        if self.mandatory {
            target.mandatory()
        } else if self.allow_unroutable {
            target.allow_unroutable()
        } else {
            target
        }
    }

    /// The body of `--body` or `--file`.
    pub(crate) fn given_body(&self) -> Result<Option<Bytes>, Failure> {
        match &self.body {
            Some(text) => Ok(Some(text.clone().into())),
            None => self.file.as_deref().map(read_body).transpose(),
        }
    }

    pub(crate) fn message(&self, body: Bytes) -> Message {
        let mut message = Message::new(body).headers(self.header.iter().cloned().collect());
        if let Some(delay) = self.delay {
            message = message.delay(delay);
        }
        if let Some(ttl) = self.ttl {
            message = message.ttl(ttl);
        }
        if let Some(priority) = self.priority {
            message = message.priority(priority);
        }
        if let Some(group) = &self.group {
            message = message.group(group);
        }
        if let Some(dedup_id) = &self.dedup_id {
            message = message.dedup_id(dedup_id);
        }
        if self.cancel {
            message = message.cancel();
        }
        if let Some(key) = &self.routing_key {
            message = message.routing_key(key);
        }
        message
    }
}

/// An empty input is refused, because it usually means that a script forgot the body.
pub(crate) fn piped_body() -> Result<Bytes, Failure> {
    let body = if std::io::stdin().is_terminal() {
        Bytes::new()
    } else {
        read_body(Path::new("-"))?
    };
    if body.is_empty() {
        let problem = "there is no body: give it with --body, with --file, or on standard input; --body '' is an empty one";
        return Err(Failure::Usage(problem.to_owned()));
    }
    Ok(body)
}

pub(crate) fn read_body(path: &Path) -> Result<Bytes, Failure> {
    let mut bytes = Vec::new();
    // One byte more shows that it is too large, without reading all of it.
    input::open(path)?
        .take(BODY_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(input::failed(path))?;
    if bytes.len() as u64 > BODY_BYTES_MAX {
        return Err(too_large("a message"));
    }
    Ok(bytes.into())
}

pub(crate) fn too_large(what: &str) -> Failure {
    Failure::Usage(format!("{what} can be at most 16 MiB"))
}
