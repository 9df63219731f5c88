//! Queue management and queue statistics.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use quorate_proto::v1;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::message::{Commit, commit, given, nonzero};
use crate::pages::pages;
use crate::policy::{AppliedPolicies, SettingSource};
use crate::queue_settings::{QUEUE_SETTINGS, QueueSettings};
use crate::setting::Setting;
use crate::state::MessageState;
use crate::wire::from_wire;

/// Settings and counts of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct QueueInfo {
    /// The queue name.
    pub name: String,
    /// The queue id. A queue that is deleted and declared again gets a new id.
    pub id: u64,
    /// The settings in force.
    pub settings: QueueSettings,
    /// Message and consumer counts, all from the same log index.
    pub counts: QueueCounts,
    /// Whether the queue is paused. A paused queue delivers no messages.
    pub paused: bool,
    /// The publish time of the ready message that has waited longest, in cluster time (milliseconds since the Unix
    /// epoch). `None` if no message is ready.
    pub oldest_ready_published_at_ms: Option<u64>,
    /// The publish time of the message that has been leased the longest. `None` if no message is leased.
    pub oldest_leased_published_at_ms: Option<u64>,
    /// The name of the active consumer, if the queue has a single active consumer.
    pub active_consumer: Option<String>,
    /// The log index at which the queue was read.
    #[cfg_attr(feature = "json", serde(skip))]
    pub read_index: u64,
    /// The queue's policies, and the sources of its settings.
    #[cfg_attr(feature = "json", serde(flatten))]
    pub policies: AppliedPolicies,
    /// Present if the counts are not current.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "Option::is_none"))]
    pub partial: Option<Partial>,
    /// How the queue was declared. `None` in a listing and in an explanation.
    #[cfg_attr(feature = "json", serde(skip))]
    pub declaration: Option<QueueDeclaration>,
}

/// The options of an AMQP declare, and the settings of a queue before policies apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct QueueDeclaration {
    /// The `x-` arguments that the broker honours, with their values as text.
    pub arguments: BTreeMap<String, String>,
    /// The queue is deleted when its last consumer leaves.
    pub auto_delete: bool,
    /// The settings that the queue would have without policies.
    #[cfg_attr(feature = "json", serde(rename = "declared_settings"))]
    pub settings: QueueSettings,
    /// The queue is deleted when the connection that declared it closes.
    pub exclusive: bool,
    /// The queue was declared as non-durable. It is still replicated.
    pub transient: bool,
}

/// Marks counts and rates that are not current, because a partition of the queue does not answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct Partial {
    /// The age of the read of that partition that they include. `None` if they leave it out.
    #[cfg_attr(feature = "json", serde(rename = "age_ms", serialize_with = "crate::json::optional_millis"), schema(value_type = Option<u64>))]
    pub age: Option<Duration>,
}

impl QueueInfo {
    /// Returns those of the `given` settings for which a policy puts another value in force.
    #[must_use]
    pub fn overridden(&self, given: &QueueSettings) -> Vec<(&'static Setting, SettingSource)> {
        let overridden = QUEUE_SETTINGS.iter().filter_map(|setting| {
            let source = *self.policies.sources.get(setting.name)?;
            let differs = self.settings.get(setting) != Some(given.get(setting)?);
            (differs && source != SettingSource::Declared).then_some((setting, source))
        });
        overridden.collect()
    }
}

/// Counts of a queue. `published` = ready + delayed + leased + dead + acked +
/// expired + dead_lettered + dropped + deleted + moved + replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct QueueCounts {
    /// Messages that can be leased now.
    pub ready: u64,
    /// Messages waiting for a scheduled time or a retry backoff.
    pub delayed: u64,
    /// Messages that are currently leased.
    pub leased: u64,
    /// Messages in the queue's dead set.
    pub dead: u64,
    /// Total bytes of the ready, delayed, leased and dead messages.
    pub bytes: u64,
    /// The number of consumers.
    pub consumers: u64,
    /// Messages enqueued since the queue was declared.
    pub published: u64,
    /// Messages that were acked.
    pub acked: u64,
    /// Messages whose TTL expired.
    pub expired: u64,
    /// Messages that went to another queue as dead letters.
    pub dead_lettered: u64,
    /// Messages discarded by the overflow policy, or as dead letters in a queue that discards them.
    pub dropped: u64,
    /// Messages that a purge or an operator removed.
    pub deleted: u64,
    /// Leases of messages that had been leased before.
    pub redelivered: u64,
    /// Messages that an operator moved or redrove to another queue.
    pub moved: u64,
    /// Publishes discarded as duplicates by their dedup id.
    pub duplicates: u64,
    /// Dead messages waiting for capacity in the dead-letter target.
    pub dead_letter_backlog: u64,
    /// Groups that have messages.
    pub groups: u64,
    /// Messages that a later one with their dedup id has replaced or cancelled.
    pub replaced: u64,
}

/// The result of a declare or bind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Declared {
    /// The log entry that applied the request.
    pub commit: Commit,
    /// False if it already existed with matching settings.
    pub created: bool,
}

/// The result of a purge or delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removed {
    /// The log entry that applied the request.
    pub commit: Commit,
    /// Messages removed.
    pub count: u64,
}

/// Builder for a request that declares a queue; see [`Client::declare_queue`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct DeclareQueue {
    client: Client,
    name: String,
    pub(crate) settings: QueueSettings,
}

/// Builder for a request that updates a queue; see [`Client::update_queue`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct UpdateQueue {
    client: Client,
    name: String,
    pub(crate) settings: QueueSettings,
}

/// Builder for a request that purges a queue; see [`Client::purge_queue`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct PurgeQueue {
    client: Client,
    request: v1::PurgeQueueRequest,
}

/// Builder for a request that deletes a queue; see [`Client::delete_queue`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct DeleteQueue {
    client: Client,
    request: v1::DeleteQueueRequest,
}

/// Queues per page of a listing.
const PAGE_SIZE: u32 = 500;

impl Client {
    /// Ensures that a queue exists.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let declared = client
    ///     .declare_queue("jobs")
    ///     .lease(Duration::from_secs(30))
    ///     .max_deliveries(5)
    ///     .send()
    ///     .await?;
    /// println!("created: {}", declared.created);
    /// # Ok(()) }
    /// ```
    pub fn declare_queue(&self, name: impl Into<String>) -> DeclareQueue {
        DeclareQueue {
            client: self.clone(),
            name: name.into(),
            settings: QueueSettings::default(),
        }
    }

    /// Changes a queue's settings. The changes also apply to messages already in the queue, except that a new
    /// TTL applies only to later messages.
    pub fn update_queue(&self, name: impl Into<String>) -> UpdateQueue {
        UpdateQueue {
            client: self.clone(),
            name: name.into(),
            settings: QueueSettings::default(),
        }
    }

    /// Returns a queue's settings and counts. The read is linearizable: it reflects everything confirmed
    /// before the call, unless it is marked as [`partial`](QueueInfo::partial).
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unreachable`](crate::Error::Unreachable)
    /// if no response arrives, or if the counts would leave out a partition.
    pub async fn describe_queue(&self, name: impl Into<String>) -> Result<QueueInfo> {
        counted(self.queue_details(name).await?)
    }

    /// Like [`describe_queue`](Self::describe_queue), but also returns a queue whose counts leave out a partition.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unreachable`](crate::Error::Unreachable)
    /// if no response arrives.
    pub async fn queue_details(&self, name: impl Into<String>) -> Result<QueueInfo> {
        let answer = self.call(v1::DescribeQueueRequest { name: name.into() }).await?;
        let mut queue = read_at(answer.queue.unwrap_or_default(), answer.read_index);
        let declared = answer.declared_settings;
        queue.declaration = Some(QueueDeclaration {
            arguments: answer.arguments,
            auto_delete: answer.auto_delete,
            settings: declared.map_or_else(|| queue.settings.clone(), Into::into),
            exclusive: answer.exclusive,
            transient: answer.transient,
        });
        Ok(queue)
    }

    /// Streams all queues in name order, fetching pages on demand. Each page is a linearizable read. The
    /// stream ends after a page that fails. A queue whose counts would leave out a partition is an error item, as in
    /// [`describe_queue`](Self::describe_queue).
    pub fn list_queues(&self) -> impl Stream<Item = Result<QueueInfo>> + Send + Unpin + 'static {
        self.queue_listing().map(|queue| counted(queue?))
    }

    /// Like [`list_queues`](Self::list_queues), but also returns the queues whose counts leave out a partition.
    pub fn queue_listing(&self) -> impl Stream<Item = Result<QueueInfo>> + Send + Unpin + 'static {
        let client = self.clone();
        pages(String::new(), move |after| {
            let client = client.clone();
            async move {
                let request = v1::ListQueuesRequest {
                    page_size: PAGE_SIZE,
                    after,
                };
                let page = client.call(request).await?;
                let read_index = page.read_index;
                let queues = page.queues.into_iter().map(|queue| read_at(queue, read_index));
                Ok((queues.collect(), given(page.next)))
            }
        })
    }

    /// Removes a queue's messages: by default, the ready and delayed ones. Leased messages are never removed.
    /// The queue's history stays.
    pub fn purge_queue(&self, name: impl Into<String>) -> PurgeQueue {
        let request = v1::PurgeQueueRequest {
            name: name.into(),
            ..Default::default()
        };
        PurgeQueue {
            client: self.clone(),
            request,
        }
    }

    /// Stops deliveries from a queue until it is [resumed](Self::resume_queue). Consumers, existing leases
    /// and publishes are not affected.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn pause_queue(&self, name: impl Into<String>) -> Result<Commit> {
        self.set_paused(name.into(), true).await
    }

    /// Resumes deliveries from a paused queue.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn resume_queue(&self, name: impl Into<String>) -> Result<Commit> {
        self.set_paused(name.into(), false).await
    }

    async fn set_paused(&self, name: String, paused: bool) -> Result<Commit> {
        let request = v1::PauseQueueRequest {
            request_id: None,
            name,
            paused,
        };
        Ok(commit(self.call(request).await?.commit))
    }

    /// Deletes a queue with its messages, and cancels its consumers.
    pub fn delete_queue(&self, name: impl Into<String>) -> DeleteQueue {
        let request = v1::DeleteQueueRequest {
            name: name.into(),
            ..Default::default()
        };
        DeleteQueue {
            client: self.clone(),
            request,
        }
    }
}

impl DeclareQueue {
    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_CONFLICT` if the queue exists with other settings (the
    /// context lists them), `INVALID_ARGUMENT`, `LIMIT_EXCEEDED` or `UPGRADE_PENDING`.
    /// [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn send(self) -> Result<Declared> {
        let request = v1::DeclareQueueRequest {
            request_id: None,
            name: self.name,
            settings: Some(self.settings.into()),
        };
        let answer = self.client.call(request).await?;
        Ok(Declared {
            commit: commit(answer.commit),
            created: answer.created,
        })
    }
}

impl UpdateQueue {
    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`, `INVALID_ARGUMENT` or `UPGRADE_PENDING`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn send(self) -> Result<Commit> {
        let request = v1::UpdateQueueRequest {
            request_id: None,
            name: self.name,
            settings: Some(self.settings.into()),
        };
        let answer = self.client.call(request).await?;
        Ok(commit(answer.commit))
    }
}

impl PurgeQueue {
    /// Sets the states to purge: any of ready, delayed and dead.
    pub fn states(mut self, states: impl IntoIterator<Item = MessageState>) -> Self {
        self.request.states = states.into_iter().map(MessageState::to_wire).collect();
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND` or `INVALID_ARGUMENT`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn send(self) -> Result<Removed> {
        let answer = self.client.call(self.request).await?;
        Ok(Removed {
            commit: commit(answer.commit),
            count: answer.purged,
        })
    }
}

impl DeleteQueue {
    /// Refuses the delete if the queue has messages in any state.
    pub fn if_empty(mut self) -> Self {
        self.request.if_empty = true;
        self
    }

    /// Refuses the delete if the queue has consumers.
    pub fn if_unused(mut self) -> Self {
        self.request.if_unused = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`, `QUEUE_NOT_EMPTY` or `QUEUE_IN_USE`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn send(self) -> Result<Removed> {
        Ok(self.send_with_partial().await?.0)
    }

    /// Like [`send`](Self::send), but also tells whether the count is current. If it is not, it is at least 1.
    ///
    /// # Errors
    ///
    /// As for [`send`](Self::send).
    pub async fn send_with_partial(self) -> Result<(Removed, Option<Partial>)> {
        let answer = self.client.call(self.request).await?;
        let (commit, count) = (commit(answer.commit), answer.deleted);
        Ok((Removed { commit, count }, answer.partial.map(Into::into)))
    }
}

/// A queue that lacks the counts of a partition must not look empty to a program that ignores `partial`.
fn counted(queue: QueueInfo) -> Result<QueueInfo> {
    match queue.partial {
        Some(Partial { age: None }) => Err(Error::no_leader(format!(
            "a partition of queue {} does not answer",
            queue.name
        ))),
        _ => Ok(queue),
    }
}

pub(crate) fn read_at(wire: v1::QueueInfo, read_index: u64) -> QueueInfo {
    QueueInfo {
        name: wire.name,
        id: wire.id,
        settings: wire.settings.unwrap_or_default().into(),
        counts: wire.counts.unwrap_or_default().into(),
        paused: wire.paused,
        oldest_ready_published_at_ms: nonzero(wire.oldest_ready_published_at_ms),
        oldest_leased_published_at_ms: nonzero(wire.oldest_leased_published_at_ms),
        active_consumer: given(wire.active_consumer),
        read_index,
        policies: wire.policies.unwrap_or_default().into(),
        partial: wire.partial.map(Into::into),
        declaration: None,
    }
}

from_wire! {
    Partial => Partial { age = age_ms }
    QueueCounts => QueueCounts {
        ready, delayed, leased, dead, bytes, consumers, published, acked, expired, dead_lettered, dropped, deleted,
        redelivered, moved, duplicates, dead_letter_backlog, groups, replaced
    }
}
