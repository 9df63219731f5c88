//! The administrative steps: moves, policies, and changes of queues, messages and connections.
//!
//! A step may be refused or fail. It records what it permits before it begins, and the checks judge the rest.

use std::time::Duration;

use anyhow::{Context as _, Result};
use jepsen_lite_core::check::mixed::CLOSED_ON_PURPOSE;
use jepsen_lite_core::definition::Permit;
use jepsen_lite_core::history::Act;
use quorate_client::{
    Binding, Client, Destination, ExchangeKind, Message, Policy, PolicyKind, Role, Schedule, Selector,
    StreamStart,
};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::feature::{NONE, ROWS, Row, setting_values};
use super::plan::{DEAD, DEAD_LETTERS, DIRECT, JOBS, LOOSE, MAILS, RESULTS, STREAM, WORK_QUEUES};
use super::{Feature, Mixed, note};
use crate::participant::Participant;
use crate::placed;

/// The names of the policies and schedules that the operator sets.
pub(super) const POLICIES: [(&str, PolicyKind); 3] = [
    ("first", PolicyKind::Regular),
    ("second", PolicyKind::Regular),
    ("cap", PolicyKind::Operator),
];
pub(super) const SCHEDULE: &str = "ticker";

#[derive(Clone, Copy, Debug)]
enum Step {
    SetPolicy,
    SetRoutingPolicy,
    ClearPolicy,
    UpdateQueue,
    Pause,
    Purge,
    ChangeMessages,
    Redrive,
    Replay,
    Trim,
    Schedule,
    CloseConnection,
    UseOwnDefinitions,
    DeleteReplacingQueue,
    ChangeAccess,
    Rebalance,
}

const STEPS: &[(Feature, Step)] = &[
    (Feature::Policies, Step::SetPolicy),
    (Feature::Policies, Step::SetRoutingPolicy),
    (Feature::Policies, Step::ClearPolicy),
    (Feature::Policies, Step::UpdateQueue),
    (Feature::Interventions, Step::Pause),
    (Feature::Interventions, Step::Purge),
    (Feature::Interventions, Step::ChangeMessages),
    (Feature::Interventions, Step::Redrive),
    (Feature::Histories, Step::Replay),
    (Feature::Streams, Step::Trim),
    (Feature::Schedules, Step::Schedule),
    (Feature::Reconnects, Step::CloseConnection),
    (Feature::Administration, Step::UseOwnDefinitions),
    (Feature::Replacements, Step::DeleteReplacingQueue),
    (Feature::Administration, Step::ChangeAccess),
    (Feature::Administration, Step::Rebalance),
];

impl Mixed {
    /// Takes all steps of the run's features in a random order, again and again.
    pub(super) async fn keep_operating(self, me: Participant) {
        let (operator, mut rng) = (me.operator(), me.rng());
        let mut steps = Vec::from_iter(
            STEPS
                .iter()
                .filter(|(feature, _)| self.has(*feature))
                .map(|(_, step)| *step),
        );
        while me.is_running() && !steps.is_empty() {
            steps.shuffle(&mut rng);
            for step in steps.iter().take_while(|_| me.is_running()) {
                drop(Box::pin(self.take_step(*step, &me, operator.client(), &mut rng)).await);
                let pause_ms = rng.random_range(0..4_000 / steps.len() as u64);
                me.rest(Duration::from_millis(pause_ms)).await;
            }
        }
    }

    async fn take_step(&self, step: Step, me: &Participant, client: &Client, rng: &mut StdRng) -> Result<()> {
        let queue = *WORK_QUEUES.choose(rng).expect("there are some");
        let (policy, kind) = *POLICIES.choose(rng).expect("there are some");
        match step {
            Step::SetPolicy => {
                let settings = self.permit_some_settings(me, queue, rng)?;
                client
                    .set_policy(Policy::new(policy, format!("^{queue}$"), settings).kind(kind))
                    .await?;
            }
            Step::SetRoutingPolicy => {
                let queue = [RESULTS, LOOSE].choose(rng).expect("there are two");
                note(me, queue, Act::Permit(Permit::DeadLetter));
                let pattern = format!("^{queue}$");
                let definition = format!(r#"{{"dead-letter-exchange":"{DEAD_LETTERS}"}}"#);
                client
                    .set_policy(Policy::new(POLICIES[0].0, pattern, definition))
                    .await?;
            }
            Step::ClearPolicy => drop(client.clear_policy(policy, kind).await?),
            Step::UpdateQueue => {
                let settings = setting_values([self.permit_some_settings(me, queue, rng)?]);
                client.update_queue(queue).settings(settings).send().await?;
            }
            Step::Pause => {
                client.pause_queue(queue).await?;
                me.rest(Duration::from_millis(rng.random_range(0..400))).await;
                client.resume_queue(queue).await?;
            }
            Step::Purge => {
                note(me, MAILS, Act::Permit(Permit::Delete));
                client.purge_queue(MAILS).send().await?;
            }
            Step::ChangeMessages => change_messages(me, client, queue, rng).await?,
            Step::Redrive => {
                let from = if rng.random_bool(0.5) { DEAD } else { queue };
                let redriven = client.redrive(from).max(5).send().await?;
                if let Some(redrive) = redriven.redrive.filter(|_| rng.random_bool(0.3)) {
                    client.undo_redrive(queue, redrive).await?;
                }
            }
            Step::Replay => {
                let queues = self.plan.queues.iter();
                for queue in
                    queues.filter(|queue| queue.rows.iter().any(|row| row.feature == Feature::Histories))
                {
                    client.replay(queue.name).max(3).send().await?;
                }
            }
            // A run without trims can check that the stream keeps everything.
            Step::Trim if !self.has(Feature::Interventions) => {}
            Step::Trim => {
                note(me, STREAM, Act::Permit(Permit::Drop));
                client
                    .trim_stream(STREAM, StreamStart::Offset(rng.random_range(1..30)))
                    .await?;
            }
            Step::Schedule => {
                let letter = self.letter(me, true, rng);
                let timing = |schedule: quorate_client::schedule::Schedule| {
                    schedule.every(Duration::from_secs(1)).replace(true)
                };
                me.operator().schedule(SCHEDULE, queue, &letter, timing).await?;
                client.run_schedule(SCHEDULE).await?;
            }
            Step::CloseConnection => {
                let mut connections = client.list_connection_details().await?.connections;
                connections.retain(|connection| connection.protocol == "amqp");
                let chosen = connections.choose(rng).context("there is no connection")?;
                client
                    .close_connections(std::slice::from_ref(&chosen.id), CLOSED_ON_PURPOSE)
                    .await?;
            }
            Step::UseOwnDefinitions => {
                use_own_definitions(client, &format!("own-{}", me.recorder().number())).await?;
            }
            Step::DeleteReplacingQueue => {
                delete_replacing_queue(client, &format!("replacing-{}", me.recorder().number())).await?;
            }
            Step::ChangeAccess => {
                let name = format!("tenant-{}", me.recorder().number());
                client.declare_vhost(&name).await?;
                client.add_user(&name, None, Role::Monitor).await?;
                client.delete_vhost(&name).send().await?;
            }
            Step::Rebalance => drop(client.cluster().rebalance().await?),
        }
        Ok(())
    }

    /// Chooses native settings of the run's features for a queue, and records what they permit.
    fn permit_some_settings(&self, me: &Participant, queue: &str, rng: &mut StdRng) -> Result<&'static str> {
        let rows: Vec<&Row> = ROWS
            .iter()
            .filter(|row| self.has(row.feature) && row.settings != NONE)
            .collect();
        let row = rows.choose(rng).context("the run's features have no settings")?;
        if let Some(permit) = row.permit {
            note(me, queue, Act::Permit(permit));
        }
        Ok(row.settings)
    }

    pub(super) async fn keep_moving(self, me: Participant) {
        let (operator, mut rng, mut old_placements) = (me.operator(), me.rng(), Vec::new());
        while me.is_running() {
            me.rest(Duration::from_millis(rng.random_range(0..900))).await;
            tokio::select! {
                biased;
                () = me.told_to_end() => {}
                _ = self.move_once(&me, operator.client(), &mut old_placements, &mut rng) => {}
            }
        }
    }

    /// Moves some queues, and then deletes those of its own placements that are empty.
    async fn move_once(
        &self,
        me: &Participant,
        client: &Client,
        own_placements: &mut Vec<String>,
        rng: &mut StdRng,
    ) -> Result<()> {
        let mut target = self.plan.any_placement(rng).to_owned();
        let is_new = own_placements.len() < 2 && self.uses(Feature::PlacementChanges, 0.5, rng);
        if is_new {
            target = format!("placement-{}", me.recorder().number());
            own_placements.push(target.clone());
            placed::create(
                client,
                &target,
                1 + u32::from(self.uses(Feature::Partitions, 0.3, rng)),
            )
            .await?;
        }
        let (request, newest) = (
            client.move_queues(target),
            self.shared().new_queues.last().cloned(),
        );
        let request = match (rng.random_range(0..8), newest) {
            // It would also become the default placement, which cannot be deleted.
            (0, _) if !is_new => request.all(),
            (1, _) => request.queue(LOOSE),
            (2, Some(queue)) => request.queue(queue),
            (3 | 4, _) => request.queue(JOBS).queue(LOOSE),
            _ => request.exchange(DIRECT),
        };
        if let Some(id) = request.start().await?.id {
            if rng.random_bool(0.25) {
                me.rest(Duration::from_millis(rng.random_range(0..80))).await;
                client.cancel_move().await?;
            }
            client.wait_for_move(id).await?;
        }
        for name in own_placements.clone() {
            if client.cluster().delete_placement(&name).await.is_ok() {
                own_placements.retain(|other| *other != name);
            }
        }
        Ok(())
    }
}

/// Deletes, moves or reschedules the first messages of a queue.
async fn change_messages(me: &Participant, client: &Client, queue: &str, rng: &mut StdRng) -> Result<()> {
    let page = client.browse(queue).page_size(3).page().await?;
    let mut messages = Vec::from_iter(
        page.messages
            .iter()
            .map(|message| Selector::message_id(&message.message_id)),
    );
    messages.push(Selector::dedup_id("none"));
    match rng.random_range(0..2) {
        _ if queue == MAILS => {
            note(me, queue, Act::Permit(Permit::Delete));
            client.delete_messages(queue, messages).await?
        }
        0 => client.move_messages(queue, messages, MAILS).await?,
        _ => {
            client
                .reschedule_messages(queue, messages, Schedule::After(Duration::from_millis(300)))
                .await?
        }
    };
    Ok(())
}

/// Creates and deletes an exchange and a queue that carry no messages, through the native API.
async fn use_own_definitions(client: &Client, name: &str) -> Result<()> {
    client.declare_exchange(name, ExchangeKind::Direct).send().await?;
    client.update_exchange(name).dedup_max_ids(10).send().await?;
    client.declare_queue(name).send().await?;
    client.bind(Binding::new(name, Destination::queue(name))).await?;
    client.delete_queue(name).if_empty().send().await?;
    client.delete_exchange(name).send().await?;
    Ok(())
}

/// Deletes a queue while it remembers a key, whose deadline then passes within the run.
async fn delete_replacing_queue(client: &Client, name: &str) -> Result<()> {
    let declare = client.declare_queue(name).dedup_mode("replace");
    declare.dedup_window(Duration::from_secs(1)).send().await?;
    let version = Message::new("version").dedup_id("key");
    client.publish(name, version.clone()).await?;
    client.publish(name, version.cancel()).await?;
    client.delete_queue(name).send().await?;
    Ok(())
}
