//! What keeps the messages of a queue from being read as they were published. They then stay on RabbitMQ.

use super::channel::Counts;
use super::drain::{Problem, ProblemKind};
use super::reader::Reader;
use super::selection::Queue;
use super::source::Source;
use super::taken::Version;

const NAME_THE_VERSION: &str = "name it with --queue, and add --published-over 0-9-1 or --published-over 1.0";

/// The obstacle in a queue's settings.
pub(super) fn of_settings(queue: &Queue, source: &Source) -> Option<String> {
    let why = match queue.version(source) {
        None | Some(Version::Amqp1) if queue.auto_delete => {
            let text = "a read over AMQP 1.0 would delete it, because it is an auto-delete queue; let its consumers empty it, or \
                        name it with --queue, and add --published-over 0-9-1 if that is true of its messages";
            return Some(text.to_owned());
        }
        Some(_) => return None,
        None if source.counts_all_returns() && matches!(queue.delivery_limit(source), Some(0 | 1)) => {
            "that would use up their attempts"
        }
        None if !source.counts_all_returns() && queue.delays_returns() => {
            "it delays the messages that return"
        }
        None if queue.may_be_past_limit => {
            "it gets the dead letters of a quorum queue, which keep their count of attempts and may be past its delivery limit"
        }
        None => return None,
    };
    Some(cannot_read_twice(why))
}

/// Why a message stays that is [unclear](super::taken::Fidelity::Unclear).
pub(super) fn of_unclear_message() -> String {
    format!(
        "no read tells over which version of AMQP it was published; to move the queue's rest, {NAME_THE_VERSION}"
    )
}

/// The obstacle to a queue's next round. `room` is the number of messages that it can take here.
pub(super) fn of_round(
    queue: &Queue,
    source: &Source,
    reader: &Reader,
    counts: Counts,
    room: u64,
) -> Option<Problem> {
    if let Some(text) = of_settings(queue, source) {
        return Some(Problem::new(ProblemKind::Refused, text));
    }
    let (kind, text) = if !reader.surveys() {
        return None;
    } else if reader.is_short_of_attempts() {
        let why =
            "one has too few attempts left before its delivery limit, and each run like this may use another";
        (ProblemKind::Unreadable, cannot_read_twice(why))
    } else if reader.has_rivals(queue, counts) {
        let text = format!("it is left to its consumers there; stop them, or {NAME_THE_VERSION}");
        (ProblemKind::Blocked, text)
    } else if queue.has_single_active_consumer() && reader.holds_over_link() {
        // The link would keep a consumer of 0-9-1 from becoming active.
        let text = "it has a single active consumer, so the messages behind one of AMQP 1.0 that stays are not moved";
        (ProblemKind::Refused, text.to_owned())
    } else if reader.uses_attempts() && reader.keeps_missing() {
        let why = "its first messages change between the reads, as by a TTL or another client";
        (ProblemKind::Unreadable, cannot_read_twice(why))
    } else if reader.uses_attempts() && room < counts.ready && !source.is_followed {
        // A survey may take more than the room, and the next run would not know what it has found.
        let text = format!(
            "it is full here: it has room for {room} of {}, and each run would use an attempt of the rest; consume from it, raise \
             the limit, or use --follow",
            counts.ready
        );
        (ProblemKind::Blocked, text)
    } else {
        return None;
    };
    Some(Problem::new(kind, text))
}

fn cannot_read_twice(why: &str) -> String {
    format!("its messages cannot be read over both versions of AMQP, because {why}; {NAME_THE_VERSION}")
}
