//! Publishers: over AMQP with confirms or in transactions, and over the native API.

use std::collections::BTreeMap;
use std::time::Duration;

use amq_protocol::protocol::basic::AMQPMethod as Basic;
use amq_protocol::protocol::{AMQPClass, confirm, tx};
use jepsen_lite_core::history::{Outcome, Publish, Record};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::time::{Instant, sleep_until, timeout};

use super::link::{Channel, Event, Failure, Link};
use super::plan::{DELAYING, LOOSE, Route, STREAM, WORK_QUEUES};
use super::{CALL_LIMIT, Feature, Mixed, PAUSE, speaks_amqp1};
use crate::letter::Letter;
use crate::native::Native;
use crate::participant::Participant;
use crate::recorder::Pending;

/// A channel waits when this many of its publishes are unconfirmed.
const WINDOW: usize = 32;

impl Mixed {
    pub(super) async fn keep_publishing(self, me: Participant) {
        let (mut rng, mut node) = (me.rng(), me.post().place as usize);
        // The messages with a dedup id, which may be sent again.
        let mut repeatable = Vec::new();
        while me.is_running() {
            if let Some(link) = self.open_link(&me, node, &mut rng).await {
                while me.is_running() && link.is_open() && !self.uses(Feature::Reconnects, 0.1, &mut rng) {
                    let published =
                        match !speaks_amqp1(&me) && self.uses(Feature::Transactions, 0.3, &mut rng) {
                            true => self.publish_in_transactions(&me, &link, &mut rng).await,
                            false => {
                                self.publish_with_confirms(&me, &link, &mut repeatable, &mut rng)
                                    .await
                            }
                        };
                    if published.is_err() {
                        me.rest(PAUSE).await;
                    }
                }
                link.close().await;
            }
            node += 1;
        }
    }

    /// Publishes on a new channel for a while, and waits for the last confirm.
    async fn publish_with_confirms(
        &self,
        me: &Participant,
        link: &Link,
        repeatable: &mut Vec<Publish>,
        rng: &mut StdRng,
    ) -> Result<(), Failure> {
        let mut channel = link.channel().await?;
        channel
            .call(AMQPClass::Confirm(confirm::AMQPMethod::Select(
                confirm::Select::default(),
            )))
            .await?;
        let (batch, count) = (Some(me.recorder().number()), rng.random_range(10..60));
        let (mut unconfirmed, mut sent, mut next_at) = (BTreeMap::<u64, Pending>::new(), 0, Instant::now());
        loop {
            let has_more = sent < count && me.is_running();
            if !has_more && unconfirmed.is_empty() {
                return channel.close().await;
            }
            tokio::select! {
                biased;
                event = timeout(CALL_LIMIT, channel.next()) => confirm(event.map_err(|_| channel.give_up())??, &mut unconfirmed),
                () = sleep_until(next_at), if has_more && unconfirmed.len() < WINDOW => {
                    let messages = match repeatable.choose(rng).filter(|_| rng.random_bool(0.1)) {
                        Some(earlier) => vec![earlier.clone()],
                        None if rng.random_bool(0.05) => plain_run(me, batch, rng),
                        None => vec![Publish { batch, ..self.message(me, self.any_route(rng), rng) }],
                    };
                    for message in messages {
                        repeatable.extend(message.dedup_id.is_some().then(|| message.clone()));
                        channel.publish(&message);
                        sent += 1;
                        unconfirmed.insert(sent, me.recorder().ask([Record::Publish(message)]));
                    }
                    next_at = Instant::now() + pause(rng);
                }
            }
        }
    }

    async fn publish_in_transactions(
        &self,
        me: &Participant,
        link: &Link,
        rng: &mut StdRng,
    ) -> Result<(), Failure> {
        let mut channel = link.channel().await?;
        select_transactions(&mut channel).await?;
        for _ in 0..rng.random_range(2..10) {
            let routes = Vec::from_iter((0..rng.random_range(1..4)).map(|_| self.any_route(rng)));
            self.commit(me, &mut channel, me.recorder().number(), routes, None, rng)
                .await?;
            me.rest(2 * pause(rng)).await;
        }
        channel.close().await
    }

    /// Adds a message for each route to the channel's transaction, and commits that or rolls it back. `settlements` are its
    /// acks, nacks and rejects. Returns whether it has committed.
    pub(super) async fn commit(
        &self,
        me: &Participant,
        channel: &mut Channel,
        transaction: u64,
        routes: Vec<Route>,
        settlements: Option<Pending>,
        rng: &mut StdRng,
    ) -> Result<bool, Failure> {
        let messages = Vec::from_iter(routes.into_iter().map(|route| Publish {
            transaction: Some(transaction),
            ..self.message(me, route, rng)
        }));
        messages.iter().for_each(|message| channel.publish(message));
        let publishes = me.recorder().ask(messages.into_iter().map(Record::Publish));
        let commits = rng.random_bool(0.9);
        let method = match commits {
            true => tx::AMQPMethod::Commit(tx::Commit {}),
            false => tx::AMQPMethod::Rollback(tx::Rollback {}),
        };
        let result = channel.call(AMQPClass::Tx(method)).await;
        let outcome = match &result {
            _ if !commits => Outcome::Refused(None),
            Ok(()) => Outcome::Done(()),
            Err(failure) => failure.of_commit(),
        };
        settlements
            .into_iter()
            .chain([publishes])
            .for_each(|asked| asked.end(&outcome));
        result.map(|()| commits)
    }

    pub(super) async fn keep_publishing_natively(self, me: Participant) {
        let (native, mut rng) = (me.connect::<Native>(), me.rng());
        while me.is_running() {
            let queue = WORK_QUEUES.choose(&mut rng).expect("there are some");
            let letters =
                Vec::from_iter((0..rng.random_range(1..3)).map(|_| self.letter(&me, true, &mut rng)));
            me.publish(&native, queue, &letters).await;
            me.rest(3 * pause(&mut rng)).await;
        }
    }

    /// Often one of the newest routes, which some nodes may not know yet.
    pub(super) fn any_route(&self, rng: &mut StdRng) -> Route {
        let shared = self.shared();
        let newest = &shared.new_routes[shared.new_routes.len().saturating_sub(3)..];
        match newest.choose(rng).filter(|_| rng.random_bool(0.3)) {
            Some(route) => route.clone(),
            None => self.plan.any_route(rng),
        }
    }

    /// A new message for AMQP.
    fn message(&self, me: &Participant, route: Route, rng: &mut StdRng) -> Publish {
        let names_stream = route.exchange.is_empty() && route.keys[0] == STREAM;
        let mut letter = self.letter(me, !names_stream, rng);
        if route.exchange == DELAYING {
            letter = letter.delay(Duration::from_millis(rng.random_range(1..1_500)));
        }
        routed(me, &letter, route)
    }

    /// A new message, with some of the options of the run's features.
    pub(super) fn letter(&self, me: &Participant, may_delay: bool, rng: &mut StdRng) -> Letter {
        let key = new_key(me);
        let mut letter = Letter::new(key);
        if self.uses(Feature::Groups, 0.3, rng) {
            letter = letter.group(format!("g{}", rng.random_range(0..4)));
        }
        if self.uses(Feature::Dedup, 0.3, rng) {
            letter = letter.dedup_id(format!("d{key}"));
        }
        if self.uses(Feature::Priorities, 0.5, rng) {
            letter = letter.priority(rng.random_range(1..10));
        }
        if self.uses(Feature::Ttls, 0.1, rng) {
            letter = letter.ttl(Duration::from_millis(rng.random_range(1..1_000)));
        }
        if may_delay && self.uses(Feature::Delays, 0.1, rng) {
            letter = letter.delay(Duration::from_millis(rng.random_range(1..1_500)));
        }
        letter
    }
}

/// Messages without options for one queue. They are sent in one write, so the gateway submits them as one command.
fn plain_run(me: &Participant, batch: Option<u64>, rng: &mut StdRng) -> Vec<Publish> {
    // Each work queue may have a limit, which rules out a run.
    let queue = match rng.random_bool(0.5) {
        true => LOOSE,
        false => WORK_QUEUES.choose(rng).expect("there are some"),
    };
    Vec::from_iter((0..rng.random_range(2..7)).map(|_| Publish {
        batch,
        ..routed(me, &Letter::new(new_key(me)), Route::new("", &[queue]))
    }))
}

fn routed(me: &Participant, letter: &Letter, route: Route) -> Publish {
    Publish {
        exchange: true,
        routing_keys: route.keys,
        ..letter.record(me.process(), &route.exchange)
    }
}

fn new_key(me: &Participant) -> u64 {
    me.key(u32::try_from(me.recorder().number()).expect("a run is short"))
}

pub(super) async fn select_transactions(channel: &mut Channel) -> Result<(), Failure> {
    channel
        .call(AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})))
        .await
}

/// Records a confirm. After a nack, some of the message's queues may have taken it.
fn confirm(event: Event, unconfirmed: &mut BTreeMap<u64, Pending>) {
    let (tag, multiple, outcome) = match event {
        Event::Method(AMQPClass::Basic(Basic::Ack(ack))) => {
            (ack.delivery_tag, ack.multiple, Outcome::Done(()))
        }
        Event::Method(AMQPClass::Basic(Basic::Nack(nack))) => {
            (nack.delivery_tag, nack.multiple, Outcome::Unknown)
        }
        _ => return,
    };
    let first = if multiple { 0 } else { tag };
    unconfirmed
        .extract_if(first..=tag, |_, _| true)
        .for_each(|(_, asked)| asked.end(&outcome));
}

/// Between two publishes. Some follow at once, so that they are in flight together.
fn pause(rng: &mut StdRng) -> Duration {
    Duration::from_millis(if rng.random_bool(0.4) {
        0
    } else {
        rng.random_range(0..200)
    })
}
