//! Lazy replication: a follower that the quorum does not wait for gets small entries in batches.
//!
//! However small, a request costs both ends a few wake-ups and the follower a flush, and only the earliest
//! responses advance the commit index. So the leader is *thrifty* (Moraru, Andersen and Kaminsky, *There is
//! more consensus in egalitarian parliaments*, 2013, §6): while small entries come in quick succession, a
//! follower whose last response arrived after the commit gets one request per [`PAUSE`], with all entries
//! appended since the previous one.
//!
//! No follower is designated as lazy. If another follower slows down or fails, the lazy follower's response
//! arrives before the commit, and its pauses end. Pauses never affect what is committed, only when the last
//! replica is written.
//!
//! A follower whose own clients wait for it to apply has no pauses either, and gets commit notifications at
//! once.

use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::config::APPEND_ENTRIES_MAX;
use crate::types::{Batch, TypeConfig};

type Request = AppendEntriesRequest<TypeConfig>;

/// Interval between requests to a follower that the quorum does not need. When the quorum loses another
/// follower, the first commit is delayed by this plus a timer tick.
const PAUSE: Duration = Duration::from_millis(4);
/// No pause follows a request with this many bytes of entries.
const WORTH_BYTES: usize = 256 << 10;

/// The two ends of one stream. A follower is needed until an answer says otherwise.
pub(super) fn of_stream(is_urgent: impl Fn() -> bool + Send + Sync + 'static) -> (LazyFollower, AckFeedback) {
    let (sender, needed) = watch::channel(true);
    let lazy_follower = LazyFollower {
        needed,
        is_urgent: Box::new(is_urgent),
        sent_at: None,
        pause_until: None,
    };
    let feedback = AckFeedback {
        needed: sender,
        matched: None,
    };
    (lazy_follower, feedback)
}

/// The sending end, which pauses between requests to a lazy follower.
pub(super) struct LazyFollower {
    needed: watch::Receiver<bool>,
    /// A client of the follower waits for it to apply.
    pub(super) is_urgent: Box<dyn Fn() -> bool + Send + Sync>,
    /// When entries were last sent.
    sent_at: Option<Instant>,
    pause_until: Option<Instant>,
}

impl LazyFollower {
    /// Records that a request with entries is being sent.
    pub(super) fn sent(&mut self, request: &Request, now: Instant) {
        let count = request.entries.len() as u64;
        let is_quick = count > 1 || self.sent_at.is_some_and(|at| now - at < PAUSE);
        // A full request means that more entries are waiting.
        let is_small = count < APPEND_ENTRIES_MAX && batch_bytes(request) < WORTH_BYTES;
        self.sent_at = Some(now);
        self.pause_until = (is_quick && is_small).then_some(now + PAUSE);
    }

    /// Waits until the next request may be made.
    pub(super) async fn pause(&mut self) {
        if let Some(until) = self.pause_until.take()
            && !(self.is_urgent)()
        {
            // It is needed, or the time has passed, or the stream is over.
            let _ = timeout_at(until, self.needed.wait_for(|needed| *needed)).await;
        }
    }
}

/// The receiving end, which reports whether the quorum waited for the follower's acknowledgements.
pub(super) struct AckFeedback {
    needed: watch::Sender<bool>,
    matched: Option<u64>,
}

impl AckFeedback {
    /// Records that the follower has matched up to `matched`. `committed` is the leader's commit index before
    /// this response.
    pub(super) fn answered(&mut self, matched: Option<u64>, committed: Option<u64>) {
        // Ignore responses to commit notifications, which always arrive after the commit.
        if matched > self.matched {
            self.matched = matched;
            let needed = matched > committed;
            self.needed
                .send_if_modified(|was| std::mem::replace(was, needed) != needed);
        }
    }
}

fn batch_bytes(request: &Request) -> usize {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(Batch(bytes)) => bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    bytes.sum()
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use openraft::vote::RaftLeaderId as _;
    use tokio::time::sleep;

    use super::*;
    use crate::types::{Entry, LeaderId, LogId, Vote};

    const MS: Duration = Duration::from_millis(1);

    /// Sends `count` entries of `bytes` each, and returns the pause after them.
    async fn send(lazy_follower: &mut LazyFollower, count: u64, bytes: usize) -> Duration {
        let entry = |index| {
            let batch = Batch(vec![0; bytes].into());
            Entry::new(
                LogId::new(LeaderId::new(3, 4), index),
                EntryPayload::Normal(batch),
            )
        };
        let request = Request {
            vote: Vote::new_committed(3, 4),
            prev_log_id: None,
            leader_commit: None,
            entries: (0..count).map(entry).collect(),
        };
        let now = Instant::now();
        lazy_follower.sent(&request, now);
        lazy_follower.pause().await;
        now.elapsed()
    }

    fn not_needed() -> (LazyFollower, AckFeedback) {
        let (lazy_follower, mut feedback) = of_stream(|| false);
        feedback.answered(Some(7), Some(7));
        (lazy_follower, feedback)
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_has_pauses_from_its_first_late_answer_with_entries() {
        let (mut lazy_follower, mut feedback) = of_stream(|| false);
        assert_eq!(send(&mut lazy_follower, 2, 100).await, Duration::ZERO);
        feedback.answered(Some(7), Some(6));
        feedback.answered(Some(7), Some(7));
        assert_eq!(send(&mut lazy_follower, 2, 100).await, Duration::ZERO);
        feedback.answered(Some(9), Some(9));
        assert_eq!(send(&mut lazy_follower, 1, 100).await, PAUSE);
        assert_eq!(send(&mut lazy_follower, 4, 100).await, PAUSE);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_the_quorum_waited_for_ends_the_pause_at_once() {
        let (mut lazy_follower, mut feedback) = not_needed();
        let answer = async {
            sleep(MS).await;
            feedback.answered(Some(9), Some(8));
        };
        assert_eq!(tokio::join!(send(&mut lazy_follower, 2, 100), answer).0, MS);
        assert_eq!(send(&mut lazy_follower, 2, 100).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn no_pause_follows_what_is_rare_or_large_or_part_of_a_backlog() {
        let (mut lazy_follower, _feedback) = not_needed();
        for (count, bytes) in [(1, 100), (1, 100), (2, WORTH_BYTES / 2), (APPEND_ENTRIES_MAX, 1)] {
            assert_eq!(send(&mut lazy_follower, count, bytes).await, Duration::ZERO);
            sleep(PAUSE).await;
        }
    }
}
