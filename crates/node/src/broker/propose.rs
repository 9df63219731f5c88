//! Prepares a command, and proposes it in the groups that it concerns.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_core::command::{Command, LettersOf, Settings, Subject};
use quorate_core::ids::RequestId;
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::{Partial, QueueView};

use super::Broker;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Answered;
use crate::controllers::summaries::{Summaries, nonzero_if_partial};
use crate::requests::{DeleteIfEmpty, Requester, stored};

impl Broker {
    /// A handle whose commands, such as publish, lease and settle, are served whether or not this node leads.
    /// The node retries them across leader changes under request ids of its own, and ignores the caller's.
    #[must_use]
    pub fn on_any_node(&self) -> Self {
        self.with_requester(self.requester.on_any_node())
    }

    /// Proposes a command in the groups that it concerns, and waits until it is applied.
    pub(crate) fn propose(&self, id: Option<RequestId>, command: Command) -> BoxFuture<'_, Answered<Reply>> {
        self.propose_with_contents(id, command, Vec::new())
    }

    /// [`propose`](Self::propose) for a command whose reply has no data.
    pub(super) async fn propose_change(&self, id: Option<RequestId>, command: Command) -> Answered<()> {
        let (position, _) = self.propose(id, command).await?;
        Ok((position, ()))
    }

    #[inline(never)]
    pub(super) fn propose_with_contents(
        &self,
        id: Option<RequestId>,
        command: Command,
        contents: Vec<Bytes>,
    ) -> BoxFuture<'_, Answered<Reply>> {
        Box::pin(async move {
            self.prepare(&command).await?;
            self.requester.propose_in_its_groups(id, command, contents).await
        })
    }

    /// Proposes the delete of a queue or a vhost. Returns the number of messages deleted, marked if that is not current.
    #[inline(never)]
    pub fn propose_delete(
        &self,
        id: Option<RequestId>,
        command: Command,
    ) -> BoxFuture<'_, Answered<(u64, Option<Partial>)>> {
        Box::pin(async move {
            self.prepare(&command).await?;
            let if_empty = DeleteIfEmpty::of(&command).filter(|_| self.groups().has_placements());
            if if_empty.is_some() {
                self.root().catch_up_if_possible().await;
            }
            let delete = || async {
                // A move changes which groups count the messages, and could end between the count and the delete.
                if let Err(moving) = self
                    .groups()
                    .look_at_root(|state| state.check_command_not_moving(&command))
                {
                    self.requester.check_before_forwarding(&command).await?;
                    self.root().confirm_refusal().await?;
                    return Err(moving.into());
                }
                let count = || {
                    Box::pin(count_placed_and_acked(
                        &self.requester,
                        &self.services.summaries,
                        &command,
                    ))
                };
                let (placed, partial) = count().await?;
                let propose = async { self.requester.propose_once(id, command.clone(), Vec::new()).await };
                let answer = match &if_empty {
                    Some(asked) => {
                        // Its last message may have entered its history since.
                        let checked_again = async {
                            count().await?;
                            propose.await
                        };
                        Box::pin(self.requester.when_empty(asked, checked_again)).await?
                    }
                    None => propose.await?,
                };
                match answer {
                    (position, Reply::Deleted { count }) => Ok((position, (count + placed, partial))),
                    (_, other) => Err(unexpected(&other)),
                }
            };
            self.groups().across_moves(delete).await
        })
    }

    /// Waits for the caller's pace, for built-in objects, and for the dead letters that the command would affect.
    async fn prepare(&self, command: &Command) -> Result<(), BrokerError> {
        if let Some(until) = self.pause_for(command) {
            tokio::time::sleep_until(until?).await;
        }
        self.declare_on_use(self.missing_for(command)).await;
        match LettersOf::affected_by(command)
            .filter(|of| self.groups().look_at_root(|state| state.routes_letters(of)))
        {
            Some(of) => self.requester.wait_for_letters(&of).await,
            None => Ok(()),
        }
    }
}

/// The messages that the delete of a queue or a vhost would remove from shards and histories, which the root's reply leaves out.
/// Authorizes it before it reads any. Refuses a delete with `if_empty` if a history has messages.
async fn count_placed_and_acked(
    requester: &Requester,
    summaries: &Summaries,
    delete: &Command,
) -> Result<(u64, Option<Partial>), BrokerError> {
    // AMQP's count leaves out leased messages, as in RabbitMQ.
    let is_amqp = matches!(delete, Command::DeleteQueueIgnoringLeases { .. });
    let if_empty =
        DeleteIfEmpty::of(delete).is_some() || matches!(delete, Command::DeleteVhost { if_empty: true, .. });
    let mut queues = requester.groups().look_at_root(|state| {
        let names = match (delete, delete.subject()) {
            (Command::DeleteVhost { name, .. }, _) => state.queue_names_in(name, None).collect(),
            (_, Subject::Queue(name)) => vec![name],
            _ => Vec::new(),
        };
        let is_wanted = |settings: &Settings| settings.placement.is_some() || settings.keeps_history();
        let wanted = names
            .into_iter()
            .filter(|name| state.settings(name).is_some_and(is_wanted));
        Vec::from_iter(wanted.filter_map(|name| state.queue(name)))
    });
    if !queues.is_empty() {
        requester.check_before_forwarding(delete).await?;
        summaries.complete_queues(&mut queues).await;
    }
    let (mut count, mut partial) = (0, queues.iter().filter_map(|queue| queue.partial).max());
    for queue @ QueueView { counts, settings, .. } in &queues {
        if settings.placement.is_some() {
            count += stored(counts) - u64::from(is_amqp) * (counts.leased + counts.dead_letter_backlog);
        }
        if settings.keeps_history() && (if_empty || partial.is_none()) {
            match summaries.history_size(queue).await {
                Ok((count @ 1.., _)) if if_empty => {
                    let queue = queue.name.clone();
                    return Err(Rejection::QueueNotEmpty { queue, count }.into());
                }
                Ok((acked, _)) => count += acked,
                Err(error) if if_empty => return Err(error),
                Err(_) => partial = Some(Partial::Incomplete),
            }
        }
    }
    Ok((nonzero_if_partial(count, partial), partial))
}
