//! Pull leases and settlements (ack, nack, release, extend, dead-letter).

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::command::{Command, Settlement};
use quorate_core::effect::Leased;
use quorate_core::history::LeaseDetails;
use quorate_core::ids::{Millis, RequestId, ShardId, Token};
use quorate_core::limits::WAIT_MAX;
use quorate_core::outcome::{Rejection, Reply, Settled};
use tokio::time::Instant;

use super::Broker;
use crate::common::caller::Route;
use crate::common::config::check_count;
use crate::common::content::Content;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::{Answered, Position};
use crate::groups::Order;
use crate::net::growth::Kind;
use crate::net::memory::Use;
use crate::requests::{LeaseOptions, Leases, warn_unreadable};
use crate::shard::dispatch::LeaseWait;

impl Broker {
    /// Leases messages, waiting for a first one if asked to. A wait ends when its caller loses the right to read.
    #[inline(never)]
    pub fn lease(&self, id: Option<RequestId>, options: LeaseOptions) -> BoxFuture<'_, Answered<Leases>> {
        Box::pin(async move {
            if options.wait > WAIT_MAX {
                let problem = format!("at most {} ms, not {}", WAIT_MAX.0, options.wait.0);
                return Err(BrokerError::Invalid {
                    field: "wait_ms",
                    problem,
                });
            }
            let waits = options.wait > Millis(0);
            let _counted = (waits.then(|| self.groups().growth().add(Kind::WaitingLeases))).transpose()?;
            let began = Instant::now();
            let lease = || self.lease_following_queue(id, &options, began);
            let (position, leases) = self.groups().across_moves(lease).await?;
            if let Some(first) = leases.leased.first()
                && let Err(refused) = self.rights().and_then(|rights| rights.read(&options.queue))
            {
                let release = Command::release(leases.leased.iter().map(|leased| leased.token));
                drop(
                    self.requester
                        .submit_own(self.groups().group_of_token(first.token), Some(release)),
                );
                return Err(refused);
            }
            Ok((position, leases))
        })
    }

    /// A move ends a wait in its source, so the rest of the wait is spent in its target.
    async fn lease_following_queue(
        &self,
        id: Option<RequestId>,
        options: &LeaseOptions,
        began: Instant,
    ) -> Answered<Leases> {
        let mut rest = options.clone();
        loop {
            let waited = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            rest.wait = Millis(options.wait.0.saturating_sub(waited));
            let shards = self.groups().groups_of(&rest.queue).await;
            // A call can wait in the state of only one group, and only on a member of that.
            let (position, leases) = match shards[..] {
                [ShardId::ROOT] if rest.wait > Millis(0) => self.wait_in_state(id, &rest).await?,
                _ => self.requester.poll_partitions(id, &rest, &shards).await?,
            };
            let left = Duration::from_millis(options.wait.0).saturating_sub(began.elapsed());
            let has_moved = || tokio::time::timeout(left, self.groups().has_left(&options.queue, &shards));
            if !leases.leased.is_empty() || left.is_zero() || has_moved().await != Ok(true) {
                return Ok((position, leases));
            }
        }
    }

    async fn wait_in_state(&self, id: Option<RequestId>, options: &LeaseOptions) -> Answered<Leases> {
        let command = options.command(options.wait, self.node_id());
        self.root().wait_announced(self.limits().request_timeout).await?;
        let (mut waiter, mut own) = (None, None);
        let mut register = |id| {
            waiter.take().into_iter().for_each(LeaseWait::settled);
            waiter = Some(self.root().dispatch().wait_for_lease(id, self.requester.route()));
        };
        let answered = match id.filter(|_| self.requester.route() == Route::Redirect) {
            Some(id) => {
                register(self.requester.login().scoped_request(id));
                // If a move refuses it, the caller chooses the group again.
                self.requester.propose_once(Some(id), command, Vec::new()).await
            }
            None => {
                if self.requester.route() == Route::Redirect {
                    self.requester.rights_on_leader()?;
                }
                let own = own.insert(self.root().request_ids.borrow());
                self.requester
                    .forward(&mut own.id, command, Vec::new(), &mut register)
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
        let deadline = Duration::from_millis(options.wait.0) + self.limits().request_timeout;
        let mut leadership = self.root().consensus.leadership();
        let is_redirected = self.requester.route() == Route::Redirect;
        tokio::select! {
            biased;
            answer = waiter.answer() => match answer {
                Some((granted, leased)) => Ok(Leases { leased, granted }),
                None => Err(unknown("the request was repeated elsewhere")),
            },
            // Deliveries would still arrive here, but the client should wait at the leader.
            _ = leadership.wait_for(|now| !now.leading), if is_redirected => Err(unknown("leadership was lost while waiting")),
            () = self.groups().until_closing(), if !is_redirected => Err(BrokerError::ShuttingDown),
            refused = self.requester.login().until_refused(|rights| rights.read(&options.queue)) => Err(refused),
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
            self.requester.submit_in_each(id, settlements, order).await?,
        ))
    }

    /// The properties and body of a leased message. None if the message is gone, or if it cannot be read: its lease
    /// is then released, with a warning. It waits for memory in the caller's account.
    #[inline(never)]
    pub fn content<'a>(&'a self, leased: &'a Leased) -> BoxFuture<'a, Option<Content>> {
        Box::pin(async move {
            self.read_content(leased).await.unwrap_or_else(|error| {
                warn_unreadable(leased, &error);
                let (group, release) = (
                    self.groups().group_of_token(leased.token),
                    Command::release([leased.token]),
                );
                drop(self.requester.submit_own(group, Some(release)));
                None
            })
        })
    }

    /// [`content`](Self::content) for a caller that reports a failure. None if the message is gone.
    #[inline(never)]
    pub(crate) fn read_content<'a>(
        &'a self,
        leased: &'a Leased,
    ) -> BoxFuture<'a, Result<Option<Content>, BrokerError>> {
        Box::pin(async move {
            let charge = self
                .account()
                .reserve(Use::Output, leased.content_bytes as usize)
                .await;
            let read = match leased.message.is_moved() {
                true => Ok(None),
                false => {
                    self.requester
                        .query_content(leased.message.split().0, leased.clone())
                        .await
                }
            };
            let read = match read {
                Ok(None) if self.groups().has_placements() => Box::pin(self.read_moved(leased)).await,
                // The placement in which it was published may be gone.
                Err(_) if self.groups().group_of_token(leased.token) != leased.message.split().0 => {
                    Box::pin(self.read_moved(leased)).await
                }
                read => read,
            };
            Ok(read?.map(|mut content| {
                content.add_origin(leased);
                content.body = charge.attached_to(content.body);
                content
            }))
        })
    }

    /// The details of a message that was leased through this handle. None if the lease is not current. Those of
    /// a placed queue come with its content, and only for a redelivery or a dead letter.
    #[must_use]
    pub fn lease_details(&self, token: Token, content: &Content) -> Option<LeaseDetails> {
        self.requester.member().lease_details(token, content)
    }

    /// Reads the content of a message that a move has taken to another group, before or after its lease was granted.
    async fn read_moved(&self, leased: &Leased) -> Result<Option<Content>, BrokerError> {
        let read = async || {
            let shard = self.groups().group_of_token(leased.token);
            let message = leased.message.moved_to(shard);
            self.requester
                .query_content(
                    shard,
                    Leased {
                        message,
                        ..leased.clone()
                    },
                )
                .await
        };
        match read().await {
            Ok(None) if self.root().catch_up_if_possible().await => read().await,
            read => read,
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

fn settled(position: Position, reply: Reply) -> Answered<Vec<Result<Settled, Rejection>>> {
    match reply {
        Reply::Settled(results) => Ok((position, results)),
        other => Err(unexpected(&other)),
    }
}
