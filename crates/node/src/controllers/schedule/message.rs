//! Converts between the message that a schedule stores and the messages of its occurrences.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_core::command::{self, Origin, Target};
use quorate_core::ids::{MessageId, ScheduleName, Timestamp};
use quorate_core::schedule::Definition;

use super::calendar;
use crate::common::config::Limits;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::publication::{Encoder, Encoding, Publication, Publish};

/// The headers that each occurrence gets: the name of its schedule, and its planned time.
pub const HEADERS: [&str; 2] = ["x-schedule", "x-scheduled-at"];

/// Encodes one message for the log. Its headers are routing fields too, because its queue may come to need them.
///
/// An `age` is the only mark that it can have, and is given once the machine version knows marks.
pub(crate) fn encode(
    target: Target,
    mut message: Publication,
    age: Option<Origin>,
    limits: &Limits,
) -> Result<(command::Publish, Bytes), BrokerError> {
    let routed = match &target {
        Target::Queue(queue) => BTreeSet::from([queue.clone()]),
        _ => BTreeSet::new(),
    };
    let encoding = Encoding {
        routed,
        ignores_marks: age.is_none(),
        ..Encoding::default()
    };
    if let Some(age) = age {
        message.content.keep_age(age);
    }
    let mut encoder = Encoder::new(&encoding, limits);
    let publish = encoder.publish(Publish {
        id: None,
        target,
        messages: vec![message],
    })?;
    Ok((publish, encoder.contents.remove(0)))
}

/// The message as it was given to [`encode`].
pub(crate) fn stored(definition: &Definition) -> Result<Publication, BrokerError> {
    let message = definition.publish.messages.first().cloned().unwrap_or_default();
    Ok(Publication {
        content: Content::decode(&definition.content)?,
        delay: message.delay,
        deliver_at: message.deliver_at,
        ttl: message.ttl,
        typed_headers: message.routing_fields.unwrap_or_default().headers,
        ..Publication::default()
    })
}

/// The age of an occurrence that is planned for this cluster time. It has no id before its publish, so the time stands for one.
pub(crate) fn age(at: Timestamp) -> Origin {
    Origin::of_age(
        at,
        MessageId {
            index: at.0,
            number: 0,
        },
    )
}

/// The publish and the content of the occurrence that is planned for this time.
pub(crate) fn occurrence(
    name: &ScheduleName,
    definition: &Definition,
    planned: Timestamp,
    age: Option<Origin>,
    limits: &Limits,
) -> Result<(command::Publish, Bytes), BrokerError> {
    let mut message = stored(definition)?;
    message.content.is_scheduled = true;
    // It delays nothing, and may have a form that a new publish must not have.
    if message.deliver_at <= planned {
        message.deliver_at = Timestamp(0);
    }
    for (header, value) in HEADERS
        .into_iter()
        .zip([name.to_string(), calendar::utc_text(planned)])
    {
        message.typed_headers.remove(header);
        message.content.headers.insert(header.to_owned(), value);
    }
    encode(definition.publish.target.clone(), message, age, limits)
}
