//! The last step of every command that copies or moves messages: it compares the source's count with what the target accepted.
//!
//! People delete the source after exit code 0. So a command fails unless each message has arrived, or was left out on purpose and named.

use serde::Serialize;

use crate::body::escaped_line;
use crate::exit::{Class, Failure};
use crate::values::messages;

/// The counts at both ends of a copy or a move.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Reconciliation {
    /// By the source's own count.
    pub source: u64,
    /// By the target's answers.
    pub accepted: u64,
    differences: Vec<Difference>,
}

#[derive(Clone, Debug, Serialize)]
struct Difference {
    /// None if they could not be counted.
    messages: Option<u64>,
    /// The words that follow the number of messages, or a whole sentence without one.
    reason: String,
    is_intended: bool,
}

impl Reconciliation {
    /// Names messages that the command leaves out on purpose.
    pub fn skip(&mut self, count: u64, reason: &str) {
        self.add(Some(count), reason, true);
    }

    /// Names messages that should have arrived.
    pub fn miss(&mut self, count: u64, reason: &str) {
        self.add(Some(count), reason, false);
    }

    /// Names something that could not be seen or counted.
    pub fn lack_count(&mut self, sentence: &str) {
        self.add(None, sentence, false);
    }

    fn add(&mut self, messages: Option<u64>, reason: &str, is_intended: bool) {
        match self.differences.iter_mut().find(|known| known.reason == reason) {
            Some(known) => known.messages = known.messages.zip(messages).map(|(known, more)| known + more),
            None if messages == Some(0) => {}
            None => self.differences.push(Difference {
                messages,
                reason: reason.to_owned(),
                is_intended,
            }),
        }
    }

    /// The messages of the source that have not arrived, and that no difference names.
    #[must_use]
    pub fn unexplained(&self) -> u64 {
        let named: u64 = self
            .differences
            .iter()
            .filter_map(|difference| difference.messages)
            .sum();
        self.source.saturating_sub(self.accepted + named)
    }

    /// Whether the source has nothing that the target should have.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.unexplained() == 0 && self.differences.iter().all(|difference| difference.is_intended)
    }

    /// A line for each difference that was intended. `check` names the others.
    #[must_use]
    pub fn skipped_text(&self) -> String {
        String::from_iter(self.texts(true).map(|text| text + "\n"))
    }

    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.is_complete() {
            return Ok(());
        }
        let unexplained = Some(self.unexplained()).filter(|count| *count > 0);
        let unexplained =
            unexplained.map(|count| format!("{} of {} did not arrive", messages(count), self.source));
        Err(Failure::Partly {
            class: Class::Refused,
            message: Vec::from_iter(self.texts(false).chain(unexplained)).join("; "),
        })
    }

    fn texts(&self, is_intended: bool) -> impl Iterator<Item = String> {
        let differences = self
            .differences
            .iter()
            .filter(move |difference| difference.is_intended == is_intended);
        differences.map(
            |Difference {
                 messages: count,
                 reason,
                 ..
             }| {
                escaped_line(&count.map_or(reason.clone(), |count| format!("{} {reason}", messages(count))))
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_result_that_is_counted_and_explained_succeeds() {
        let failure = |counts: &Reconciliation| match counts.check() {
            Err(Failure::Partly { message, .. }) => message,
            other => format!("{other:?}"),
        };
        let mut counts = Reconciliation {
            source: 10,
            accepted: 7,
            ..Reconciliation::default()
        };
        counts.skip(1, "in exclusive queues");
        counts.miss(0, "without a route");
        assert_eq!(failure(&counts), "2 messages of 10 did not arrive");
        counts.skip(2, "in exclusive queues");
        assert!(counts.check().is_ok());
        assert_eq!(counts.skipped_text(), "3 messages in exclusive queues\n");
        counts.lack_count("a copy cannot be read");
        assert_eq!(failure(&counts), "a copy cannot be read");
    }
}
