//! State changes at the start of a new leader's term.
//!
//! No client can settle or extend a lease while there is no leader, so the length of the outage is added to every
//! running lease. The state knows only the time since its last entry; to keep that close to the real outage, a leader
//! writes an entry every second while leases are running. Delays, backoffs and TTLs are not extended.

use serde::{Deserialize, Serialize};

use crate::ids::{Millis, Timestamp};
use crate::limits::LEADERSHIPS_KEPT;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};

/// The entry with which a leadership began. Logs that fork differ in these from the fork on. Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadershipStart {
    /// Index of the entry.
    pub index: u64,
    /// Its cluster time.
    pub at: Timestamp,
}

impl StateMachine {
    /// The last [`LEADERSHIPS_KEPT`] leaderships, oldest first.
    pub fn leaderships(&self) -> impl DoubleEndedIterator<Item = LeadershipStart> {
        self.leaderships.iter().copied()
    }

    /// Whether any message is leased. Looks at every queue.
    #[must_use]
    pub fn has_leases(&self) -> bool {
        self.queues.values().any(|queue| queue.tallies.leased.count > 0)
    }

    pub(crate) fn record_leadership(&mut self) -> Outcome {
        if self.leaderships.len() == LEADERSHIPS_KEPT {
            self.leaderships.pop_front();
        }
        self.refill_buckets_if_mutant();
        self.return_borrowed_shares();
        let (index, at) = (self.index, self.now);
        self.leaderships.push_back(LeadershipStart { index, at });
        Ok(Reply::Done)
    }

    /// Moves the end of every running lease, and of the grace of every detached session. Runs before cluster time
    /// passes the outage.
    pub(crate) fn add_outage(&mut self, outage: Millis) {
        if outage == Millis(0) {
            return;
        }
        self.restart_idle_times(self.now.after(outage));
        let leases: Vec<_> = self
            .queues
            .iter()
            .flat_map(|(id, queue)| queue.order.leased.values().map(|position| (*id, *position)))
            .collect();
        for (queue, position) in leases {
            if let Some(lease) = self.record(queue, position).lease()
                && lease.until > self.now
            {
                self.extend_until(queue, position, lease.until.after(outage));
            }
        }

        for session in self.sessions.by_id.keys().copied().collect::<Vec<_>>() {
            let head = &mut self
                .sessions
                .by_id
                .get_mut(&session)
                .expect("it was listed just now")
                .head;
            let before = head.orphaned_until;
            head.orphaned_until = before.map(|until| until.after(outage));
            self.deadlines
                .change(Due::Orphan { session }, before, head.orphaned_until);
        }
    }
}
