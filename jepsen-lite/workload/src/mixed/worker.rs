//! Workers: AMQP consumers with every way to settle a delivery and to end, and a worker and a reader of the native API.

use std::collections::BTreeMap;
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use futures_util::future::join_all;
use jepsen_lite_core::history::{Act, SettleKind};
use quorate_client::StreamStart;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::feature::table;
use super::link::{Channel, Event, Failure, Link, Source};
use super::plan::{ONLY_FOR_LINKS, RESULTS, Route, STREAM};
use super::publisher::select_transactions;
use super::{Feature, Mixed, PAUSE, note, speaks_amqp1};
use crate::native::Native;
use crate::participant::{Held, InFlightGuard, Participant};
use crate::protocol::{Consuming as _, Protocol as _, Settlement, Transacting};
use crate::streams::{self, Extent};

/// The channels of one connection that consume at a time.
const CHANNELS: usize = 3;
const CONSUMER_TAG: &str = "worker";
/// The lease of the native worker.
const LEASE: Duration = Duration::from_millis(1_500);

/// One channel's use of one queue.
struct Session<'a> {
    mixed: &'a Mixed,
    me: &'a Participant,
    rng: &'a mut StdRng,
    channel: Channel,
    source: Source,
    is_transactional: bool,
    /// It uses `basic.get` instead of a consumer.
    is_polling: bool,
    /// By delivery tag.
    held: BTreeMap<u64, Job>,
}

/// A delivery that is not settled.
struct Job {
    token: String,
    done_at: Instant,
    _in_flight: InFlightGuard,
}

/// Counts a consumer for as long as its client believes it to be open.
struct Listed<'a>(&'a Mixed, String);

impl Mixed {
    pub(super) async fn keep_working(self, me: Participant) {
        let (mut rng, mut node) = (me.rng(), me.post().place as usize);
        while me.is_running() {
            if let Some(link) = self.open_link(&me, node, &mut rng).await {
                let life = self
                    .uses(Feature::Reconnects, 0.6, &mut rng)
                    .then(|| Duration::from_millis(rng.random_range(500..5_000)));
                let seeds: [u64; CHANNELS] = rng.random();
                let has_expired = tokio::select! {
                    biased;
                    _ = join_all(seeds.map(|seed| self.use_channels(&me, &link, seed))) => false,
                    () = self.expire(life) => true,
                };
                // A link that is dropped breaks its connection.
                if !has_expired || rng.random_bool(0.7) {
                    link.close().await;
                }
            }
            node += 1;
        }
    }

    /// Resolves after this time, unless the load is over by then.
    async fn expire(&self, life: Option<Duration>) {
        if let Some(life) = life {
            sleep(life).await;
        }
        if life.is_none() || self.is_winding_down() {
            std::future::pending::<()>().await;
        }
    }

    /// Runs one session after another.
    async fn use_channels(&self, me: &Participant, link: &Link, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        while me.is_running() && link.is_open() {
            if self.run_session(me, link, &mut rng).await.is_err() {
                me.rest(2 * PAUSE).await;
            }
        }
    }

    async fn run_session(&self, me: &Participant, link: &Link, rng: &mut StdRng) -> Result<(), Failure> {
        let queue = self.any_consumed_queue(me, rng);
        let leases = queue != STREAM;
        let is_acked_automatically = leases && self.uses(Feature::AutomaticAcks, 0.25, rng);
        if is_acked_automatically {
            note(me, &queue, Act::ConsumeWithoutAcks(link.number));
        }
        let mut session = Session {
            channel: link.channel().await?,
            source: Source {
                queue,
                is_acked_automatically,
                has_timeout: leases && self.uses(Feature::ConsumerTimeouts, 0.3, rng),
            },
            is_transactional: !is_acked_automatically
                && !speaks_amqp1(me)
                && self.uses(Feature::Transactions, 0.4, rng),
            is_polling: leases && self.uses(Feature::Gets, 0.15, rng),
            held: BTreeMap::new(),
            mixed: self,
            me,
            rng,
        };
        let listed = session.start().await?;
        session.work().await?;
        drop(listed);
        session.end().await
    }

    fn any_consumed_queue(&self, me: &Participant, rng: &mut StdRng) -> String {
        if speaks_amqp1(me) && rng.random_bool(0.3) {
            return ONLY_FOR_LINKS.to_owned();
        }
        if let Some(queue) = self.shared().new_queues.last().filter(|_| rng.random_bool(0.15)) {
            return queue.clone();
        }
        let consumed = self.plan.queues.iter().filter(|queue| queue.is_consumed());
        let planned = Vec::from_iter(consumed.filter(|queue| !self.is_only_for_links(queue.name)));
        planned.choose(rng).expect("there are some").name.to_owned()
    }

    pub(super) fn is_only_for_links(&self, queue: &str) -> bool {
        self.has(Feature::LinkCredit) && queue == ONLY_FOR_LINKS
    }

    /// Falls behind, so that moves, trims and blocks meet a reader in the middle of a page.
    pub(super) async fn keep_reading_slowly(self, me: Participant) {
        let (Native(client), mut rng) = (me.connect_near(me.post().place as usize), me.rng());
        let mut start = StreamStart::First;
        while me.is_running() {
            me.go_on().await;
            let extent = Extent::Slowly(Duration::from_millis(rng.random_range(20..400)));
            tokio::select! {
                biased;
                () = me.rest(Duration::from_millis(rng.random_range(500..6_000))) => {}
                _ = streams::read((me.recorder(), me.process()), &client, STREAM, &mut start, extent) => {}
            }
            me.rest(PAUSE).await;
        }
    }

    pub(super) async fn keep_working_natively(self, me: Participant) {
        let (native, mut rng) = (me.connect::<Native>(), me.rng());
        while me.is_running() {
            let queue = self.any_consumed_queue(&me, &mut rng);
            if rng.random_bool(0.7) {
                for held in me.pull(&native, &queue, 3, LEASE, 2 * PAUSE).await {
                    self.settle_natively(&me, held, &mut rng).await;
                }
            } else if let Some(mut consumer) = native.consume(&queue, 3, LEASE).await {
                let until = Instant::now() + 5 * PAUSE;
                while let Ok(Some(lease)) = timeout_at(until, consumer.next()).await {
                    self.settle_natively(&me, me.received(lease), &mut rng).await;
                }
                consumer.close().await;
            }
            me.rest(PAUSE).await;
        }
    }

    async fn settle_natively(&self, me: &Participant, mut held: Held<impl Transacting>, rng: &mut StdRng) {
        me.go_on().await;
        if rng.random_bool(0.1) {
            me.settle(&mut held, Settlement::of(SettleKind::Extend)).await;
        }
        match self.decide(me, rng) {
            // A refused transaction leaves its lease to expire, which may take longer than the queues have to come to rest.
            SettleKind::Ack if !self.is_winding_down() && self.uses(Feature::Transactions, 0.3, rng) => {
                let result = [self.letter(me, true, rng)];
                me.ack_and_publish(&mut held, RESULTS, &result).await;
            }
            wish => drop(me.settle(&mut held, Settlement::of(wish)).await),
        }
    }

    fn decide(&self, me: &Participant, rng: &mut StdRng) -> SettleKind {
        if me.nacks() {
            SettleKind::Nack
        } else if !self.is_winding_down() && self.uses(Feature::Rejects, 0.25, rng) {
            *[SettleKind::Nack, SettleKind::Release, SettleKind::DeadLetter]
                .choose(rng)
                .expect("there are three")
        } else {
            SettleKind::Ack
        }
    }
}

impl<'a> Session<'a> {
    async fn start(&mut self) -> Result<Option<Listed<'a>>, Failure> {
        let (mixed, is_stream) = (self.mixed, self.source.queue == STREAM);
        self.channel.set_source(self.source.clone());
        if self.is_transactional {
            select_transactions(&mut self.channel).await?;
        }
        if self.is_polling {
            return Ok(None);
        }
        let qos = basic::Qos {
            prefetch_count: *[1, 2, 5, 20, if is_stream { 50 } else { 0 }]
                .choose(self.rng)
                .expect("there are some"),
            global: !is_stream && mixed.uses(Feature::Gets, 0.15, self.rng),
        };
        self.channel.call(AMQPClass::Basic(Basic::Qos(qos))).await?;
        let mut arguments = json!({});
        if is_stream {
            arguments["x-stream-offset"] = json!("last");
        } else if mixed.uses(Feature::Priorities, 0.2, self.rng) {
            arguments["x-priority"] = json!(1);
        }
        if self.source.has_timeout {
            arguments["x-consumer-timeout"] = json!(400);
        }
        let consume = basic::Consume {
            queue: self.source.queue.as_str().into(),
            consumer_tag: CONSUMER_TAG.into(),
            no_ack: self.source.is_acked_automatically,
            exclusive: mixed.uses(Feature::SingleConsumers, 0.1, self.rng),
            arguments: table(&arguments.to_string()),
            ..basic::Consume::default()
        };
        self.channel
            .call(AMQPClass::Basic(Basic::Consume(consume)))
            .await?;
        Ok(Some(Listed::new(mixed, &self.source.queue)))
    }

    /// Receives and settles, until it is time to end the session or its consumer is cancelled.
    async fn work(&mut self) -> Result<(), Failure> {
        let life = Duration::from_millis(self.rng.random_range(200..4_000));
        let ends_at = self
            .mixed
            .has(Feature::ChannelCloses)
            .then(|| Instant::now() + life);
        while self.me.is_running()
            && (self.mixed.is_winding_down() || ends_at.is_none_or(|at| Instant::now() < at))
        {
            let now = Instant::now();
            let next_done = self
                .held
                .values()
                .map(|job| job.done_at.saturating_duration_since(now));
            match timeout(next_done.fold(PAUSE, Duration::min), self.channel.next()).await {
                Ok(event) => match event? {
                    Event::Delivery(tag, token) => self.hold(tag, token),
                    Event::Cancelled => return Ok(()),
                    Event::Method(_) | Event::Reply => {}
                },
                Err(_) if self.is_polling && self.held.len() < 3 => self.get().await?,
                Err(_) => {}
            }
            self.me.go_on().await;
            self.settle_done().await?;
        }
        Ok(())
    }

    async fn get(&mut self) -> Result<(), Failure> {
        let get = basic::Get {
            queue: self.source.queue.as_str().into(),
            no_ack: self.source.is_acked_automatically,
        };
        self.channel.call(AMQPClass::Basic(Basic::Get(get))).await
    }

    /// Most jobs are short. Some last through a move or a timeout.
    fn hold(&mut self, tag: u64, token: String) {
        let is_long = !self.mixed.is_winding_down() && self.rng.random_bool(0.1);
        let job = Job {
            token,
            done_at: Instant::now()
                + Duration::from_millis(self.rng.random_range(0..if is_long { 2_000 } else { 30 })),
            _in_flight: self.me.holding(),
        };
        if !self.source.is_acked_automatically {
            self.held.insert(tag, job);
        }
    }

    /// Settles the jobs that are done, all in the same way.
    async fn settle_done(&mut self) -> Result<(), Failure> {
        let now = Instant::now();
        let done = BTreeMap::from_iter(self.held.extract_if(.., |_, job| job.done_at <= now));
        let Some(&last) = done.keys().last() else {
            return Ok(());
        };
        let wish = self.mixed.decide(self.me, self.rng);
        let transaction = self.is_transactional.then(|| self.me.recorder().number());
        // The ack of a stream's message only frees prefetch.
        let leases = done.values().filter(|_| self.source.queue != STREAM);
        let asked = self.me.recorder().ask(leases.map(|job| {
            self.me
                .settle_record(&job.token, Settlement::of(wish), transaction)
        }));
        if wish == SettleKind::Ack && self.held.keys().all(|tag| *tag > last) {
            self.channel.send(AMQPClass::Basic(Basic::Ack(basic::Ack {
                delivery_tag: last,
                multiple: true,
            })));
        } else {
            done.keys()
                .for_each(|tag| self.channel.send(settlement(*tag, wish)));
        }
        let Some(transaction) = transaction else {
            return Ok(());
        };
        let has_result = !self.mixed.is_winding_down() && self.rng.random_bool(0.6);
        let routes = Vec::from_iter(has_result.then(|| Route::new("", &[RESULTS])));
        if !self
            .mixed
            .commit(
                self.me,
                &mut self.channel,
                transaction,
                routes,
                Some(asked),
                self.rng,
            )
            .await?
        {
            self.held.extend(done);
        }
        Ok(())
    }

    /// Ends in one of the ways that clients have, with the jobs that it holds.
    async fn end(mut self) -> Result<(), Failure> {
        match self.rng.random_range(0..5) {
            0 => {
                let cancel = basic::Cancel {
                    consumer_tag: CONSUMER_TAG.into(),
                    nowait: false,
                };
                self.channel.call(AMQPClass::Basic(Basic::Cancel(cancel))).await?;
                self.settle_done().await?;
            }
            1 => {
                self.channel
                    .call(AMQPClass::Basic(Basic::Recover(basic::Recover { requeue: true })))
                    .await?;
            }
            // The broker closes the channel for an unknown delivery tag.
            2 => self.channel.send(settlement(u64::MAX, SettleKind::Ack)),
            _ => {}
        }
        self.channel.close().await
    }
}

fn settlement(delivery_tag: u64, wish: SettleKind) -> AMQPClass {
    AMQPClass::Basic(match wish {
        SettleKind::Ack => Basic::Ack(basic::Ack {
            delivery_tag,
            multiple: false,
        }),
        SettleKind::Release => Basic::Nack(basic::Nack {
            delivery_tag,
            multiple: false,
            requeue: true,
        }),
        _ => Basic::Reject(basic::Reject {
            delivery_tag,
            requeue: wish != SettleKind::DeadLetter,
        }),
    })
}

impl<'a> Listed<'a> {
    fn new(mixed: &'a Mixed, queue: &str) -> Self {
        *mixed.shared().consumers.entry(queue.to_owned()).or_default() += 1;
        Self(mixed, queue.to_owned())
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.0
            .shared()
            .consumers
            .entry(self.1.clone())
            .and_modify(|count| *count -= 1);
    }
}
