//! Pull leases and settlements (ack, nack, release, extend, dead-letter).

use std::time::Duration;

use quorate_core::command::{Command, Request, Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{Millis, QueueName, RequestId, Token};
use quorate_core::outcome::{Rejection, Reply, Settled};

use super::{Answered, Broker, Position, check_count, unexpected};
use crate::batcher::{Committed, Proposal, Sequence, Submitted};
use crate::content::Content;
use crate::error::BrokerError;
use crate::forward;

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

impl Broker {
    /// Leases messages, waiting for a first one if asked to.
    pub async fn lease(&self, id: Option<RequestId>, options: LeaseOptions) -> Answered<Leases> {
        let command = Command::Lease {
            queue: options.queue,
            count_max: options.count_max,
            lease: options.lease,
            wait: options.wait,
            node: self.0.consensus.node_id(),
        };
        let wait = Duration::from_millis(options.wait.0);
        if !wait.is_zero() {
            self.announced().await?;
        }
        match id {
            Some(id) => self.lease_as(id, command, wait).await,
            None if wait.is_zero() => match self.one(None, command).await? {
                (granted, Reply::Leased(leased)) => Ok((granted, Leases { leased, granted })),
                (_, other) => Err(unexpected(&other)),
            },
            None => {
                let mut own = self.0.lease_ids.borrow();
                match self.lease_as(own.id, command.clone(), wait).await {
                    Err(BrokerError::Rejected(Rejection::RequestForgotten)) => own.renew(),
                    answer => return answer,
                }
                self.lease_as(own.id, command, wait).await
            }
        }
    }

    async fn lease_as(&self, id: RequestId, command: Command, wait: Duration) -> Answered<Leases> {
        let mut waiter = self.dispatch().wait_for_lease(self.scoped_request(id));
        let (position, reply) = match self.one(Some(id), command).await {
            Ok(answered) => answered,
            Err(error) => {
                if !error.may_have_applied() {
                    waiter.settled();
                }
                return Err(error);
            }
        };
        self.dispatch().forget_given_up(self.scoped_request(id));
        match reply {
            Reply::Leased(leased) => {
                waiter.settled();
                let granted = position;
                Ok((position, Leases { leased, granted }))
            }
            Reply::Waiting => {
                let deadline = wait + self.0.limits.request_timeout;
                let mut leadership = self.0.consensus.leadership();
                tokio::select! {
                    biased;
                    answer = waiter.answer() => match answer {
                        Some((granted, leased)) => Ok((position, Leases { leased, granted })),
                        None => Err(BrokerError::Unknown("the request was repeated elsewhere".to_owned())),
                    },
                    // Deliveries would still arrive here, but the client should wait at the leader.
                    _ = leadership.wait_for(|now| !now.leading) => {
                        Err(BrokerError::Unknown("leadership was lost while waiting".to_owned()))
                    }
                    () = tokio::time::sleep(deadline) => {
                        Err(BrokerError::Unknown("no answer in time".to_owned()))
                    }
                }
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Settles each lease independently. Results are in request order.
    pub async fn settle(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
    ) -> Answered<Vec<Result<Settled, Rejection>>> {
        let committed = self.submit_settle(id, settlements).await?.0.answer().await?;
        self.check_retry(id, &committed).await?;
        settled(committed)
    }

    /// The first half of [`settle`](Self::settle). Settlements enter the log in submission order, regardless
    /// of when their responses are awaited.
    pub async fn submit_settle(
        &self,
        id: Option<RequestId>,
        settlements: Vec<Settlement>,
    ) -> Result<SubmittedSettle, BrokerError> {
        check_count("settlements", settlements.len())?;
        self.check_serving()?;
        let requests = vec![self.rights()?.request(id, Command::Settle { settlements })?];
        let proposal = Proposal {
            requests,
            contents: Vec::new(),
        };
        let sequence = Sequence::default();
        let submitted = self.0.batcher.submit(proposal, 0, &sequence, self.deadline());
        Ok(SubmittedSettle(submitted.await?))
    }

    /// The properties and body of a leased message. If they cannot be read, logs a warning and returns None,
    /// and the caller should not deliver the lease: the message is either gone or is redelivered when the
    /// lease expires.
    pub async fn content(&self, leased: &Leased) -> Option<Content> {
        match self.find_content(leased.message, leased.content_bytes).await {
            Ok(content) => Some(content),
            Err(error) => {
                tracing::warn!(message = %leased.message, queue = %leased.queue, %error, "cannot read the content of a leased message; not delivered");
                None
            }
        }
    }

    /// Releases leases that were granted to callers who have stopped waiting.
    pub(crate) async fn release(&self, tokens: Vec<Token>) {
        let settlements = tokens
            .into_iter()
            .map(|token| Settlement {
                token,
                verdict: Verdict::Release,
            })
            .collect();
        let request = Request {
            id: None,
            command: Command::Settle { settlements },
        };
        forward::propose_with_retry(self, request, Duration::from_secs(30)).await;
    }
}

/// Settlements that are in flight.
pub struct SubmittedSettle(Submitted);

impl SubmittedSettle {
    /// Waits until the settlements are applied. Results are in request order.
    pub async fn answer(self) -> Answered<Vec<Result<Settled, Rejection>>> {
        settled(self.0.answer().await?)
    }
}

fn settled(committed: Committed) -> Answered<Vec<Result<Settled, Rejection>>> {
    let (position, outcome) = committed.into_answer();
    match outcome? {
        Reply::Settled(results) => Ok((position, results)),
        other => Err(unexpected(&other)),
    }
}
