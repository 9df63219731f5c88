//! Traces messages in the journals of this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::event::Change;
use quorate_core::ids::{MessageId, VhostName};
use tokio::time::Instant;

use super::Broker;
use crate::access::{Action, without_secrets};
use crate::error::BrokerError;
use crate::shard::journal::{EVENTS_MAX, Search, Trace, TraceOf};

impl Broker {
    /// Returns the events of a vhost's messages from this node's journal, for the queues that the caller may
    /// read. Works on any node, for the root and for the shards of which it has a replica.
    ///
    /// # Errors
    ///
    /// If the wait for other searches times out, the search fails, or a content cannot be read. A damaged
    /// journal is reported as a gap, not an error.
    pub async fn trace(&self, vhost: &VhostName, of: TraceOf) -> Result<Trace, BrokerError> {
        self.shard().check_not_diverged()?;
        if let TraceOf::Message(id) = of {
            return self.trace_message(vhost, id).await;
        }
        let mut trace = self.trace_in_group(vhost, &of).await?;
        // The ranges of the journal are those of the root.
        for replica in self.in_replicas() {
            let found = replica.trace_in_group(vhost, &of).await?;
            trace.events.extend(found.events);
            trace.truncated |= found.truncated || trace.events.len() > EVENTS_MAX;
            trace.events.truncate(EVENTS_MAX);
        }
        Ok(trace)
    }

    /// The ranges of the journal are those of the group in which the message was published. A move can take it to any other.
    async fn trace_message(&self, vhost: &VhostName, id: MessageId) -> Result<Trace, BrokerError> {
        let (published_in, local) = id.split();
        let mut trace = match self.in_member(published_in) {
            Some(member) => member.trace_in_group(vhost, &TraceOf::Message(local)).await?,
            None => Trace::default(),
        };
        if self.has_moved_messages() {
            for member in std::iter::once(self.clone()).chain(self.in_replicas()) {
                let moved = TraceOf::Message(id.moved_to(member.consensus().shard()));
                trace
                    .events
                    .extend(member.trace_in_group(vhost, &moved).await?.events);
            }
            trace.events.sort_by_key(|traced| traced.at);
        }
        Ok(trace)
    }

    async fn trace_in_group(&self, vhost: &VhostName, of: &TraceOf) -> Result<Trace, BrokerError> {
        let patience = self.limits().request_timeout;
        let turns = Arc::clone(&self.journal().searches);
        let turn = tokio::time::timeout(patience, turns.acquire_owned())
            .await
            .map_err(|_| BrokerError::Overloaded)?;
        let search = match of {
            TraceOf::Message(id) => Search::of(vhost, BTreeSet::from([*id]), None),
            TraceOf::DedupId(id) => Search::of(vhost, BTreeSet::new(), Some(id.clone())),
            TraceOf::Content(filter) => {
                let (messages, truncated) = self.find_contents(vhost, &**filter).await?;
                let mut search = Search::of(vhost, messages, None);
                search.truncated = truncated;
                search
            }
        };
        self.wait_for_journal().await;
        let journal = Arc::clone(self.journal());
        // The search holds its permit until it ends, even if the caller has stopped waiting.
        let on_disk = journal.is_on();
        let search = move || {
            let _turn = turn;
            journal.trace(search)
        };
        let mut trace = if on_disk {
            let found = tokio::task::spawn_blocking(search).await;
            found.map_err(|error| BrokerError::Internal(format!("search the journal: {error}")))?
        } else {
            search()
        };
        self.refresh().await;
        let rights = self.rights()?;
        trace
            .events
            .retain(|traced| rights.allows(Action::Read, &traced.event.queue_name));
        for traced in &mut trace.events {
            match &mut traced.event.change {
                Change::Left { to, .. } => to.retain(|queue| rights.allows(Action::Inspect, queue)),
                Change::Unroutable { routing_key, .. } => *routing_key = without_secrets(routing_key),
                _ => {}
            }
        }
        self.qualify_trace(&mut trace);
        Ok(trace)
    }

    /// Waits until the journal has reached the applied index, because a caller can get a response just before
    /// its events are recorded.
    async fn wait_for_journal(&self) {
        const LOOK_EVERY: Duration = Duration::from_millis(1);
        let index = self.consensus().with_state(quorate_core::Broker::index);
        let until = Instant::now() + self.limits().request_timeout;
        while !self.journal().has_reached(index) && Instant::now() < until {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}
