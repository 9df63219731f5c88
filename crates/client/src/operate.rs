//! Deleting, moving, rescheduling and redriving individual messages.

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::operate_messages_request::Operation;

use crate::browse::Selector;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::message::{Commit, commit, millis};
use crate::settle::error_of;

/// The maximum number of messages in one operation.
pub const OPERATE_MAX: usize = 4_096;

/// The results of an operation on messages. Each message succeeds or fails independently.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct OperateResponse {
    /// The log entry that applied the request.
    pub commit: Commit,
    /// One result per message, in request order.
    pub results: Vec<OperateResult>,
}

/// The result of an operation on one message.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OperateResult {
    /// The message id. Empty if no message has the requested dedup id.
    pub message_id: String,
    /// `Ok`, or a refusal: `MESSAGE_NOT_FOUND`; `WRONG_STATE`, usually because the message is leased; or
    /// `QUEUE_FULL` or `QUEUE_NOT_FOUND` for the destination queue.
    pub result: Result<()>,
}

impl Default for OperateResult {
    fn default() -> Self {
        Self {
            message_id: String::new(),
            result: Ok(()),
        }
    }
}

/// When a rescheduled message becomes ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// Immediately.
    Now,
    /// After this much cluster time: up to 10 years, in whole milliseconds.
    After(Duration),
    /// At this cluster time, in milliseconds since the Unix epoch.
    AtMs(u64),
}

impl Client {
    /// Deletes 1 to 4,096 messages from a queue. Leased messages cannot be deleted. Deleting a delayed
    /// message cancels its scheduled delivery.
    ///
    /// ```no_run
    /// use quorate_client::Selector;
    ///
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let reminder = [Selector::dedup_id("reminder-17")];
    /// for cancelled in client.delete_messages("reminders", reminder).await?.results {
    ///     cancelled.result?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND`. [`Invalid`](crate::Error::Invalid) if the
    /// number of messages is out of range. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives. Per-message errors are in the
    /// results.
    pub async fn delete_messages<I>(&self, queue: impl Into<String>, messages: I) -> Result<OperateResponse>
    where
        I: IntoIterator,
        I::Item: Into<Selector>,
    {
        self.operate(queue.into(), messages, Operation::Delete(v1::Delete {}))
            .await
    }

    /// Moves 1 to 4,096 messages to the tail of another queue, where they are ready with their attempts
    /// reset. Leased messages cannot be moved.
    ///
    /// # Errors
    ///
    /// Same as [`delete_messages`](Self::delete_messages).
    pub async fn move_messages<I>(
        &self,
        queue: impl Into<String>,
        messages: I,
        to: impl Into<String>,
    ) -> Result<OperateResponse>
    where
        I: IntoIterator,
        I::Item: Into<Selector>,
    {
        self.operate(
            queue.into(),
            messages,
            Operation::Move(v1::Move { to: to.into() }),
        )
        .await
    }

    /// Changes when 1 to 4,096 ready or delayed messages become ready. [`Schedule::Now`] makes a scheduled
    /// message ready immediately.
    ///
    /// # Errors
    ///
    /// Same as [`delete_messages`](Self::delete_messages).
    pub async fn reschedule_messages<I>(
        &self,
        queue: impl Into<String>,
        messages: I,
        schedule: Schedule,
    ) -> Result<OperateResponse>
    where
        I: IntoIterator,
        I::Item: Into<Selector>,
    {
        let mut reschedule = v1::Reschedule::default();
        match schedule {
            Schedule::Now => {}
            Schedule::After(delay) => reschedule.delay_ms = millis(delay),
            Schedule::AtMs(at_ms) => reschedule.deliver_at_ms = at_ms,
        }
        self.operate(queue.into(), messages, Operation::Reschedule(reschedule))
            .await
    }

    /// Redrives 1 to 4,096 dead letters to the queue `to`, or to their origin queues if `None`. To select
    /// them by filter, use [`redrive`](Self::redrive). The log index of the response is the redrive id for
    /// [`undo_redrive`](Self::undo_redrive).
    ///
    /// # Errors
    ///
    /// Same as [`delete_messages`](Self::delete_messages).
    pub async fn redrive_messages<I>(
        &self,
        queue: impl Into<String>,
        messages: I,
        to: Option<String>,
    ) -> Result<OperateResponse>
    where
        I: IntoIterator,
        I::Item: Into<Selector>,
    {
        let redrive = v1::RedriveTo {
            to: to.unwrap_or_default(),
            continues: 0,
        };
        self.operate(queue.into(), messages, Operation::Redrive(redrive))
            .await
    }

    async fn operate<I>(&self, queue: String, messages: I, operation: Operation) -> Result<OperateResponse>
    where
        I: IntoIterator,
        I::Item: Into<Selector>,
    {
        let messages: Vec<v1::MessageSelector> = messages
            .into_iter()
            .map(|message| message.into().into())
            .collect();
        if messages.is_empty() || messages.len() > OPERATE_MAX {
            let count = messages.len();
            return Err(Error::Invalid(format!(
                "an operation must select 1 to {OPERATE_MAX} messages, not {count}"
            )));
        }
        let request = v1::OperateMessagesRequest {
            request_id: None,
            queue,
            messages,
            operation: Some(operation),
        };
        let answer = self.call(request).await?;
        Ok(OperateResponse {
            commit: commit(answer.commit),
            results: answer.results.into_iter().map(OperateResult::from).collect(),
        })
    }
}

impl From<v1::OperateResult> for OperateResult {
    fn from(wire: v1::OperateResult) -> Self {
        Self {
            message_id: wire.message_id,
            result: match wire.error {
                None => Ok(()),
                Some(detail) => Err(error_of(detail, "operate on messages")),
            },
        }
    }
}
