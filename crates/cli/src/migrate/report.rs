//! The result of a migration or a dry run: the counts of both sides, notes, problems, and the exit code.

use quorate_client::{ImportReport, QueueInfo};
use serde::Serialize;
use serde_json::json;

use super::changes::RAISE_RETENTION;
use super::drain::{Drain, ProblemKind};
use super::selection::Queue;
use super::stream::{OffsetRange, StreamCopy};
use crate::body::escaped_line;
use crate::definitions::{DRY_RUN, report_text, skipped_count};
use crate::exit::{Class, Failure};
use crate::json;
use crate::output::Output;
use crate::reconcile::Reconciliation;
use crate::table::{Align, table};
use crate::values::messages;

pub(super) struct Report {
    output: Output,
    is_dry_run: bool,
    rabbitmq_version: String,
    definitions: Option<ImportReport>,
    rows: Vec<Row>,
    notes: Vec<String>,
    /// Each makes the command fail.
    problems: Vec<String>,
    class: Class,
    /// Another run like this one may use further attempts of a message.
    has_unreadable_queue: bool,
}

/// The counts of one queue. None = unknown, or for `on_quorate` also that the queue does not exist.
#[derive(Serialize)]
pub(super) struct Row {
    vhost: String,
    queue: String,
    #[serde(rename = "type")]
    kind: String,
    on_rabbitmq_before: Option<u64>,
    moved: u64,
    on_rabbitmq: Option<u64>,
    on_quorate: Option<u64>,
    /// Of a stream that was copied.
    #[serde(skip_serializing_if = "Option::is_none")]
    offsets: Option<Vec<OffsetRange>>,
}

/// Progress, on standard error. With `--json` that stream has only the error.
pub(super) fn tell(output: Output, text: &str) {
    if !output.is_json() {
        note!("{}", escaped_line(text));
    }
}

impl Report {
    pub(super) fn new(rabbitmq_version: &str, output: Output, is_dry_run: bool) -> Self {
        Self {
            output,
            is_dry_run,
            rabbitmq_version: rabbitmq_version.to_owned(),
            definitions: None,
            rows: Vec::new(),
            notes: Vec::new(),
            problems: Vec::new(),
            class: Class::Ok,
            has_unreadable_queue: false,
        }
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.is_dry_run
    }

    /// A run shows it at once, because a run may be long.
    pub(super) fn note(&mut self, text: String) {
        if !self.notes.contains(&text) {
            if !self.is_dry_run {
                tell(self.output, &format!("note: {text}"));
            }
            self.notes.push(text);
        }
    }

    /// Something that will not work here. It fails a dry run, and is a note in a run.
    pub(super) fn obstacle(&mut self, text: String) {
        match self.is_dry_run {
            true => self.problem(Class::Refused, text),
            false => self.note(text),
        }
    }

    pub(super) fn problem(&mut self, class: Class, text: String) {
        self.class = self.class.max(class);
        self.problems.push(text);
    }

    pub(super) fn imported(&mut self, import: ImportReport) -> Result<(), Failure> {
        if !self.output.is_json() {
            let version = &self.rabbitmq_version;
            self.output.text(&format!(
                "definitions of RabbitMQ {version}:\n{}\n",
                report_text(&import)
            ))?;
        }
        if let skipped @ 1.. = skipped_count(&import) {
            let verb = if self.is_dry_run { "would be" } else { "were" };
            self.problem(
                Class::Refused,
                format!("{skipped} of the definitions {verb} skipped"),
            );
        }
        self.definitions = Some(import);
        Ok(())
    }

    pub(super) fn add(&mut self, row: Row) {
        self.rows.push(row);
    }

    pub(super) fn has_row(&self, queue: &Queue) -> bool {
        (self.rows.iter()).any(|it| it.vhost == queue.vhost && it.queue == queue.name)
    }

    /// Reports the queues whose messages cannot be moved at all, and returns the others.
    pub(super) fn without_immovable(&mut self, mut queues: Vec<Queue>) -> Vec<Queue> {
        queues.retain(|queue| {
            let Some(why) = queue.why_immovable() else {
                return true;
            };
            let text = format!("{} is not moved: {why}", queue.label());
            // A live broker has many exclusive queues, for replies and events.
            match queue.messages.map_or(queue.exclusive, |count| count == 0) {
                true => self.note(text),
                false => {
                    self.problem(Class::Refused, text);
                    self.add(Row::of(queue, None));
                }
            }
            false
        });
        queues
    }

    pub(super) fn add_drained(&mut self, drain: Drain, on_quorate: Option<u64>) {
        let label = drain.queue.label();
        for message in &drain.refused {
            self.problem(Class::Refused, format!("{label}: RabbitMQ keeps {message}"));
        }
        for (queue, count) in &drain.copies {
            let count = messages(*count);
            let text = format!(
                "{label}: RabbitMQ's delivery limit was reached by {count}; a copy of each is at the end of '{queue}' there"
            );
            self.problem(Class::Refused, text);
        }
        if let (Some(before), Some(left)) = (drain.before, drain.left)
            && let missing @ 1.. = before.saturating_sub(drain.moved + left)
        {
            let missing = messages(missing);
            match drain.has_failed_to_deliver {
                true => self.problem(
                    Class::Unknown,
                    format!("{label}: {missing} left it meanwhile, and RabbitMQ has failed in a delivery, so its delivery limit may have dropped them"),
                ),
                false => self.note(format!(
                    "{label}: {missing} left it meanwhile, by other consumers, a TTL or a limit of RabbitMQ"
                )),
            }
        }
        for note in drain.stream.iter().flat_map(StreamCopy::notes) {
            self.note(format!("{label}: {note}"));
        }
        if let count @ 1.. = drain.delays.restarted_count {
            self.note(format!(
                "{label}: the TTL of {} has started again here",
                messages(count)
            ));
        }
        if let count @ 1.. = drain.unsure_count {
            self.note(format!(
                "{label}: {} may have been published over either version of AMQP, so RabbitMQ may have converted them",
                messages(count)
            ));
        }
        if let count @ 1.. = drain.unreturnable_count {
            let text = format!(
                "{} had no attempt left for a read over the other version of AMQP, so RabbitMQ may have converted them",
                messages(count)
            );
            self.problem(Class::Refused, format!("{label}: {text}"));
        }
        // An auto-delete queue may have ended with its consumer here.
        if drain.moved > 0 && on_quorate.is_none() && !drain.queue.auto_delete {
            let text = format!(
                "it accepted {}, but could not be counted here afterwards",
                messages(drain.moved)
            );
            self.problem(Class::Refused, format!("{label}: {text}"));
        }
        if let (Some(_), Some(kept)) = (&drain.stream, on_quorate)
            && let removed @ 1.. = drain.moved.saturating_sub(kept)
        {
            let text = format!(
                "its retention here has already removed {} that this run copied, which RabbitMQ may still have; to keep them, \
                 delete the stream here, and {RAISE_RETENTION}",
                messages(removed)
            );
            self.problem(Class::Refused, format!("{label}: {text}"));
        }
        if drain.may_have_lost {
            let text = "a connection broke while messages were at RabbitMQ's delivery limit, so RabbitMQ may have dropped or dead-lettered them";
            self.problem(Class::Unknown, format!("{label}: {text}"));
        }
        match (&drain.problem, drain.left) {
            (Some(problem), Some(0)) if problem.kind == ProblemKind::Deleted => {
                self.note(format!("{label} was deleted on RabbitMQ"));
            }
            (_, Some(0)) => {}
            (Some(problem), _) if problem.kind == ProblemKind::Failed => {
                self.problem(Class::Unreachable, format!("{label}: {problem}"));
            }
            (Some(problem), _) => {
                self.has_unreadable_queue |= problem.kind == ProblemKind::Unreadable;
                self.problem(Class::Refused, format!("{label}: {problem}"));
            }
            (None, _) if !drain.refused.is_empty() => {}
            (None, _) => {
                let advice = "run this command again, or with --follow while publishers use RabbitMQ";
                let state = if drain.stream.is_some() {
                    "may have new messages"
                } else {
                    "is not empty yet"
                };
                self.problem(Class::Refused, format!("{label} {state}; {advice}"));
            }
        }
        self.add(Row {
            on_rabbitmq_before: drain.before,
            moved: drain.moved,
            on_rabbitmq: drain.left,
            offsets: drain.stream.map(|it| it.ranges),
            ..Row::of(&drain.queue, on_quorate)
        });
    }

    /// Prints the result. Fails if there is a problem.
    pub(super) fn finish(mut self) -> Result<(), Failure> {
        (self.rows).sort_by(|one, other| (&one.vhost, &one.queue).cmp(&(&other.vhost, &other.queue)));
        let to_json = || {
            json!({
                "dry_run": self.is_dry_run,
                "rabbitmq_version": self.rabbitmq_version,
                "definitions": self.definitions.as_ref().map(|it| json::import_report(it, self.is_dry_run)),
                "queues": self.rows,
                "notes": self.notes,
                "problems": self.problems,
            })
        };
        self.output.show(to_json, || self.text())?;
        let message = match (self.class, self.is_dry_run) {
            (Class::Ok, true) => return Ok(()),
            (Class::Ok, false) => return self.counts().check(),
            (_, true) => "some of RabbitMQ's setup will not work here",
            _ if self.has_unreadable_queue => {
                "the migration is not complete; follow the advice for each queue before you run it again"
            }
            (_, false) => "the migration is not complete; it is safe to run it again",
        };
        Err(Failure::Partly {
            class: self.class,
            message: message.to_owned(),
        })
    }

    /// The problems name most differences, each with its remedy. This comparison also finds one that has no problem.
    fn counts(&self) -> Reconciliation {
        let mut counts = Reconciliation::default();
        for row in &self.rows {
            counts.accepted += row.moved;
            counts.source += row.moved + row.on_rabbitmq.unwrap_or(0);
            if row.on_rabbitmq.is_none() {
                counts.lack_count(&format!("queue '{}' could not be counted on RabbitMQ", row.queue));
            }
        }
        counts
    }

    fn text(&self) -> String {
        let count = |count: Option<u64>| count.map_or_else(|| "?".to_owned(), |count| count.to_string());
        let names = |it: &Row| [&it.vhost, &it.queue, &it.kind].map(|name| escaped_line(name));
        let [vhost, queue, kind] = ["VHOST", "QUEUE", "TYPE"].map(|name| (name, Align::Left));
        let [before, moved, there, here] =
            ["BEFORE", "MOVED", "ON RABBITMQ", "ON QUORATE"].map(|name| (name, Align::Right));
        let (idle, shown): (Vec<&Row>, Vec<&Row>) = self.rows.iter().partition(|row| row.is_idle());
        let rows = shown.iter().map(|it| {
            let [vhost, queue, kind] = names(it);
            let [before, moved, there, here] = [
                it.on_rabbitmq_before,
                Some(it.moved),
                it.on_rabbitmq,
                it.on_quorate,
            ]
            .map(count);
            [vhost, queue, kind, before, moved, there, here]
        });
        let left = count(self.rows.iter().map(|it| it.on_rabbitmq).sum());
        let mut text = match self.is_dry_run {
            _ if shown.is_empty() => String::new(),
            true => {
                let rows = rows.map(|[vhost, queue, kind, before, ..]| [vhost, queue, kind, before]);
                table([vhost, queue, kind, there], &Vec::from_iter(rows)) + "\n"
            }
            false => {
                table(
                    [vhost, queue, kind, before, moved, there, here],
                    &Vec::from_iter(rows),
                ) + "\n"
            }
        };
        if !idle.is_empty() {
            text += &format!(
                "empty queues on RabbitMQ, which only --json lists: {}\n",
                idle.len()
            );
        }
        text += &match self.is_dry_run {
            _ if self.rows.is_empty() => String::new(),
            true => format!("messages on RabbitMQ: {left}\n"),
            false => {
                let total = messages(self.rows.iter().map(|it| it.moved).sum());
                format!("moved {total}; left on RabbitMQ: {left}\n")
            }
        };
        let notes = if self.is_dry_run { &self.notes[..] } else { &[] };
        for (heading, lines) in [("notes", notes), ("problems", &self.problems)] {
            if !lines.is_empty() {
                text += &format!("\n{heading}:\n");
                text.extend(lines.iter().map(|line| format!("  {}\n", escaped_line(line))));
            }
        }
        text + if self.is_dry_run { DRY_RUN } else { "" }
    }
}

impl Row {
    /// A queue as RabbitMQ lists it.
    pub(super) fn of(queue: &Queue, on_quorate: Option<u64>) -> Self {
        Self {
            vhost: queue.vhost.clone(),
            queue: queue.name.clone(),
            kind: queue.kind.clone(),
            on_rabbitmq_before: queue.messages,
            moved: 0,
            on_rabbitmq: queue.messages,
            on_quorate,
            offsets: None,
        }
    }

    /// It is known to have had no message on RabbitMQ during the run.
    fn is_idle(&self) -> bool {
        (self.on_rabbitmq_before, self.moved, self.on_rabbitmq) == (Some(0), 0, Some(0))
    }

    /// The messages of a queue here, unless a partition did not answer.
    pub(super) fn count_of(details: Option<QueueInfo>) -> Option<u64> {
        let counts = details.filter(|details| details.partial.is_none())?.counts;
        Some(counts.ready + counts.delayed + counts.leased + counts.dead)
    }
}
