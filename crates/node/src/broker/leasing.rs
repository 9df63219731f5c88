//! Pull leases and settlements (ack, nack, release, extend, dead-letter).

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::command::{Command, Settlement};
use quorate_core::effect::Leased;
use quorate_core::ids::{Millis, NodeId, QueueName, RequestId, ShardId};
use quorate_core::outcome::{Rejection, Reply, Settled};

use super::browse::FindError;
use super::{Answered, Broker, Order, Position, Route, check_count, unexpected};
use crate::content::Content;
use crate::error::BrokerError;
use crate::net::memory::Use;
use crate::shard::dispatch::LeaseWait;

/// The parameters of a Lease call.
#[derive(Clone, Debug)]
pub struct LeaseOptions {
    /// The queue.
    pub queue: QueueName,
    /// Maximum number of messages: 1 to 1,000.
    pub count_max: u32,
    /// Lease duration. None = the queue's default.
    pub lease: Option<Millis>,
    /// Wait this long for a first message.
    pub wait: Millis,
}

/// The result of a Lease call.
#[derive(Clone, Debug)]
pub struct Leases {
    /// Empty if no message arrived in time.
    pub leased: Vec<Leased>,
    /// The log position of the grant. It is later than that of the Lease call if the call waited.
    pub granted: Position,
}

impl LeaseOptions {
    pub(super) fn command(&self, wait: Millis, node: NodeId) -> Command {
        Command::Lease {
            queue: self.queue.clone(),
            count_max: self.count_max,
            lease: self.lease,
            wait,
            node,
        }
    }
}

impl Broker {
    /// Leases messages, waiting for a first one if asked to. A wait ends when its caller loses the right to read.
    #[inline(never)]
    pub fn lease(&self, id: Option<RequestId>, options: LeaseOptions) -> BoxFuture<'_, Answered<Leases>> {
        Box::pin(async move {
            let lease = async || {
                let shards = self.groups_of(&options.queue).await;
                // A call can wait in the state of only one group, and only on a member of that.
                match shards[..] {
                    [ShardId::ROOT] if options.wait > Millis(0) => self.wait_in_state(id, &options).await,
                    _ => self.poll_partitions(id, &options, &shards).await,
                }
            };
            let (position, leases) = self.across_moves(lease).await?;
            if let Some(first) = leases.leased.first()
                && let Err(refused) = self.rights().and_then(|rights| rights.read(&options.queue))
            {
                let release = Command::release(leases.leased.iter().map(|leased| leased.token));
                drop(self.submit_own(self.group_of_token(first.token), Some(release)));
                return Err(refused);
            }
            Ok((position, leases))
        })
    }

    async fn wait_in_state(&self, id: Option<RequestId>, options: &LeaseOptions) -> Answered<Leases> {
        let command = options.command(options.wait, self.node_id());
        self.shard()
            .wait_announced(self.node.limits.request_timeout)
            .await?;
        let (mut waiter, mut own) = (None, None);
        let mut register = |id| {
            waiter.take().into_iter().for_each(LeaseWait::settled);
            waiter = Some(self.dispatch().wait_for_lease(id, self.route()));
        };
        let answered = match id.filter(|_| self.route() == Route::Redirect) {
            Some(id) => {
                register(self.scoped_request(id));
                // If a move refuses it, the caller chooses the group again.
                self.propose_once(Some(id), command, Vec::new()).await
            }
            None => {
                if self.route() == Route::Redirect {
                    self.rights_on_leader()?;
                }
                let own = own.insert(self.shard().request_ids.borrow());
                self.forward(&mut own.id, command, Vec::new(), &mut register)
                    .await
            }
        };
        match (answered, waiter) {
            (Ok((position, Reply::Waiting)), Some(waiter)) => {
                waiter.forget_given_up();
                Ok((position, self.wait_for_grant(waiter, options).await?))
            }
            (Err(error), _) if error.may_have_applied() => Err(error),
            (answered, waiter) => {
                if let Some(waiter) = waiter {
                    answered.iter().for_each(|_| waiter.forget_given_up());
                    waiter.settled();
                }
                match answered? {
                    (granted, Reply::Leased(leased)) => Ok((granted, Leases { leased, granted })),
                    (_, other) => Err(unexpected(&other)),
                }
            }
        }
    }

    async fn wait_for_grant(
        &self,
        mut waiter: LeaseWait,
        options: &LeaseOptions,
    ) -> Result<Leases, BrokerError> {
        let unknown = |why: &str| BrokerError::Unknown(why.to_owned());
        let deadline = Duration::from_millis(options.wait.0) + self.node.limits.request_timeout;
        let (mut leadership, mut closing) = (self.consensus().leadership(), self.node.closing.subscribe());
        let is_redirected = self.route() == Route::Redirect;
        tokio::select! {
            biased;
            answer = waiter.answer() => match answer {
                Some((granted, leased)) => Ok(Leases { leased, granted }),
                None => Err(unknown("the request was repeated elsewhere")),
            },
            // Deliveries would still arrive here, but the client should wait at the leader.
            _ = leadership.wait_for(|now| !now.leading), if is_redirected => Err(unknown("leadership was lost while waiting")),
            _ = closing.wait_for(|closing| *closing), if !is_redirected => Err(BrokerError::ShuttingDown),
            refused = self.until_refused(|rights| rights.read(&options.queue)) => Err(refused),
            () = tokio::time::sleep(deadline) => Err(unknown("no answer in time")),
        }
    }

    /// Settles each lease independently. Results are in request order.
    pub async fn settle(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
    ) -> Answered<Vec<Result<Settled, Rejection>>> {
        check_count("settlements", settlements.len())?;
        let (position, reply) = self.propose(id, Command::Settle { settlements }).await?;
        settled(position, reply)
    }

    /// The first half of [`settle`](Self::settle). Settlements enter the log in submission order, regardless
    /// of when their responses are awaited. Around a move this waits for the earlier ones of `order`, so the caller must
    /// poll their responses meanwhile.
    pub async fn submit_settle(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
        order: &Order,
    ) -> Result<SubmittedSettle, BrokerError> {
        check_count("settlements", settlements.len())?;
        Ok(SubmittedSettle(
            self.submit_in_each(id, settlements, order).await?,
        ))
    }

    /// The properties and body of a leased message. If they cannot be read, logs a warning and returns None,
    /// and the caller should not deliver the lease: the message is either gone or is redelivered when the
    /// lease expires. It waits for memory in the caller's account.
    #[inline(never)]
    pub fn content<'a>(&'a self, leased: &'a Leased) -> BoxFuture<'a, Option<Content>> {
        Box::pin(async move {
            let charge = self
                .account()
                .reserve(Use::Output, leased.content_bytes as usize)
                .await;
            let read = match leased.message.is_moved() {
                true => Ok(None),
                false => self.query_content(leased.message.split().0, leased.clone()).await,
            };
            let read = match read {
                Ok(None) if self.has_placements() => Box::pin(self.read_moved(leased)).await,
                read => read,
            };
            let content = read.inspect_err(|error| warn_unreadable(leased, error)).ok()??;
            Some(Content {
                body: charge.attached_to(content.body),
                ..content
            })
        })
    }

    /// Reads the content of a message that a move has taken to another group, before or after its lease was granted.
    async fn read_moved(&self, leased: &Leased) -> Result<Option<Content>, BrokerError> {
        let read = async || {
            let shard = self.group_of_token(leased.token);
            let message = leased.message.moved_to(shard);
            self.query_content(
                shard,
                Leased {
                    message,
                    ..leased.clone()
                },
            )
            .await
        };
        match read().await {
            Ok(None) if self.catch_up_if_possible().await => read().await,
            read => read,
        }
    }

    /// Reads in this handle's Raft group. The origin of a request has no state of a shard, so a replica adds the lease's details.
    pub(crate) async fn read_leased(&self, leased: &Leased) -> Option<Content> {
        match self
            .find_content(leased.message, leased.content_bytes, None)
            .await
        {
            Ok(mut content)
                if self.is_bound_to_replica() && (leased.redelivered || leased.dead_letter.is_some()) =>
            {
                content.lease_details = self.lease_details(leased.token, &content).map(Box::new);
                Some(content)
            }
            Ok(content) => Some(content),
            // The group to which its queue has moved has the lease and the content.
            Err(FindError::Gone) if self.has_moved_messages() || self.current_move().is_some() => None,
            Err(error) => {
                warn_unreadable(leased, &error);
                None
            }
        }
    }
}

/// Settlements that are in flight.
pub struct SubmittedSettle(BoxFuture<'static, Answered<Reply>>);

impl SubmittedSettle {
    /// Waits until the settlements are applied. Results are in request order.
    pub async fn answer(self) -> Answered<Vec<Result<Settled, Rejection>>> {
        let (position, reply) = self.0.await?;
        settled(position, reply)
    }
}

fn warn_unreadable(leased: &Leased, error: &dyn std::fmt::Display) {
    let Leased { message, queue, .. } = leased;
    tracing::warn!(%message, %queue, %error, "cannot read the content of a leased message; not delivered");
}

fn settled(position: Position, reply: Reply) -> Answered<Vec<Result<Settled, Rejection>>> {
    match reply {
        Reply::Settled(results) => Ok((position, results)),
        other => Err(unexpected(&other)),
    }
}
