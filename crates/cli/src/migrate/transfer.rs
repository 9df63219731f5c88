//! Runs the drains of all queues: their turns, retries and progress, and the end of a run.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_client::Client;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use super::check::LISTING_AGE;
use super::drain::{Drain, Problem, ProblemKind};
use super::report::{Report, Row, tell};
use super::selection::{Queue, Selection};
use super::{FAILED_FOR, MigrateArgs, import, in_vhost, remainder};
use crate::exit::Failure;
use crate::interrupts::Interrupts;
use crate::options::Context;

/// Queues that are moved at a time, each over a connection of its own.
const TURNS: usize = 8;
/// A run without `--follow` looks at each queue at most so often, for the messages that have come meanwhile.
const PASSES_MAX: usize = 3;
/// How long such a run waits for a queue that is blocked.
const BLOCKED_FOR: Duration = Duration::from_secs(3);
/// A drain that cannot store its messages returns them after this time, with copies of those at the delivery limit. RabbitMQ's
/// default consumer timeout would return them after 30 minutes, without copies.
const HOLD_MAX: Duration = Duration::from_secs(25 * 60);
/// The pause of a drain without progress doubles from this minimum, up to `PAUSE_MAX` plus `PAUSE_PER_QUEUE` for each queue.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
const PAUSE_PER_QUEUE: Duration = Duration::from_millis(2);
/// A step may go on for this long after Ctrl-C. One that is cut off may duplicate its batch.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// A quorum queue updates its totals every 5 s by default.
const QUORUM_TOTALS_AGE: Duration = Duration::from_secs(7);
/// How often `--follow` looks for new queues.
const LIST_EVERY: Duration = Duration::from_secs(3);
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Transfer<'a> {
    args: &'a MigrateArgs,
    selection: &'a Selection<'a>,
    root: &'a Context,
    /// By vhost.
    clients: RefCell<BTreeMap<String, Client>>,
    turns: Semaphore,
    is_stopped: watch::Sender<bool>,
    /// When a step last succeeded. If no queue's does for long, the run is abandoned without trying each queue.
    succeeded_at: Cell<Instant>,
    abandoned_for: RefCell<Option<Problem>>,
    queue_count: Cell<u32>,
    found: Cell<u64>,
    moved: Cell<u64>,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(args: &'a MigrateArgs, selection: &'a Selection<'a>, root: &'a Context) -> Self {
        Self {
            args,
            selection,
            root,
            clients: RefCell::default(),
            turns: Semaphore::new(TURNS),
            is_stopped: watch::Sender::new(false),
            succeeded_at: Cell::new(Instant::now()),
            abandoned_for: RefCell::default(),
            queue_count: Cell::new(0),
            found: Cell::new(0),
            moved: Cell::new(0),
        }
    }

    pub(super) async fn run(&self, queues: Vec<Queue>, report: &mut Report) -> Result<(), Failure> {
        let mut interrupts = Interrupts::listen()?;
        let interrupted = async {
            interrupts.next().await;
            self.tell("stopping; a second Ctrl-C ends at once");
            self.is_stopped.send_replace(true);
            interrupts.next().await;
        };
        let work = async {
            let drains = Vec::from_iter(queues.into_iter().map(Drain::new));
            let mut drains = match self.args.follow {
                true => self.follow(drains, report).await,
                false => self.pass_until_empty(drains).await,
            };
            let mut totals = Ok(Vec::new());
            if self.abandoned_for.borrow().is_none() {
                // First, because their messages go on to the queues.
                remainder::report_delayed_exchanges(self.selection, report).await;
                totals = self.count_remainder(&mut drains).await;
            }
            self.selection.source.close_idle().await;
            self.report(drains, report).await;
            remainder::report_other_queues(totals, report);
        };
        tokio::select! {
            () = work => Ok(()),
            () = interrupted => Err(Failure::Interrupted),
            never = self.show_progress() => match never {},
        }
    }

    async fn pass_until_empty(&self, mut drains: Vec<Drain>) -> Vec<Drain> {
        for pass in 0..PASSES_MAX {
            let before = self.moved.get();
            let is_open = |it: &&mut Drain| pass == 0 || it.is_unhindered();
            join_all(drains.iter_mut().filter(is_open).map(|drain| self.drain(drain))).await;
            if self.moved.get() == before || *self.is_stopped.borrow() {
                break;
            }
        }
        drains
    }

    async fn follow(&self, drains: Vec<Drain>, report: &mut Report) -> Vec<Drain> {
        let id = |queue: &Queue| (queue.vhost.clone(), queue.name.clone());
        let known = RefCell::new(BTreeSet::from_iter(drains.iter().map(|it| id(&it.queue))));
        let run = async |mut drain: Drain| {
            self.drain(&mut drain).await;
            drain
        };
        let list = async || {
            sleep(LIST_EVERY).await;
            let mut new = self.selection.queues().await?;
            new.retain(|queue| queue.why_immovable().is_none() && !known.borrow().contains(&id(queue)));
            let mut notes = Vec::new();
            if !new.is_empty() && !self.args.no_definitions {
                let definitions = self.selection.definitions_of(&new).await?;
                notes = import(definitions.to_string(), false, self.root).await?.notes;
            }
            Ok::<_, Failure>((new, notes))
        };
        self.tell("following RabbitMQ until Ctrl-C");
        let mut running = FuturesUnordered::from_iter(drains.into_iter().map(run));
        let (mut ended, mut listing) = (Vec::new(), list().boxed_local());
        while !(running.is_empty() && *self.is_stopped.borrow()) {
            tokio::select! {
                Some(drain) = running.next() => {
                    // An unreadable queue is not tried again.
                    let is_unreadable = drain.problem.as_ref().is_some_and(|it| it.kind == ProblemKind::Unreadable);
                    if !is_unreadable {
                        known.borrow_mut().remove(&id(&drain.queue));
                    }
                    // Temporary queues come and go for as long as the run lasts.
                    if drain.moved > 0 || is_unreadable || *self.is_stopped.borrow() {
                        ended.push(drain);
                    } else {
                        self.tell(&format!("{} was deleted on RabbitMQ", drain.queue.label()));
                    }
                }
                listed = &mut listing, if !*self.is_stopped.borrow() => {
                    listing = list().boxed_local();
                    let (new, notes) = listed.unwrap_or_else(|failure| {
                        (Vec::new(), vec![format!("could not list RabbitMQ's queues: {}", failure.message())])
                    });
                    notes.into_iter().for_each(|note| report.note(note));
                    known.borrow_mut().extend(new.iter().map(id));
                    running.extend(new.into_iter().map(Drain::new).map(run));
                }
                () = self.stopped(), if running.is_empty() => {}
            }
        }
        ended
    }

    /// Moves the messages that a queue has now, or with `--follow` all until the run stops.
    async fn drain(&self, drain: &mut Drain) {
        self.queue_count.update(|count| count + 1);
        let (mut pause, mut failing_since, mut told) = (PAUSE_MIN, None, String::new());
        loop {
            let moved = drain.moved;
            let Some(outcome) = self.step(drain).await else {
                break;
            };
            drain.problem = outcome.clone().err();
            if outcome.is_ok() || drain.moved > moved {
                self.succeeded_at.set(Instant::now());
                (failing_since, told) = (None, String::new());
            }
            match outcome {
                Ok(has_more) if !self.args.follow && (!has_more || drain.is_at_goal()) => break,
                Ok(true) => {
                    pause = PAUSE_MIN;
                    continue;
                }
                Ok(false) => {}
                Err(problem) => {
                    let has_lasted = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if self.gives_up(&problem, has_lasted) {
                        if self.args.follow && problem.kind == ProblemKind::Unreadable {
                            self.tell(&format!("{} is given up: {problem}", drain.queue.label()));
                        }
                        break;
                    }
                    if has_lasted >= HOLD_MAX && drain.holds_messages() {
                        drain.finish(self.selection.source).await;
                        failing_since = None;
                    }
                    let is_worth_telling = has_lasted >= BLOCKED_FOR || problem.kind == ProblemKind::Failed;
                    if is_worth_telling && told != problem.text {
                        self.tell(&format!("{} waits: {problem}", drain.queue.label()));
                        told = problem.text;
                    }
                }
            }
            drain
                .with_keepalive(self.unless_stopped(Duration::ZERO, sleep(pause)))
                .await;
            pause = (2 * pause).min(PAUSE_MAX + PAUSE_PER_QUEUE * self.queue_count.get());
        }
        let abandoned_for = self.finish(drain).await;
        drain.problem = match drain.left {
            Some(0) => drain.problem.take().filter(|it| it.kind != ProblemKind::Blocked),
            _ => drain.problem.take().or(abandoned_for),
        };
        self.queue_count.update(|count| count - 1);
    }

    /// Ends a drain's pass, and waits for as long as that would lose a message. Returns why the run was abandoned, if it was.
    async fn finish(&self, drain: &mut Drain) -> Option<Problem> {
        let mut is_told = false;
        loop {
            let turn = drain.with_keepalive(self.turns.acquire()).await;
            let abandoned_for = self.abandoned_for.borrow().clone();
            if abandoned_for.is_none() || drain.holds_messages() {
                drain.finish(self.selection.source).await;
            }
            drop(turn);
            if !drain.holds_messages() {
                return abandoned_for;
            }
            if !std::mem::replace(&mut is_told, true) {
                let why = "RabbitMQ takes no copy of a message at its delivery limit, probably because of an alarm there";
                self.tell(&format!(
                    "{} waits: {why}; ending this command now loses the message",
                    drain.queue.label()
                ));
            }
            drain.with_keepalive(sleep(BLOCKED_FOR)).await;
        }
    }

    /// One step of a drain, in its turn. None once the run is stopped.
    async fn step(&self, drain: &mut Drain) -> Option<Result<bool, Problem>> {
        let _turn = drain.with_keepalive(self.turns.acquire()).await;
        if *self.is_stopped.borrow() {
            return None;
        }
        let client = match self.client(&drain.queue.vhost) {
            Ok(client) => client,
            Err(failure) => return Some(Err(Problem::new(ProblemKind::Refused, failure.message()))),
        };
        let (was_counted, moved) = (drain.before.is_some(), drain.moved);
        let outcome = self
            .unless_stopped(STOP_WITHIN, Box::pin(drain.step(self.selection.source, &client)))
            .await;
        self.found
            .update(|found| found + drain.before.filter(|_| !was_counted).unwrap_or(0));
        self.moved.update(|all| all + drain.moved - moved);
        outcome
    }

    /// Also abandons the whole run if a broker has answered no drain for the timeout.
    fn gives_up(&self, problem: &Problem, has_lasted: Duration) -> bool {
        match problem.kind {
            ProblemKind::Deleted | ProblemKind::Unreadable => true,
            _ if self.args.follow => false,
            ProblemKind::Refused => true,
            ProblemKind::Blocked => has_lasted >= BLOCKED_FOR,
            ProblemKind::Failed => {
                if self.succeeded_at.get().elapsed() >= self.patience() {
                    self.abandoned_for.replace(Some(problem.clone()));
                    self.is_stopped.send_replace(true);
                }
                has_lasted >= self.patience()
            }
        }
    }

    /// Compares each drain with RabbitMQ's own count, which also has the messages that a declare does not count and a consumer does not
    /// get. Returns the queues of that count.
    async fn count_remainder(&self, drains: &mut [Drain]) -> Result<Vec<Queue>, Failure> {
        let (mut streams, mut queues): (Vec<_>, Vec<_>) = (drains.iter_mut())
            .filter(|it| it.left.is_some())
            .partition(|it| it.stream.is_some());
        streams.retain(|it| it.problem.is_none());
        // Before the count, so that retention cannot leave the count with entries that were older.
        let oldest = join_all(streams.iter_mut().map(async |drain| {
            let _turn = self.turns.acquire().await;
            drain.oldest_offset(self.selection.source).await
        }))
        .await;
        let of_quorum = queues.iter().filter(|it| it.queue.is_quorum());
        let current_at = (of_quorum.filter_map(|it| Some(it.in_doubt_since? + QUORUM_TOTALS_AGE)))
            .chain(streams.first().map(|_| Instant::now() + LISTING_AGE))
            .max();
        if let Some(current_at) = current_at {
            self.tell("waiting for RabbitMQ's statistics, to count what is left there");
            tokio::time::sleep_until(current_at).await;
        }
        if !streams.is_empty() {
            // Before the last pass, which then has copied each counted message that RabbitMQ delivers.
            let listed = self.selection.queues().await;
            join_all(streams.iter_mut().map(|drain| self.drain(drain))).await;
            for (drain, oldest) in streams.into_iter().zip(oldest) {
                remainder::compare_stream(drain, oldest, listed.as_deref());
            }
        }
        let is_open = |it: &&mut &mut Drain| it.in_doubt_since.is_some() && it.is_unhindered();
        join_all(queues.iter_mut().filter(is_open).map(|drain| self.drain(drain))).await;
        // A quorum queue's totals may show messages that were moved since.
        let deadline = Instant::now() + current_at.map_or(PAUSE_MAX, |_| 2 * QUORUM_TOTALS_AGE);
        loop {
            let totals = self.selection.totals().await;
            let unseen = Vec::from_iter(queues.iter().map(|it| remainder::unseen(it, totals.as_deref())));
            if unseen.iter().all(Option::is_none) || Instant::now() >= deadline {
                for (drain, unseen) in queues.into_iter().zip(unseen) {
                    if let Some((left, problem)) = unseen {
                        drain.left = left;
                        drain.problem.get_or_insert(problem);
                    }
                }
                return totals;
            }
            sleep(PAUSE_MAX).await;
        }
    }

    async fn report(&self, drains: Vec<Drain>, report: &mut Report) {
        let is_abandoned = self.abandoned_for.borrow().is_some();
        let with_count_here = async |mut drain: Drain| {
            let client = self.client(&drain.queue.vhost).ok().filter(|_| !is_abandoned);
            if let (Some(copy), Some(client)) = (&mut drain.stream, &client)
                && let Err(error) = copy.scan(client, &drain.queue).await
            {
                let text = format!("its offsets here could not be read: {error}");
                drain
                    .problem
                    .get_or_insert(Problem::new(ProblemKind::Failed, text));
                drain.left = None;
            }
            let details = async { client?.queue_details(&drain.queue.name).await.ok() }.await;
            (Row::count_of(details), drain)
        };
        let mut counted = futures_util::stream::iter(drains)
            .map(with_count_here)
            .buffered(4 * TURNS);
        while let Some((here, drain)) = counted.next().await {
            report.add_drained(drain, here);
        }
    }

    async fn show_progress(&self) -> Infallible {
        let mut shown = 0;
        loop {
            sleep(PROGRESS_EVERY).await;
            let (moved, found) = (self.moved.get(), self.found.get());
            let rate = (moved - std::mem::replace(&mut shown, moved)) / PROGRESS_EVERY.as_secs();
            if rate > 0 {
                self.tell(&format!(
                    "moved {moved} of {} messages, {rate} a second",
                    found.max(moved)
                ));
            }
        }
    }

    fn client(&self, vhost: &str) -> Result<Client, Failure> {
        let mut clients = self.clients.borrow_mut();
        if !clients.contains_key(vhost) {
            clients.insert(vhost.to_owned(), in_vhost(&self.args.options, vhost)?.client);
        }
        Ok(clients[vhost].clone())
    }

    /// None if the future has not ended `grace` after the run was stopped.
    async fn unless_stopped<T>(&self, grace: Duration, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.stopped().then(|()| sleep(grace)) => None,
        }
    }

    async fn stopped(&self) {
        let _ = self
            .is_stopped
            .subscribe()
            .wait_for(|is_stopped| *is_stopped)
            .await;
    }

    fn patience(&self) -> Duration {
        self.root.timeout.unwrap_or(FAILED_FOR)
    }

    fn tell(&self, text: &str) {
        tell(self.root.output, text);
    }
}
