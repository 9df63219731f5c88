//! Publishing, in two phases: plan, then execute.
//!
//! The *plan* validates everything and changes nothing. It either maps each message to queues that have capacity for
//! it, or rejects the publish. Executing a plan cannot fail, provided that nothing happens in between except other
//! plans that share its reservations ([`Reservations`]). Several publishes can therefore be planned together before any
//! of them is executed.
//!
//! A publish is refused if one of its queues is full. An *offer* goes to the other queues all the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::command::{DEFAULT_EXCHANGE, NewMessage, Publish, RoutingFields, Target};
use crate::effect::DeadReason;
use crate::event::{Change, Event};
use crate::exchange::{ExchangeId, Flow, NO_HEADERS, Routed, check_header_bytes, check_routing_key};
use crate::ids::{ExchangeName, MessageId, QueueId, QueueName, Timestamp};
use crate::legacy::{OldRule, Rules};
use crate::limits;
use crate::machine::state_machine::StateMachine;
use crate::message::contents::ContentRef;
use crate::message::dead_letter::{Fields, RoutingInfo};
use crate::message::dedup::DedupHits;
use crate::message::dedup::id::{DedupId, dedup_id_without_marks};
use crate::outcome::{Duplicate, Outcome, Published, Rejection, Replacement, Reply};
use crate::queue::capacity::{Evictions, Reservations};
use crate::queue::{Extra, Flags, Record, State, Tally, check_label, check_span, invalid};
use crate::stream::Letter;

/// A validated publish, with the destination of every message.
#[derive(Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) messages: &'a [NewMessage],
    /// The exchange it is published to.
    pub(crate) exchange: Option<&'a ExchangeName>,
    /// Of each message, beside its own.
    extra_keys: &'a [String],
    /// Lengths in bytes, one for each message.
    contents: &'a [u32],
    /// For each content of the entry, the bytes before its body.
    properties_bytes: Option<Arc<[u32]>>,
    /// Number of the first content in the entry.
    first: u32,
    routes: Routes,
    /// By place in the publish; these go nowhere.
    unroutable: Vec<u32>,
    /// What came through each exchange.
    flows: BTreeMap<ExchangeId, Flow>,
    /// In order; these go nowhere.
    pub(crate) duplicates: Vec<Duplicate>,
    /// The deduplication results.
    pub(crate) dedup_hits: DedupHits,
    /// The queues in which its messages [replace](crate::message::dedup) others, each with the capacity that is needed beyond those.
    pub(crate) replacing: BTreeMap<QueueId, Tally>,
    /// The full queues, which dead-letter these messages at once.
    overflowing: BTreeSet<QueueId>,
    /// Its target is that of an import or a replay.
    is_import: bool,
    /// Of [`Target::Replayed`].
    replay: Option<(QueueId, &'a BTreeMap<u32, Letter>)>,
}

/// Where the messages of a plan go.
#[derive(Debug)]
enum Routes {
    /// All that are no duplicates go to one queue: nothing is kept of each.
    One(QueueId),
    /// By queue, and for each by place in the publish.
    Many(Vec<(QueueId, u32)>),
}

/// What the copies of one message have in common.
#[derive(Default)]
struct Copies {
    /// How many there are of each message; empty if there is one of each.
    counts: Vec<u32>,
    /// Of those that are kept.
    fields: BTreeMap<u32, Arc<Fields>>,
    /// In their place under `OldRule::RoutingInfoInRecords`.
    routing_infos: BTreeMap<u32, Arc<RoutingInfo>>,
    /// Those that entered a full queue.
    overflowed: Vec<(QueueId, u64)>,
    /// Further references to shared contents, because a later message of the plan may remove a copy before the others have entered.
    pinned: Vec<ContentRef>,
    /// By place: the message that it has replaced in the first queue where it did.
    replaced: BTreeMap<u32, MessageId>,
}

impl StateMachine {
    /// `first` is the number of the first message's content in the entry.
    pub(crate) fn publish(
        &mut self,
        publish: &Publish,
        first: u32,
        contents: &[u32],
    ) -> Result<Published, Rejection> {
        self.measure_quotas();
        let plan = self.plan_publish(publish, first, contents, &mut Reservations::default())?;
        Ok(self.carry_out_alone(&plan))
    }

    /// The queues that a publish would enter if they had capacity.
    pub(crate) fn destinations(
        &self,
        publish: &Publish,
        first: u32,
        contents: &[u32],
    ) -> Result<Vec<QueueId>, Rejection> {
        let plan = self.route_publish(publish, first, contents, &mut Reservations::default())?;
        Ok(plan.needs().map(|(queue, _)| queue).collect())
    }

    /// The queues whose bytes a publish would raise. A duplicate, a cancel and a replacement of at least its size raise none, nor
    /// does any message in a stream at its limit. Empty if the publish would be refused.
    #[must_use]
    pub fn queues_grown_by(&self, publish: &Publish, contents: &[u32]) -> Vec<&QueueName> {
        let plan = self.route_publish(publish, 0, contents, &mut Reservations::default());
        let needs = plan
            .iter()
            .flat_map(Plan::needs)
            .filter(|(_, more)| more.bytes > 0);
        let queues = needs.map(|(queue, _)| self.existing_queue(queue));
        let growing = queues.filter(|queue| queue.stream_room() != Some(0));
        growing.map(|queue| &queue.head.name).collect()
    }

    /// Whether a queue has neither a length limit nor a byte quota. With one, it may have room for only some messages of a publish.
    #[must_use]
    pub fn is_unlimited(&self, queue: &QueueName) -> bool {
        let settings = self.settings(queue);
        settings.is_some_and(|settings| {
            !settings.limits_length() && !self.counts_toward_byte_quota(queue, settings)
        })
    }

    /// See [`Command::Offer`](crate::command::Command::Offer).
    pub(crate) fn offer(&mut self, publish: &Publish, first: u32, contents: &[u32]) -> Outcome {
        match self.publish(publish, first, contents) {
            Err(full @ Rejection::QueueFull { .. }) => {
                self.publish_beside_full_queues(publish, first, contents, full)
            }
            Err(Rejection::QueueNotFound(queue)) => {
                let exchange = ExchangeName::join(queue.vhost(), DEFAULT_EXCHANGE).ok();
                let name = exchange.filter(|name| self.exchanges.names.contains_key(name));
                let name = name.ok_or(Rejection::QueueNotFound(queue))?;
                let target = Target::Exchange {
                    name,
                    mandatory: false,
                };
                let messages = publish.messages.clone();
                self.publish(&Publish { target, messages }, first, contents)
                    .map(Reply::Published)
            }
            outcome => outcome.map(Reply::Published),
        }
    }

    /// Publishes to the queues that have capacity, and through the dead-letter targets of the others that ask for it.
    /// If there are none of either, the result is `full`.
    fn publish_beside_full_queues(
        &mut self,
        publish: &Publish,
        first: u32,
        contents: &[u32],
        full: Rejection,
    ) -> Outcome {
        let reservations = &mut Reservations::default();
        let mut plan = self.route_publish(publish, first, contents, reservations)?;
        plan.needs()
            .try_for_each(|(queue, _)| self.check_takes_messages(queue))?;
        let is_full =
            |(queue, more): &(QueueId, Tally)| self.check_capacity(*queue, *more, reservations).is_err();
        let (dead_lettering, refusing): (BTreeSet<_>, BTreeSet<_>) = (plan.needs().filter(is_full))
            .map(|(queue, _)| queue)
            .partition(|queue| self.existing_queue(*queue).head.settings.dead_letter_overflow);
        // An exchange that remembered the id would drop the publisher's retry.
        if plan.needs().count() == refusing.len() || plan.dedup_hits.exchange.is_some() {
            return Err(full);
        }
        if let Routes::Many(routes) = &mut plan.routes {
            routes.retain(|(queue, _)| !refusing.contains(queue));
        }
        self.check_byte_quotas(plan.needs(), reservations)?;
        plan.overflowing = dead_lettering;
        plan.replacing
            .retain(|queue, _| !plan.overflowing.contains(queue));
        Ok(Reply::Overflowed(self.carry_out_alone(&plan)))
    }

    fn carry_out_alone(&mut self, plan: &Plan<'_>) -> Published {
        let mut evictions = Evictions::default();
        if let Routes::Many(_) = plan.routes {
            evictions.reserved = plan.needs().collect();
        }
        self.carry_out(plan, &mut evictions)
    }

    /// Plans a publish on top of the reservations in `reservations`.
    pub(crate) fn plan_publish<'a>(
        &self,
        publish: &'a Publish,
        first: u32,
        contents: &'a [u32],
        reservations: &mut Reservations,
    ) -> Result<Plan<'a>, Rejection> {
        let plan = self.route_publish(publish, first, contents, reservations)?;
        plan.needs()
            .try_for_each(|(queue, more)| self.check_capacity(queue, more, reservations))?;
        if plan.is_import {
            (plan.needs()).try_for_each(|(queue, more)| self.check_drops_nothing(queue, more))?;
        }
        self.check_byte_quotas(plan.needs(), reservations)?;
        Ok(plan)
    }

    /// Takes the capacity that a plan needs from later plans.
    pub(crate) fn reserve(&self, plan: &Plan<'_>, reservations: &mut Reservations) {
        for (queue, more) in plan.needs() {
            reservations.claim(queue, more);
            self.reserve_for_quotas(reservations, queue, more.bytes.cast_signed());
        }
    }

    /// The plan of a publish without its duplicates, before capacity is checked.
    fn route_publish<'a>(
        &self,
        publish: &'a Publish,
        first: u32,
        contents: &'a [u32],
        reservations: &mut Reservations,
    ) -> Result<Plan<'a>, Rejection> {
        self.check_messages(&publish.messages, contents)?;
        self.check_routes_are_here(publish)?;
        let mut plan = Plan {
            messages: &publish.messages,
            exchange: None,
            extra_keys: publish.target.extra_keys().unwrap_or_default(),
            contents,
            properties_bytes: self.properties_bytes.clone(),
            first,
            routes: Routes::Many(Vec::new()),
            unroutable: Vec::new(),
            flows: BTreeMap::new(),
            duplicates: Vec::new(),
            dedup_hits: DedupHits::default(),
            replacing: BTreeMap::new(),
            overflowing: BTreeSet::new(),
            is_import: matches!(
                publish.target,
                Target::Import(_) | Target::Replay(_) | Target::Replayed { .. }
            ),
            replay: match &publish.target {
                Target::Replayed { source, letters, .. } => Some((*source, letters)),
                _ => None,
            },
        };
        match &publish.target {
            Target::Queue(name)
            | Target::Import(name)
            | Target::Replay(name)
            | Target::Replayed { queue: name, .. } => {
                let queue = self.queue_id(name)?;
                self.check_not_delayed(queue, &publish.messages)?;
                plan.routes = Routes::One(queue);
            }
            Target::Exchange { name, mandatory } => self.route_all(&mut plan, name, *mandatory)?,
            Target::ExchangeWithKeys { name, extra_keys } => {
                check_extra_keys(extra_keys)?;
                self.route_all(&mut plan, name, false)?;
            }
        }
        self.deduplicate(&mut plan, &mut reservations.pending_ids);
        if !plan.is_import {
            self.plan_replacements(&mut plan, &mut reservations.pending_ids.replacements)?;
        }
        Ok(plan)
    }

    /// Finds the queues of all messages.
    fn route_all<'a>(
        &self,
        plan: &mut Plan<'a>,
        name: &'a ExchangeName,
        mandatory: bool,
    ) -> Result<(), Rejection> {
        let exchange = self.exchanges.id(name)?;
        plan.exchange = Some(name);
        let mut routed = Routed::default();
        let mut routes = Vec::new();
        for (place, message) in (0..).zip(plan.messages) {
            self.route_new(exchange, message, plan.extra_keys, &mut routed);
            if routed.is_cut_short {
                let max = limits::ROUTE_STEPS_MAX;
                return Err(Rejection::LimitExceeded(format!(
                    "{max} steps to route one message"
                )));
            }
            if self.is_unroutable(exchange, message, mandatory, &mut routed) {
                if mandatory {
                    let key = message
                        .routing_fields
                        .as_deref()
                        .map_or("", |routing_fields| &routing_fields.routing_key);
                    let (exchange, routing_key) = (name.clone(), key.to_owned());
                    return Err(Rejection::Unroutable {
                        exchange,
                        routing_key,
                    });
                }
                plan.unroutable.push(place);
            }
            routes.extend(routed.queues.iter().map(|queue| (*queue, place)));
            if routes.len() > limits::ROUTES_PER_PUBLISH_MAX {
                let max = limits::ROUTES_PER_PUBLISH_MAX;
                return Err(Rejection::LimitExceeded(format!("{max} messages by one publish")));
            }
        }
        routes.sort_unstable();
        plan.routes = Routes::Many(routes);
        plan.flows = routed.flows;
        Ok(())
    }

    /// Executes a plan. `evictions` has the capacity reserved for this and any other pending plans.
    pub(crate) fn carry_out(&mut self, plan: &Plan<'_>, evictions: &mut Evictions) -> Published {
        let mut copies = Copies::default();
        match &plan.routes {
            Routes::One(queue) => self.enter(plan, *queue, plan.taken(), &mut copies, evictions),
            Routes::Many(routes) => {
                copies = Copies::of(plan, routes);
                for routes in by_queue(routes) {
                    let places = routes.iter().map(|(_, place)| *place);
                    self.enter(plan, routes[0].0, places, &mut copies, evictions);
                }
            }
        }
        // Only now, because a copy that is dropped before the others are counted would take their content along.
        for (queue, position) in copies.overflowed {
            if self
                .existing_queue(queue)
                .records
                .get(position)
                .is_some_and(|record| !matches!(record.state, State::Dead { .. }))
            {
                self.dead_letter(queue, position, DeadReason::DroppedByLimit, evictions);
            }
        }
        for content in copies.pinned {
            self.drop_content(content);
        }
        self.count_flows(&plan.flows);
        self.record_dedup_hits(plan);
        if !plan.unroutable.is_empty() {
            self.emit_unroutable_events(plan);
        }
        plan.published(self.index, copies.replaced)
    }

    fn emit_unroutable_events(&mut self, plan: &Plan<'_>) {
        if self.rules.has(OldRule::UnroutableIsSilent) {
            return;
        }
        let exchange = plan.exchange.expect("only an exchange leaves messages unrouted");
        let queue = QueueId(self.exchanges.names[exchange].0);
        let queue_name = QueueName::join(exchange.vhost(), exchange.as_str()).expect("names have one syntax");
        for place in &plan.unroutable {
            let fields = plan.messages[*place as usize].routing_fields.as_deref();
            let (routing_key, dedup_id) = fields.map_or_else(Default::default, |fields| {
                (
                    fields.routing_key.clone(),
                    dedup_id_without_marks(&fields.dedup_id).to_owned(),
                )
            });
            self.events.push(Event {
                message: plan.id(self.index, *place),
                queue,
                queue_name: queue_name.clone(),
                change: Change::Unroutable {
                    routing_key,
                    dedup_id,
                },
            });
        }
    }

    /// Messages enter a queue by a publish.
    fn enter(
        &mut self,
        plan: &Plan<'_>,
        queue: QueueId,
        places: impl Iterator<Item = u32> + Clone,
        copies: &mut Copies,
        evictions: &mut Evictions,
    ) {
        let more: Tally = places.clone().map(|place| plan.tally(place)).sum();
        if more.count == 0 {
            return;
        }
        let overflows = plan.overflowing.contains(&queue);
        let replacing = plan.replacing.get(&queue).copied();
        let more = replacing.unwrap_or(more);
        if !overflows && replacing.is_none() {
            self.evict_to_fit(queue, more, evictions);
        }
        evictions.release(queue, more);
        self.count_for_quotas(queue, more.bytes);
        let has_exchange = self
            .existing_queue(queue)
            .head
            .settings
            .dead_letter_exchange
            .is_some();
        let addressed = has_exchange && self.rules.has(OldRule::RoutingInfoInRecords);
        for place in places {
            let message = &plan.messages[place as usize];
            let mut record = self.new_record(queue, plan, place);
            if !overflows {
                self.note_publish(queue, &mut record, plan, place);
            }
            if replacing.is_some() && message.is_cancel() {
                copies.note_replaced(place, self.apply_cancel(queue, &record));
                continue;
            }
            let predecessors =
                replacing.map(|_| self.make_room_for(queue, &mut record, message.group(), evictions));
            copies.note_replaced(place, predecessors.as_ref().and_then(|found| found.newest));
            let is_hurried = replacing.is_some() && self.limit_delay(queue, &mut record, message.ttl);
            if message.is_cancel() && self.passes_cancels_on(queue) {
                record.succession_mut().is_cancel = true;
            }
            if addressed && let Some(routing_info) = copies.routing_info(self, plan, place) {
                record.extra_mut().routing_info = Some(routing_info);
                if !self.rules.has(OldRule::DeathHeadersIgnored) {
                    record.extra_mut().exchange = plan.exchange.cloned();
                }
            }
            if addressed && !plan.extra_keys.is_empty() {
                record.history_mut().extra_keys = plan.extra_keys.to_vec();
            }
            if let Some(letter) = plan.replay.and_then(|(_, letters)| letters.get(&place)) {
                letter.give_to(&mut record, self.wall_offset, self.rules);
            }
            if copies.is_shared(place) {
                record.flags.set_shared(true);
                self.shared.count(record.content());
                if !plan.replacing.is_empty() {
                    self.shared.count(record.content());
                    copies.pinned.push(record.content());
                }
            }
            let published = Change::Published {
                exchange: plan.exchange.cloned(),
                delayed_until: match record.state {
                    State::Delayed { until } if !self.existing_queue(queue).head.settings.is_stream() => {
                        Some(until)
                    }
                    _ => None,
                },
                dedup_id: record.published_dedup_id().to_owned(),
            };
            self.emit_event(queue, record.id, published);
            let Some(position) = self.insert_successor(queue, record, message.group(), predecessors.as_ref())
            else {
                continue;
            };
            if plan.replay.is_some_and(|(source, _)| source == queue) {
                self.mark_replayed(queue, position);
            }
            if has_exchange && !addressed && !plan.is_import {
                let fields = copies.fields(self, plan, place);
                self.keep_fields(queue, position, &fields);
            }
            if !is_hurried {
                self.note_delivery_time(queue, position, message.deliver_at, self.now.after(message.delay));
            }
            if overflows {
                copies.overflowed.push((queue, position));
            }
        }
    }

    fn new_record(&self, queue: QueueId, plan: &Plan<'_>, place: u32) -> Record {
        let message = &plan.messages[place as usize];
        let due = self.due(message);
        Record {
            id: plan.id(self.index, place),
            content_bytes: plan.contents[place as usize],
            properties_bytes: plan.properties_bytes(place),
            group: 0,
            failures: 0,
            priority: message.priority,
            flags: Flags::new(message.is_lowest),
            grants: 0,
            published_at: self.now,
            expires_at: self.life_end(queue, due.unwrap_or(self.now), message.ttl),
            state: due.map_or(State::Ready, |until| State::Delayed { until }),
            extra: plan.extra(message),
        }
    }

    /// When a new message becomes ready, if not at once.
    pub(crate) fn due(&self, message: &NewMessage) -> Option<Timestamp> {
        let until = self
            .now
            .after(message.delay)
            .max(self.wall_offset.to_cluster(message.deliver_at));
        (until > self.now).then_some(until)
    }

    /// Every message is within its bounds, and has a content.
    pub(crate) fn check_messages(&self, messages: &[NewMessage], contents: &[u32]) -> Result<(), Rejection> {
        let count = messages.len();
        if count == 0 || count > limits::PUBLISH_MESSAGES_MAX {
            let problem = format!("1 to {}, not {count}", limits::PUBLISH_MESSAGES_MAX);
            return Err(invalid("messages", problem));
        }
        if contents.len() != count {
            let problem = format!("{count}, with {} contents", contents.len());
            return Err(invalid("messages", problem));
        }
        let (header_bytes_max, content_bytes_max) = match self.rules.has(OldRule::SmallHeaders) {
            true => (limits::HEADER_BYTES_MAX, limits::CONTENT_BYTES_MAX),
            false => (
                limits::LARGE_HEADER_BYTES_MAX as usize,
                limits::CONTENT_BYTES_MAX + limits::LARGE_HEADER_BYTES_MAX,
            ),
        };
        for message in messages {
            if message.priority > limits::PRIORITY_MAX && self.rules.has(OldRule::PriorityUpToNine) {
                let problem = format!("0 to {}, not {}", limits::PRIORITY_MAX, message.priority);
                return Err(invalid("priority", problem));
            }
            check_label("group", message.group())?;
            check_span("delay_ms", message.delay)?;
            check_span("ttl_ms", message.ttl)?;
            message.routing_fields.as_deref().map_or(Ok(()), |fields| {
                check_routing_fields(fields, header_bytes_max, self.rules)
            })?;
            self.check_deliver_at(message.deliver_at)?;
        }
        if let Some(bytes) = contents.iter().find(|bytes| **bytes > content_bytes_max) {
            let problem = format!("at most {content_bytes_max} bytes in one message, not {bytes}");
            return Err(invalid("messages", problem));
        }
        Ok(())
    }
}

fn check_extra_keys(keys: &[String]) -> Result<(), Rejection> {
    if keys.len() > limits::EXTRA_KEYS_MAX {
        let (max, is) = (limits::EXTRA_KEYS_MAX, keys.len());
        return Err(invalid(
            "routing_key",
            format!("at most {max} further keys, not {is}"),
        ));
    }
    keys.iter()
        .try_for_each(|key| check_routing_key("routing_key", key))
}

fn check_routing_fields(
    routing_fields: &RoutingFields,
    header_bytes_max: usize,
    rules: Rules,
) -> Result<(), Rejection> {
    let DedupId { text, key, .. } = DedupId::under(rules, &routing_fields.dedup_id);
    let has_long_marks = text.len() - key.len() > limits::DEDUP_MARKS_BYTES_MAX;
    check_label("dedup_id", if has_long_marks { text } else { key })?;
    check_routing_key("routing_key", &routing_fields.routing_key)?;
    let headers = routing_fields.headers.iter();
    check_header_bytes(
        headers.map(|(name, value)| name.len() + value.len()).sum(),
        header_bytes_max,
    )
}

impl Plan<'_> {
    /// The capacity that it needs in each target queue, in the order of queue ids.
    pub(crate) fn needs(&self) -> impl Iterator<Item = (QueueId, Tally)> + '_ {
        (self.copies()).map(|(queue, all)| (queue, self.replacing.get(&queue).copied().unwrap_or(all)))
    }

    /// The messages and bytes that each target queue will receive, in the order of queue ids.
    pub(crate) fn copies(&self) -> impl Iterator<Item = (QueueId, Tally)> + '_ {
        let (one, many) = match &self.routes {
            Routes::One(queue) => {
                let tally: Tally = self.taken().map(|place| self.tally(place)).sum();
                ((tally.count > 0).then_some((*queue, tally)), &[][..])
            }
            Routes::Many(routes) => (None, &routes[..]),
        };
        let many = by_queue(many).map(|routes| {
            let tallies = routes.iter().map(|(_, place)| self.tally(*place));
            (routes[0].0, tallies.sum())
        });
        one.into_iter().chain(many)
    }

    /// The places of the messages that go to one of its queues.
    pub(crate) fn places_in(&self, queue: QueueId) -> Vec<u32> {
        match &self.routes {
            Routes::One(_) => self.taken().collect(),
            Routes::Many(routes) => {
                let later = routes[routes.partition_point(|(other, _)| *other < queue)..].iter();
                let own = later.take_while(|(other, _)| *other == queue);
                own.map(|(_, place)| *place).collect()
            }
        }
    }

    /// The places of the messages that are no duplicates.
    fn taken(&self) -> impl Iterator<Item = u32> + Clone + '_ {
        let mut duplicates = self.duplicates.iter().map(|duplicate| duplicate.place).peekable();
        (0..self.count()).filter(move |place| duplicates.next_if_eq(place).is_none())
    }

    /// The queues of the messages that have any, in the order of ids.
    pub(crate) fn queues_by_place(&self) -> BTreeMap<u32, Vec<QueueId>> {
        match &self.routes {
            Routes::One(queue) => (0..self.count()).map(|place| (place, vec![*queue])).collect(),
            Routes::Many(routes) => {
                let mut queues: BTreeMap<u32, Vec<QueueId>> = BTreeMap::new();
                for (queue, place) in routes {
                    queues.entry(*place).or_default().push(*queue);
                }
                queues
            }
        }
    }

    /// Removes the routes of copies that their queues found to be duplicates. A message with no route left is in
    /// `duplicates`.
    pub(crate) fn withdraw(&mut self, not_taken: &BTreeSet<(QueueId, u32)>) {
        if let Routes::Many(routes) = &mut self.routes {
            routes.retain(|route| !not_taken.contains(route));
        }
    }

    pub(crate) fn id(&self, index: u64, place: u32) -> MessageId {
        MessageId {
            index,
            number: self.first + place,
        }
    }

    /// What is kept of a message's labels.
    fn extra(&self, message: &NewMessage) -> Option<Arc<Extra>> {
        let dedup_id = Some(message.dedup_id()?.into());
        let exchange = self.dedup_hits.exchange.and(self.exchange).cloned();
        Some(Arc::new(Extra {
            dedup_id,
            exchange,
            ..Extra::default()
        }))
    }

    pub(crate) fn tally(&self, place: u32) -> Tally {
        Tally {
            count: 1,
            bytes: u64::from(self.contents[place as usize]),
            properties_bytes: self.properties_bytes(place).into(),
        }
    }

    fn properties_bytes(&self, place: u32) -> u32 {
        let of_entry = self.properties_bytes.as_deref().unwrap_or_default();
        let bytes = of_entry.get(self.first as usize + place as usize);
        bytes.map_or(0, |bytes| self.contents[place as usize].min(*bytes))
    }

    fn count(&self) -> u32 {
        u32::try_from(self.messages.len()).expect("within its bound")
    }

    fn published(&self, index: u64, replaced: BTreeMap<u32, MessageId>) -> Published {
        let replacement = |(place, replaced)| Replacement { place, replaced };
        Published {
            first: self.id(index, 0),
            count: self.count(),
            unroutable: self.unroutable.clone(),
            duplicates: self.duplicates.clone(),
            replacements: replaced.into_iter().map(replacement).collect(),
        }
    }
}

impl Copies {
    fn of(plan: &Plan<'_>, routes: &[(QueueId, u32)]) -> Self {
        let mut counts = vec![0; plan.messages.len()];
        for (_, place) in routes {
            counts[*place as usize] += 1;
        }
        Self {
            counts,
            ..Self::default()
        }
    }

    fn note_replaced(&mut self, place: u32, replaced: Option<MessageId>) {
        if let Some(replaced) = replaced {
            self.replaced.entry(place).or_insert(replaced);
        }
    }

    fn is_shared(&self, place: u32) -> bool {
        self.counts.get(place as usize).is_some_and(|count| *count > 1)
    }

    fn fields(&mut self, broker: &StateMachine, plan: &Plan<'_>, place: u32) -> Arc<Fields> {
        let new = || {
            let given = plan.messages[place as usize].routing_fields.as_deref();
            let (key, headers) = given.map_or(("", &NO_HEADERS), |it| (&it.routing_key, &it.headers));
            // The proposer of a publish to a queue may have left them out, before a policy or a binding came.
            let headers = Some(headers).filter(|it| plan.exchange.is_some() || !it.is_empty());
            Arc::new((broker.exchanges).fields(plan.exchange, key, plan.extra_keys, headers))
        };
        match self.is_shared(place) {
            true => self.fields.entry(place).or_insert_with(new).clone(),
            false => new(),
        }
    }

    /// The routing key and headers to keep for dead-lettering. None if the queue's name is enough.
    fn routing_info(
        &mut self,
        broker: &StateMachine,
        plan: &Plan<'_>,
        place: u32,
    ) -> Option<Arc<RoutingInfo>> {
        let routing_fields = plan.messages[place as usize].routing_fields.as_deref();
        let (key, headers) = routing_fields.map_or(("", &NO_HEADERS), |routing_fields| {
            (&routing_fields.routing_key, &routing_fields.headers)
        });
        if plan.exchange.is_none() && key.is_empty() && headers.is_empty() {
            return None;
        }
        let routing_info_of = || RoutingInfo {
            routing_key: (plan.exchange.is_some() || !key.is_empty()).then(|| key.to_owned()),
            headers: match broker.rules.has(OldRule::AllHeadersKept) {
                true => headers.clone(),
                false => broker.exchanges.kept_headers(headers),
            },
        };
        let routing_info = self.routing_infos.entry(place);
        Some(
            routing_info
                .or_insert_with(|| Arc::new(routing_info_of()))
                .clone(),
        )
    }
}

fn by_queue(routes: &[(QueueId, u32)]) -> impl Iterator<Item = &[(QueueId, u32)]> {
    routes.chunk_by(|(one, _), (next, _)| one == next)
}
