//! When this member has last applied the trim of a history, whoever proposed it.

use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::StateMachine;
use quorate_core::command::{Command, Settings};
use quorate_raft::Payload;
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct LastTrim(Mutex<Option<Instant>>);

impl LastTrim {
    pub(crate) fn applied(&self, payload: Payload<'_>, state: &StateMachine) {
        let trims_history = |command: &Command| match command {
            Command::TrimStream { name, .. } => state.settings(name).is_some_and(Settings::keeps_history),
            _ => false,
        };
        if let Payload::Batch { requests, .. } = payload
            && requests.iter().any(|it| trims_history(&it.command))
        {
            *self.0.lock() = Some(Instant::now());
        }
    }

    pub(crate) fn is_within(&self, time: Duration) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < time)
    }
}
