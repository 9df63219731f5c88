//! Publishes, to a queue or through an exchange.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::MachineVersion;
use quorate_core::command::{self, Command, NewMessage, RoutingFields, Target};
use quorate_core::ids::{MessageId, Millis, QueueName, RequestId, ShardId, Timestamp};
use quorate_core::limits::PRIORITY_MAX;
use quorate_core::outcome::{self, Duplicate, Rejection, Reply};

use super::{Answered, Broker, Position, Publisher, check_count, unexpected};
use crate::access::Action;
use crate::config::{COMMAND_BYTES_MAX, Limits};
use crate::content::Content;
use crate::error::BrokerError;
use crate::pipeline::{Pending, Sender};
use crate::shard::batcher::{Committed, Proposal, Sequence, Submitted};
use crate::shard::work;

/// One message of a publish.
#[derive(Clone, Debug, Default)]
pub struct Publication {
    /// Headers, body and the other properties that a consumer sees. The exchange is overwritten with the
    /// publish's, except in an [import](Target::Import).
    pub content: Content,
    /// Delay before the first delivery.
    pub delay: Millis,
    /// Earliest delivery time; zero = now. If a delay is also set, the later time applies.
    pub deliver_at: Timestamp,
    /// Time to live. Zero = the queue's TTL.
    pub ttl: Millis,
    /// The values that exchanges route by instead of, or beside, the text of the headers.
    pub typed_headers: BTreeMap<String, String>,
}

/// A publish with its request id.
#[derive(Clone, Debug)]
pub struct Publish {
    /// Makes the publish safe to retry.
    pub id: Option<RequestId>,
    /// The queue or exchange.
    pub target: Target,
    /// All are accepted or none.
    pub messages: Vec<Publication>,
}

/// The result of a publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// Message ids in order. A duplicate has the id of the original.
    pub ids: Vec<MessageId>,
    /// Zero-based indexes of the messages that matched no binding.
    pub unroutable: Vec<u32>,
    /// The messages that were deduplicated, in order.
    pub duplicates: Vec<Duplicate>,
}

impl Broker {
    /// Publishes messages and waits until they are applied.
    pub async fn publish(&self, publish: Publish) -> Answered<Published> {
        let id = publish.id;
        let routed = self.queues_that_route(std::slice::from_ref(&publish));
        let mut encoder = Encoder::new(&routed, self.limits());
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
        while let Some(id) = publishes.as_slice().first().and_then(|it| self.move_of(it)) {
            self.wait_for_move(id).await?;
        }
        // Each submission goes either to the root or to shards.
        if publishes
            .as_slice()
            .first()
            .is_some_and(|it| self.goes_to_shard(it))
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
            .take_while(|it| !self.goes_to_shard(it) && self.move_of(it).is_none())
            .count();
        publisher.wait_for_others(self, ShardId::ROOT).await;
        let alarm = self.alarm().await?;
        let rights = self.rights_on_leader()?;
        let routed = self.queues_that_route(publishes.as_slice());
        let mut requests = Vec::with_capacity(publishes.len());
        let mut contents = Vec::with_capacity(publishes.len());
        let mut refused = Vec::with_capacity(publishes.len());
        // Refused publishes count too, because estimating their work has used this node's time.
        let (mut work, mut work_refused) = (0, 0);
        while work + work_refused < self.node.limits.entry_bytes
            && refused.len() < count
            && let Some(publish) = publishes.next()
        {
            let id = publish.id;
            let mut encoder = Encoder::new(&routed, self.limits());
            let checked = self
                .check_alarm(
                    alarm.as_deref(),
                    alarm.as_ref().and(id).map(|id| self.scoped_request(id)),
                )
                .and_then(|()| {
                    let request = rights.request(id, Command::Publish(encoder.publish(publish)?))?;
                    work += work::weight(self.consensus(), &request.command)
                        .inspect_err(|_| work_refused = self.node.limits.entry_bytes)?;
                    Ok(request)
                });
            match checked {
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
            self.check_serving()?;
            Some(
                self.shard()
                    .batcher
                    .submit(
                        Proposal { requests, contents },
                        work,
                        &publisher.sequence,
                        self.deadline(),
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
        self.check_serving()?;
        let (routed, mut pending) = (self.queues_that_route(publishes.as_slice()), Vec::new());
        while let Some(publish) = publishes.as_slice().first().filter(|it| self.goes_to_shard(it)) {
            let (id, mut encoder) = (publish.id, Encoder::new(&routed, self.limits()));
            let command = encoder.publish(publish.clone());
            let found = async {
                let command = Command::Publish(command?);
                Ok((
                    publisher.route(self, &command, self.publisher_of(id)).await?,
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
                    self.enqueue(shard, sender, command, encoder.contents).await
                }
                Err(refused) => Err(refused),
            });
            publishes.next();
        }
        Ok(pending)
    }

    fn goes_to_shard(&self, publish: &Publish) -> bool {
        self.is_target_placed(&publish.target, publish.first_key())
    }

    /// The running move that includes the target of a publish.
    fn move_of(&self, publish: &Publish) -> Option<u64> {
        self.look_for_placement(|state| state.move_of_target(&publish.target, publish.first_key()))?
    }

    /// The target queues that look at headers, for their dead-letter exchange or to deduplicate. Reads the state only
    /// if a message has headers.
    pub(crate) fn queues_that_route(&self, publishes: &[Publish]) -> BTreeSet<QueueName> {
        let with_headers = publishes.iter().filter_map(|publish| match &publish.target {
            Target::Queue(name) if publish.messages.iter().any(Publication::has_headers) => Some(name),
            _ => None,
        });
        let mut queues: BTreeSet<QueueName> = with_headers.cloned().collect();
        if !queues.is_empty() {
            self.consensus().with_state(|state| {
                let keeps_headers =
                    state.machine_version() < MachineVersion::V4 || state.routes_by_header("");
                queues.retain(|name| {
                    let settings = state.settings(name);
                    // A follower may not have applied its declare yet.
                    settings.is_none_or(|settings| {
                        keeps_headers && settings.dead_letter_exchange.is_some()
                            || settings.dedup_header.is_some()
                    })
                });
            });
        }
        queues
    }
}

impl Publish {
    fn first_key(&self) -> &str {
        self.messages.first().map_or("", |it| &it.content.routing_key)
    }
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

fn published((position, reply): (Position, Reply)) -> Answered<Published> {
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

impl From<outcome::Published> for Published {
    fn from(published: outcome::Published) -> Self {
        let outcome::Published {
            first,
            count,
            unroutable,
            duplicates,
        } = published;
        let id = |place| MessageId {
            index: first.index,
            number: first.number + place,
        };
        let mut ids: Vec<MessageId> = (0..count).map(id).collect();
        for duplicate in &duplicates {
            ids[duplicate.place as usize] = duplicate.first;
        }
        Self {
            ids,
            unroutable,
            duplicates,
        }
    }
}

/// Encodes the messages of one command for the log, and enforces the command's limits.
pub(crate) struct Encoder<'a> {
    /// Queues whose messages need their headers in the state, for dead-letter routing.
    routed: &'a BTreeSet<QueueName>,
    pub(crate) contents: Vec<Bytes>,
    bytes: usize,
    body_bytes_max: usize,
}

impl<'a> Encoder<'a> {
    pub(crate) fn new(routed: &'a BTreeSet<QueueName>, limits: &Limits) -> Self {
        Self {
            routed,
            contents: Vec::new(),
            bytes: 0,
            body_bytes_max: limits.body_bytes,
        }
    }

    /// Encodes one publish of the command, and appends its contents.
    pub(crate) fn publish(&mut self, publish: Publish) -> Result<command::Publish, BrokerError> {
        let Publish { target, messages, .. } = publish;
        check_count("messages", messages.len())?;
        check_count("messages", self.contents.len() + messages.len())?;
        let exchange = target.exchange().map(ToString::to_string).unwrap_or_default();
        let is_import = matches!(target, Target::Import(_));
        let with_headers =
            !is_import && !matches!(&target, Target::Queue(name) if !self.routed.contains(name));
        self.contents.reserve(messages.len());
        let mut encoded = Vec::with_capacity(messages.len());
        for mut publication in messages {
            if !is_import {
                publication.content.exchange.clone_from(&exchange);
                publication.content.extra_keys = target.extra_keys().unwrap_or_default().to_vec();
            }
            encoded.push(self.message(publication, with_headers)?);
        }
        Ok(command::Publish {
            target,
            messages: encoded,
        })
    }

    fn message(&mut self, publication: Publication, with_headers: bool) -> Result<NewMessage, BrokerError> {
        let (bytes, limit) = (publication.content.body.len(), self.body_bytes_max);
        if bytes > limit {
            return Err(BrokerError::MessageTooLarge { bytes, limit });
        }
        if with_headers {
            // Before they are copied.
            publication.content.check_headers()?;
        }
        let mut routing_fields = publication.content.routing_fields(with_headers);
        if with_headers && !publication.typed_headers.is_empty() {
            routing_fields
                .get_or_insert_default()
                .headers
                .extend(publication.typed_headers);
        }
        let priority = publication.content.priority;
        self.bytes += publication.content.body.len() + publication.content.headers_bytes();
        self.contents.push(publication.content.encode()?);
        if self.bytes > COMMAND_BYTES_MAX && self.contents.len() > 1 {
            let problem = format!(
                "bodies and headers together have at most {COMMAND_BYTES_MAX} bytes, not {} or more",
                self.bytes
            );
            return Err(BrokerError::Invalid {
                field: "messages",
                problem,
            });
        }
        Ok(NewMessage {
            delay: publication.delay,
            deliver_at: publication.deliver_at,
            ttl: publication.ttl,
            priority,
            routing_fields,
        })
    }
}

impl Publication {
    /// Checks the priority of a message from a protocol other than AMQP.
    ///
    /// # Errors
    ///
    /// If it is out of range.
    pub fn priority(priority: u32) -> Result<u8, BrokerError> {
        let checked = u8::try_from(priority)
            .ok()
            .filter(|priority| *priority <= PRIORITY_MAX);
        checked.ok_or_else(|| BrokerError::Invalid {
            field: "priority",
            problem: format!("0 to {PRIORITY_MAX}, not {priority}"),
        })
    }

    /// About the bytes of memory that its headers take. A command that routes by them keeps as much until it is applied.
    #[must_use]
    pub fn headers_memory_bytes(&self) -> usize {
        /// The first node of a map, and an entry with the allocations of its two strings.
        const MAP_BYTES: usize = 544;
        const ENTRY_BYTES: usize = 96;
        let of = |headers: &BTreeMap<String, String>| {
            let entries = headers
                .iter()
                .map(|(name, value)| ENTRY_BYTES + name.len() + value.len());
            entries.sum::<usize>() + if headers.is_empty() { 0 } else { MAP_BYTES }
        };
        of(&self.content.headers) + of(&self.typed_headers)
    }

    fn has_headers(&self) -> bool {
        !self.content.headers.is_empty() || !self.typed_headers.is_empty()
    }
}

impl Content {
    /// The routing fields that the state machine needs, or None if all are empty.
    fn routing_fields(&self, with_headers: bool) -> Option<Box<RoutingFields>> {
        let with_headers = with_headers && !self.headers.is_empty();
        let texts = [&self.routing_key, &self.group, &self.dedup_id];
        if !with_headers && texts.iter().all(|text| text.is_empty()) {
            return None;
        }
        Some(Box::new(RoutingFields {
            routing_key: self.routing_key.clone(),
            group: self.group.clone(),
            dedup_id: self.dedup_id.clone(),
            headers: if with_headers {
                self.headers.clone()
            } else {
                Default::default()
            },
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_core::ids::ExchangeName;
    use quorate_core::outcome::MessageState;

    use super::*;
    use crate::config::BODY_BYTES_MAX;

    fn queue(name: &str) -> QueueName {
        QueueName::new(name).unwrap()
    }

    fn publish(target: Target, contents: Vec<Content>) -> Publish {
        let publication = |content| Publication {
            content,
            ..Publication::default()
        };
        Publish {
            id: None,
            target,
            messages: contents.into_iter().map(publication).collect(),
        }
    }

    fn with_header() -> Content {
        Content {
            headers: BTreeMap::from([("kind".to_owned(), "report".to_owned())]),
            ..Content::default()
        }
    }

    fn routing_fields(target: Target, content: Content, routed: &[&str]) -> Option<Box<RoutingFields>> {
        let routed = routed.iter().map(|name| queue(name)).collect();
        let publish = Encoder::new(&routed, &Limits::default())
            .publish(publish(target, vec![content]))
            .unwrap();
        publish.messages[0].routing_fields.clone()
    }

    #[test]
    fn a_plain_message_has_no_labels() {
        assert_eq!(
            routing_fields(Target::Queue(queue("q")), Content::default(), &[]),
            None
        );
        assert_eq!(
            routing_fields(Target::Queue(queue("q")), with_header(), &["other"]),
            None
        );
    }

    #[test]
    fn headers_are_labels_where_an_exchange_may_look_at_them() {
        let exchange = Target::Exchange {
            name: ExchangeName::new("x").unwrap(),
            mandatory: false,
        };
        let headers = with_header().headers;
        assert_eq!(
            routing_fields(exchange, with_header(), &[]).unwrap().headers,
            headers
        );
        let to_queue = routing_fields(Target::Queue(queue("q")), with_header(), &["q"]);
        assert_eq!(to_queue.unwrap().headers, headers);
    }

    #[test]
    fn the_content_names_the_exchange_of_the_publish() {
        let target = Target::Exchange {
            name: ExchangeName::new("x").unwrap(),
            mandatory: true,
        };
        let none = BTreeSet::new();
        let mut encoder = Encoder::new(&none, &Limits::default());
        let forged = Content {
            exchange: "other".to_owned(),
            ..Content::default()
        };
        encoder.publish(publish(target, vec![forged])).unwrap();
        assert_eq!(Content::decode(&encoder.contents[0]).unwrap().exchange, "x");
    }

    #[test]
    fn a_command_has_so_many_messages_and_bytes_over_all_its_publishes() {
        let none = BTreeSet::new();
        let mut encoder = Encoder::new(&none, &Limits::default());
        let many = |count| publish(Target::Queue(queue("q")), vec![Content::default(); count]);
        assert!(encoder.publish(many(0)).is_err());
        encoder.publish(many(4_000)).unwrap();
        let error = encoder.publish(many(97)).unwrap_err();
        assert!(
            error.to_string().contains("messages: 1 to 4096, not 4097"),
            "{error}"
        );

        let mut encoder = Encoder::new(&none, &Limits::default());
        let large = Content {
            body: Bytes::from(vec![0; BODY_BYTES_MAX]),
            ..Content::default()
        };
        let large = |count| publish(Target::Queue(queue("q")), vec![large.clone(); count]);
        encoder.publish(large(1)).unwrap();
        let error = encoder.publish(large(1)).unwrap_err();
        assert!(error.to_string().contains("at most 16842752 bytes"), "{error}");
    }

    #[test]
    fn a_body_above_the_limit_of_the_node_is_refused() {
        let limits = Limits {
            body_bytes: 3,
            ..Limits::default()
        };
        let encode = |body: &'static str| {
            let content = Content {
                body: body.into(),
                ..Content::default()
            };
            let publish = publish(Target::Queue(queue("q")), vec![content]);
            Encoder::new(&BTreeSet::new(), &limits).publish(publish)
        };
        encode("abc").unwrap();
        assert_eq!(
            encode("abcd").unwrap_err().to_string(),
            "the message has 4 bytes, the limit is 3"
        );
    }

    #[test]
    fn a_duplicate_is_answered_with_the_id_of_the_first() {
        let id = |index, number| MessageId { index, number };
        let duplicate = Duplicate {
            place: 1,
            first: id(3, 7),
            state: MessageState::Ready,
        };
        let published = Published::from(outcome::Published {
            first: id(9, 2),
            count: 3,
            unroutable: vec![2],
            duplicates: vec![duplicate],
        });
        assert_eq!(published.ids, [id(9, 2), id(3, 7), id(9, 4)]);
    }
}
