//! A session whose client's token has ended. It gets no further messages, and keeps its leases for a while.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::command::Command;
use quorate_core::ids::ShardId;
use tokio::time::Instant;

use super::Session;
use super::attachment::Feed;
use crate::access::SETTLE_WITHIN;

/// How often an expired session is asked whether it holds leases.
pub(crate) const HOLDS_LEASES_EVERY: Duration = Duration::from_millis(500);

impl Session {
    /// Ends the session of a stream. If only the stream's token has ended, its client can resume the session with another
    /// one. After an expiry the session also stays for `SETTLE_WITHIN` while it holds leases, which single calls can settle.
    pub fn end_unless_token_ended(mut self) {
        if self.login.has_expired() {
            self.keep_for_resume();
            self.pause();
            tokio::spawn(self.stay_while_holding_leases());
        } else if self.login.has_lost_token() {
            self.keep_for_resume();
        }
    }

    async fn stay_while_holding_leases(mut self) {
        let until = Instant::now() + Duration::from_millis(SETTLE_WITHIN.0);
        while Instant::now() < until {
            let holds_leases = self.holds_leases();
            let asked = async {
                tokio::time::sleep(HOLDS_LEASES_EVERY).await;
                holds_leases.await
            };
            tokio::select! {
                biased;
                // It was resumed, or has ended.
                _ = self.wait_for_event(false) => return,
                holds_leases = asked => if !holds_leases { return },
            }
        }
    }

    /// Sets the credit of all consumers to zero, until [`resume`](Self::resume). A repeat also pauses those that were added since.
    pub(crate) fn pause(&mut self) {
        self.pause_link_credits(true);
        let mut paused = self.paused_credits.take().unwrap_or_default();
        for (id, consumer) in &self.consumers {
            if paused.contains_key(id) {
                continue;
            }
            paused.insert(*id, *consumer.prefetch.borrow());
            // The client may resume the session meanwhile, and must then keep the credit of its new stream.
            let command = match (
                self.prefetch(*id).command(0),
                &self.attachments.first().map(|it| &it.feed),
            ) {
                (Some(_), Some(Feed::Local(local))) if !self.reattaches() => {
                    Some(Command::SetCreditInEpoch {
                        session: self.id,
                        epoch: local.epoch,
                        consumer: *id,
                        credit: 0,
                    })
                }
                (command, _) => command,
            };
            if command.is_some() {
                drop(self.requester.submit_own(ShardId::ROOT, command));
            }
        }
        self.paused_credits = Some(paused);
    }

    pub(crate) fn resume(&mut self) {
        self.pause_link_credits(false);
        for (consumer, credit) in self.paused_credits.take().unwrap_or_default() {
            if self.consumers.contains_key(&consumer) {
                self.set_credit(consumer, credit);
            }
        }
    }

    fn pause_link_credits(&self, is_paused: bool) {
        let credits = self
            .consumers
            .values()
            .filter_map(|consumer| consumer.link_credit.as_ref());
        credits.for_each(|credit| credit.set_paused(is_paused));
    }

    /// Whether one of its Raft groups has a lease for it, or does not answer.
    pub(crate) fn holds_leases(&self) -> BoxFuture<'static, bool> {
        let (requester, session) = (self.requester.clone(), self.id);
        let shards = Vec::from_iter(self.attachments.iter().map(|it| it.shard));
        Box::pin(async move {
            for shard in shards {
                let leases = requester.query_outstanding(shard, session).await;
                if !leases.is_ok_and(|leases| leases.is_empty()) {
                    return true;
                }
            }
            false
        })
    }
}
