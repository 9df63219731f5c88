//! `publish --lines` and `publish --count`, which keep many messages in flight and report how far they came.

use std::collections::VecDeque;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use quorate_client::{Confirm, Published};
use serde_json::{Value, json};

use super::{PublishArgs, message, report_saved, save_input};
use crate::exit::{Class, Failure, Subject};
use crate::input::Pipe;
use crate::json;
use crate::options::Context;
use crate::values::messages;

/// Maximum number of confirms kept before the oldest is awaited. The publisher's own window limits the messages in
/// flight.
const CONFIRMS_KEPT: usize = 4_096;

/// How often a bulk publish reports its progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Publishes numbered bodies in order, until one fails or cannot be read. Those that were sent by then are still
/// confirmed and reported. If they come from a pipe, the others that were read are saved.
pub(super) async fn publish_many(
    args: &PublishArgs,
    bodies: impl Iterator<Item = Result<(u64, Bytes), Failure>>,
    pipe: Option<&Pipe>,
    context: &Context,
) -> Result<(), Failure> {
    let publisher = context.client.publisher(args.target()).start();
    let (mut tally, mut confirms, mut input) = (
        Tally {
            unit: if args.lines { "line" } else { "message" },
            ..Tally::default()
        },
        VecDeque::<(u64, Bytes, Confirm)>::new(),
        Ok(()),
    );
    let (start, mut reported) = (Instant::now(), Instant::now());
    let shows_progress = !context.output.is_json() && (args.lines || std::io::stderr().is_terminal());
    let (mut next_number, mut unsent) = (1, Vec::new());
    for (number, body) in bodies.map_while(|body| body.map_err(|failure| input = Err(failure)).ok()) {
        while let (must_wait, Some((number, body, confirm))) =
            (confirms.len() > CONFIRMS_KEPT, confirms.front_mut())
        {
            let Some(result) = (if must_wait {
                Some(confirm.await)
            } else {
                confirm.now_or_never()
            }) else {
                break;
            };
            tally.add(*number, body, result);
            confirms.pop_front();
        }
        if tally.first_error.is_some() || pipe.is_some_and(Pipe::is_stopped) {
            tally.first_unsent.get_or_insert(number);
            let Some(pipe) = pipe else { break };
            // Only the lines that are buffered follow.
            pipe.stop();
            unsent.push(body);
            continue;
        }
        confirms.push_back((number, body.clone(), publisher.send(message(args, body)).await));
        next_number = number + 1;
        if shows_progress && reported.elapsed() >= PROGRESS_EVERY {
            note!("{} published, at {} {number}", tally.published, tally.unit);
            reported = Instant::now();
        }
    }
    if input.is_err() {
        tally.first_unsent = Some(next_number);
    }
    for (number, body, confirm) in confirms {
        tally.add(number, &body, confirm.await);
    }
    publisher.close().await;
    let elapsed = start.elapsed();
    if let Some(pipe) = pipe {
        let lines = tally.unconfirmed.iter().chain(&unsent);
        let mut rest = Vec::from_iter(lines.flat_map(|line| [&line[..], b"\n"])).concat();
        if input.is_err() {
            rest.append(&mut pipe.take_unparsed());
        }
        tally.saved_to = save_input(&rest, "--lines --file", context)?;
    }
    match tally.first_error {
        // Nothing was published, so the first error is the whole result.
        Some(error) if tally.published == 0 && (tally.unknown == 0 || error.may_have_applied()) => {
            report_saved(tally.saved_to, context)?;
            return Err(Failure::of(args.subject())(error));
        }
        _ => {}
    }
    context.output.show(
        || tally.to_json(&args.subject(), elapsed),
        || tally.to_text(&args.subject(), elapsed),
    )?;
    match &tally.first_error {
        None if pipe.is_some_and(Pipe::is_stopped) => Err(Failure::Interrupted),
        None => input.inspect_err(|_| {
            if let Some(stop) = tally.stop_text()
                && tally.published > 0
                && !context.output.is_json()
            {
                note!("{stop}");
            }
        }),
        Some(error) => Err(Failure::Partly {
            class: tally.worst,
            message: tally.failure_text(error),
        }),
    }
}

/// Counts the outcomes of a bulk publish.
struct Tally {
    /// Confirmed messages, including duplicates and unroutable ones.
    published: u64,
    duplicates: u64,
    unroutable: u64,
    failed: u64,
    unknown: u64,
    worst: Class,
    first_error: Option<quorate_client::Error>,
    /// The number of the line or message that had the first error.
    first_failed: u64,
    /// Messages that were already sent when the first error arrived, and were published.
    published_after_error: u64,
    /// The number of the line or message before which the command stopped.
    first_unsent: Option<u64>,
    /// The bodies that have failed.
    unconfirmed: Vec<Bytes>,
    /// The file with the input of a pipe that was not confirmed.
    saved_to: Option<PathBuf>,
    /// `line` or `message`.
    unit: &'static str,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            published: 0,
            duplicates: 0,
            unroutable: 0,
            failed: 0,
            unknown: 0,
            worst: Class::Ok,
            first_error: None,
            first_failed: 0,
            published_after_error: 0,
            first_unsent: None,
            unconfirmed: Vec::new(),
            saved_to: None,
            unit: "message",
        }
    }
}

impl Tally {
    fn add(&mut self, number: u64, body: &Bytes, result: quorate_client::Result<Published>) {
        match result {
            Ok(published) => {
                self.published += 1;
                self.published_after_error += u64::from(self.first_error.is_some());
                self.duplicates += published.duplicates.len() as u64;
                self.unroutable += published.unroutable.len() as u64;
            }
            Err(error) => {
                if error.may_have_applied() {
                    self.unknown += 1;
                } else {
                    self.failed += 1;
                }
                self.unconfirmed.push(body.clone());
                self.worst = self.worst.max(Class::of(&error));
                if self.first_error.is_none() {
                    (self.first_error, self.first_failed) = (Some(error), number);
                }
            }
        }
    }

    fn failure_text(&self, first: &quorate_client::Error) -> String {
        let failed = (self.failed, "certainly not published");
        let unknown = (self.unknown, "with an unknown outcome");
        let parts: Vec<_> = [failed, unknown]
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{} {what}", messages(count)))
            .collect();
        let mut text = format!(
            "{}; the first error, at {} {}: {first}",
            parts.join(", "),
            self.unit,
            self.first_failed
        );
        if self.published_after_error > 0 {
            text.push_str(&format!(
                "; {} published after it",
                messages(self.published_after_error)
            ));
        }
        if let Some(stop) = self.stop_text() {
            text.push_str(&format!("; {stop}"));
        }
        text
    }

    fn stop_text(&self) -> Option<String> {
        let number = self.first_unsent?;
        Some(format!(
            "stopped: nothing was sent from {} {number} on",
            self.unit
        ))
    }

    fn to_json(&self, subject: &Subject, elapsed: Duration) -> Value {
        json!({
            subject.kind(): subject.name(),
            "published": self.published,
            "duplicates": self.duplicates,
            "unroutable": self.unroutable,
            "failed": self.failed,
            "unknown": self.unknown,
            "first_failed": self.first_error.as_ref().map(|_| self.first_failed),
            "published_after_error": self.published_after_error,
            "first_unsent": self.first_unsent,
            "saved_to": self.saved_to.as_ref().map(|path| path.to_string_lossy()),
            "elapsed_ms": json::millis(elapsed),
        })
    }

    fn to_text(&self, subject: &Subject, elapsed: Duration) -> String {
        let seconds = elapsed.as_secs_f64();
        let rate = self.published as f64 / seconds.max(0.001);
        let mut text = format!(
            "{} published to {subject} in {seconds:.1} s ({rate:.0}/s)\n",
            messages(self.published)
        );
        for (count, what) in [
            (self.duplicates, "skipped as duplicates"),
            (self.unroutable, "dropped as unroutable"),
        ] {
            if count > 0 {
                text.push_str(&format!("{count} of them {what}\n"));
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_tells_only_of_what_there_was() {
        let error = quorate_client::Error::Invalid("x".to_owned());
        let tally = |failed, unknown| Tally {
            failed,
            unknown,
            first_failed: 7,
            ..Tally::default()
        };
        assert_eq!(
            tally(3, 0).failure_text(&error),
            "3 messages certainly not published; the first error, at message 7: invalid: x"
        );
        assert_eq!(
            tally(1, 2).failure_text(&error),
            "1 message certainly not published, 2 messages with an unknown outcome; the first error, at message 7: \
             invalid: x"
        );
    }

    #[test]
    fn what_did_not_become_a_message_is_counted_apart() {
        let tally = Tally {
            published: 1_000,
            duplicates: 999,
            unroutable: 1,
            ..Tally::default()
        };
        let (orders, elapsed) = (Subject::Exchange("orders".to_owned()), Duration::from_secs(2));
        let expected = "\
1000 messages published to exchange orders in 2.0 s (500/s)
999 of them skipped as duplicates
1 of them dropped as unroutable
";
        assert_eq!(tally.to_text(&orders, elapsed), expected);
        let value = tally.to_json(&orders, elapsed);
        assert_eq!(
            (&value["exchange"], &value["duplicates"]),
            (&"orders".into(), &999.into())
        );
    }
}
