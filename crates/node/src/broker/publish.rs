//! Publishes, to a queue or through an exchange.

use quorate_core::MachineVersion;
use quorate_core::command::{Command, Target};
use quorate_core::ids::ShardId;
use quorate_core::outcome::{Rejection, Reply};

use super::{Broker, imports};
use crate::access::Action;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::{Answered, Position};
use crate::common::publication::{Encoder, Encoding, Publication, Publish, Published};
use crate::groups::{Pending, Publisher, RaftGroups, Sender};
use crate::shard::batcher::{Committed, Proposal, Sequence, Submitted};

impl Broker {
    /// Publishes messages and waits until they are applied.
    pub async fn publish(&self, publish: Publish) -> Answered<Published> {
        if let Some(queue) = imports::queue_that_drops(self.groups(), &publish.target) {
            return published(self.clone().publish_within_limit(queue, publish).await?);
        }
        let id = publish.id;
        let encoding = self.encoding_of(std::slice::from_ref(&publish));
        let mut encoder = Encoder::new(&encoding, self.limits());
        let command = Command::Publish(encoder.publish(publish)?);
        published(self.propose_with_contents(id, command, encoder.contents).await?)
    }

    /// Submits publishes for one entry. If routing them all is too much work for one entry, the rest stay in
    /// the iterator. Publishes enter the log in submission order, regardless of when their responses are
    /// awaited. Once a submission fails, all later ones of that publisher fail too.
    pub async fn submit_publishes(
        &self,
        publishes: &mut std::vec::IntoIter<Publish>,
        publisher: &Publisher,
    ) -> Result<SubmittedPublishes, BrokerError> {
        let exchanges = publishes.as_slice().iter().filter_map(|it| it.target.exchange());
        self.declare_for(Action::Write, exchanges).await?;
        // A refused publish ends its stream. Waiting here spares the client's retries that.
        while let Some(id) = publishes
            .as_slice()
            .first()
            .and_then(|it| move_of(self.groups(), it))
        {
            self.groups().wait_for_move(id).await?;
        }
        // Each submission goes either to the root or to shards.
        if publishes
            .as_slice()
            .first()
            .is_some_and(|it| self.requester.is_target_placed(it))
        {
            let pending = Box::pin(self.submit_to_shards(publishes, publisher)).await?;
            if !pending.is_empty() {
                return Ok(SubmittedPublishes(InFlight::InShards(pending)));
            }
        }
        let count = 1 + publishes
            .as_slice()
            .iter()
            .skip(1)
            .take_while(|it| !self.requester.is_target_placed(it) && move_of(self.groups(), it).is_none())
            .count();
        publisher.wait_for_others(self.groups(), ShardId::ROOT).await;
        let alarm = self.requester.member().alarm().await?;
        let rights = self.requester.rights_on_leader()?;
        let encoding = self.encoding_of(publishes.as_slice());
        let mut requests = Vec::with_capacity(publishes.len());
        let mut contents = Vec::with_capacity(publishes.len());
        let mut refused = Vec::with_capacity(publishes.len());
        // A publish that is refused for its work fills the entry, because estimating that has used this node's time.
        let (mut work, mut work_refused) = (0, 0);
        while work + work_refused < self.limits().entry_bytes
            && refused.len() < count
            && let Some(publish) = publishes.next()
        {
            let (id, mut encoder) = (publish.id, Encoder::new(&encoding, self.limits()));
            let admitted = encoder.publish(publish).and_then(|publish| {
                let request = self.requester.request(id, Command::Publish(publish));
                let admitted = self.requester.member().admit(
                    &rights,
                    alarm.as_deref(),
                    &request,
                    &encoder.contents,
                    None,
                );
                if let Err(BrokerError::Invalid { .. }) = admitted {
                    work_refused = self.limits().entry_bytes;
                }
                work += admitted?;
                Ok(request)
            });
            match admitted {
                Ok(request) => {
                    requests.push(request);
                    contents.extend(encoder.contents);
                    refused.push(None);
                }
                Err(error) => refused.push(Some(error)),
            }
        }
        if publishes.len() > 0 {
            tokio::task::yield_now().await;
        }
        let submitted = if requests.is_empty() {
            None
        } else {
            self.requester.member().check_serving()?;
            Some(
                self.root()
                    .batcher
                    .submit(
                        Proposal { requests, contents },
                        work,
                        &publisher.sequence,
                        self.root().deadline(),
                    )
                    .await?,
            )
        };
        let sequence = publisher.sequence.clone();
        Ok(SubmittedPublishes(InFlight::InRoot {
            submitted,
            refused,
            sequence,
        }))
    }

    /// Takes the publishes up to the first that goes to the root. The pipelines keep each shard's publishes in order.
    async fn submit_to_shards(
        &self,
        publishes: &mut std::vec::IntoIter<Publish>,
        publisher: &Publisher,
    ) -> Result<Vec<Result<Pending, BrokerError>>, BrokerError> {
        self.requester.member().check_serving()?;
        let (encoding, mut pending) = (self.encoding_of(publishes.as_slice()), Vec::new());
        while let Some(publish) = publishes
            .as_slice()
            .first()
            .filter(|it| self.requester.is_target_placed(it))
        {
            let (id, mut encoder) = (publish.id, Encoder::new(&encoding, self.limits()));
            let command = encoder.publish(publish.clone());
            let found = async {
                let command = Command::Publish(command?);
                Ok((
                    publisher
                        .route(self.groups(), &command, self.requester.publisher_of(id))
                        .await?,
                    command,
                ))
            };
            pending.push(match found.await {
                // Its target was deleted just now.
                Ok(((ShardId::ROOT, _), _)) => break,
                Ok(((shard, routed), command)) => {
                    let sender = Sender {
                        id,
                        sequence: Some(publisher.sequence.clone()),
                        routed: Some(routed),
                    };
                    self.requester
                        .enqueue(shard, sender, command, encoder.contents)
                        .await
                }
                Err(refused) => Err(refused),
            });
            publishes.next();
        }
        Ok(pending)
    }

    /// Finds the target queues that look at headers, for their dead-letter exchange or to deduplicate. Reads the state only
    /// if a message has headers or a dedup id.
    pub(crate) fn encoding_of(&self, publishes: &[Publish]) -> Encoding {
        let with_headers = publishes.iter().filter_map(|publish| match &publish.target {
            Target::Queue(name) if publish.messages.iter().any(Publication::has_headers) => Some(name),
            _ => None,
        });
        let mut encoding = Encoding {
            routed: with_headers.cloned().collect(),
            ..Encoding::default()
        };
        let mut messages = publishes.iter().flat_map(|publish| &publish.messages);
        if !encoding.routed.is_empty()
            || messages.any(
                |Publication {
                     is_lowest, content, ..
                 }| {
                    *is_lowest || !content.dedup_id.is_empty() || content.has_derivable_headers()
                },
            )
        {
            self.root().consensus.with_state(|state| {
                encoding.ignores_marks = state.machine_version() < MachineVersion::V7;
                encoding.derives_headers = !encoding.ignores_marks;
                let keeps_headers = state.routes_by_header("");
                encoding.routed.retain(|name| {
                    let settings = state.settings(name);
                    // A follower may not have applied its declare yet.
                    settings.is_none_or(|settings| {
                        keeps_headers && settings.dead_letter_exchange.is_some()
                            || settings.dedup_header.is_some()
                    })
                });
            });
        }
        encoding
    }
}

/// The running move that includes the target of a publish.
fn move_of(groups: &RaftGroups, publish: &Publish) -> Option<u64> {
    groups.read_root_if_placed(|state| state.move_of_target(&publish.target, publish.first_key()))?
}

/// Publishes that are in flight.
pub struct SubmittedPublishes(InFlight);

enum InFlight {
    InRoot {
        /// None if every one was refused.
        submitted: Option<Submitted>,
        /// One item per publish: the error if it was refused before submission.
        refused: Vec<Option<BrokerError>>,
        sequence: Sequence,
    },
    InShards(Vec<Result<Pending, BrokerError>>),
}

impl SubmittedPublishes {
    /// Waits until the publishes are applied. Results are in request order.
    pub async fn answer(self) -> Result<Vec<Answered<Published>>, BrokerError> {
        match self.0 {
            InFlight::InRoot {
                submitted: None,
                refused,
                ..
            } => Ok(answers(None, refused)),
            InFlight::InRoot {
                submitted: Some(submitted),
                refused,
                sequence,
            } => {
                let committed = submitted.answer().await?;
                // The client repeats it, and no later one may overtake it.
                if let Some(Err(moving)) = committed
                    .outcomes
                    .iter()
                    .find(|it| matches!(it, Err(Rejection::Moving(_))))
                {
                    sequence.fail();
                    return Err(moving.clone().into());
                }
                Ok(answers(Some(committed), refused))
            }
            InFlight::InShards(pending) => {
                let mut answers = Vec::with_capacity(pending.len());
                for pending in pending {
                    answers.push(async { published(pending?.with_position().await?) }.await);
                }
                Ok(answers)
            }
        }
    }
}

pub(crate) fn published((position, reply): (Position, Reply)) -> Answered<Published> {
    match reply {
        Reply::Published(published) => Ok((position, published.into())),
        other => Err(unexpected(&other)),
    }
}

/// Merges the outcomes of the submitted publishes with the errors of those that were refused before.
fn answers(committed: Option<Committed>, refused: Vec<Option<BrokerError>>) -> Vec<Answered<Published>> {
    let mut answers = committed.into_iter().flat_map(Committed::into_answers);
    let answer = |refused: Option<BrokerError>| {
        if let Some(error) = refused {
            return Err(error);
        }
        let (position, outcome) = answers.next().expect("an outcome for each request");
        published((position, outcome?))
    };
    refused.into_iter().map(answer).collect()
}
