//! When a Raft group last got a leader after it had none for longer than an election, as one member saw it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::shard::Shard;

/// How often a member must [look](Shard::last_outage_end), so that only an outage leaves a gap.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(400);

/// Less than the time after which other nodes stop waiting for a shard.
const OUTAGE_MIN: Duration = Duration::from_millis(1_500);

pub(super) struct Outages(Mutex<Seen>);

struct Seen {
    /// When the group last had a leader.
    led_at: Option<Instant>,
    ended_at: Instant,
}

impl Default for Outages {
    fn default() -> Self {
        Self(Mutex::new(Seen {
            led_at: None,
            ended_at: Instant::now(),
        }))
    }
}

impl Outages {
    fn look(&self, has_leader: bool) -> Instant {
        let (mut seen, now) = (self.0.lock(), Instant::now());
        if has_leader
            && seen
                .led_at
                .replace(now)
                .is_none_or(|led_at| now - led_at >= OUTAGE_MIN)
        {
            seen.ended_at = now;
        }
        seen.ended_at
    }
}

impl Shard {
    /// When the group's last outage ended. The start of this member, and a pause of its thread, count as outages.
    pub(crate) fn last_outage_end(&self) -> Instant {
        self.outages.look(self.consensus.hears_leader())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_election_is_no_outage_and_a_longer_gap_is() {
        let outages = Outages::default();
        let started_at = outages.look(true);
        tokio::time::sleep(OUTAGE_MIN / 2).await;
        assert_eq!(outages.look(true), started_at);
        tokio::time::sleep(OUTAGE_MIN).await;
        assert_eq!(outages.look(false), started_at);
        assert_eq!(outages.look(true), Instant::now());
    }
}
