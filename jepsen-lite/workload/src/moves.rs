//! The workload `moves`: queues that an operator moves between the root and two placements, again and again.
//!
//! | queue or role | purpose |
//! | --- | --- |
//! | `jobs`, `failed`, `grouped` | the [queue workload](crate::queue), without keys and with groups |
//! | `orders` | the [workload `dedup-retry`](crate::dedup_retry) |
//! | `waiting` | has a backlog, and a feeder that adds delayed messages |
//! | holders | lease messages of `waiting`, and ack them after a whole move |
//! | binder | declares new queues without a placement, binds them to the exchange that links all queues, and publishes to them |
//! | mover | moves the exchange or the whole vhost, and cancels some of the moves |
//!
//! Parameters are those of [`Mix`], which apply to `jobs` and `grouped`, and the backlog's `waiting` and `large` messages.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::{BoxFuture, join_all};
use jepsen_lite_core::body;
use jepsen_lite_core::history::{Mark, SettleKind};
use jepsen_lite_core::view::Settings;
use quorate_client::placement::MoveStatus;
use quorate_client::{Client, ExchangeKind, Target};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::crew::{Post, Side};
use crate::dedup_retry::DedupRetry;
use crate::gateway::{self, Gateway};
use crate::letter::{Letter, millis};
use crate::mix::{ActionWeights, Mix};
use crate::native::Native;
use crate::parameters::Parameters;
use crate::participant::{Held, Participant, published};
use crate::placed;
use crate::protocol::{Consuming, Leased, Protocol, Settlement};
use crate::queue::Queue;
use crate::workload::Workload;

/// The name of the workload.
pub const NAME: &str = "moves";

/// The targets of moves, with their numbers of partitions.
const TARGETS: [(&str, u32); 3] = [("root", 0), ("one", 1), ("three", 3)];
/// Every queue is bound to it by its own name.
const EXCHANGE: &str = "linked";
const WAITING: &str = "waiting";

const MOVER: &str = "mover";
const BINDER: &str = "binder";
const FEEDER: &str = "feeder";
const PULLING_HOLDER: &str = "pulling holder";
const CONSUMING_HOLDER: &str = "consuming holder";

/// The lease of a holder, which acks after half of it at the latest.
const HOLD_LEASE: Duration = Duration::from_secs(4);
/// Between two polls of the mover, and after a holder's failed call.
const POLL: Duration = Duration::from_millis(40);
/// Between two publishes of the feeder.
const FEED_PAUSE: Duration = Duration::from_millis(200);
/// Between two new queues.
const BIND_PAUSE: Duration = Duration::from_millis(1_500);
/// How long the healed cluster may take for the running move and a last one.
const LIMIT: Duration = Duration::from_secs(40);

/// See the module.
#[derive(Clone, Debug)]
pub struct Moves {
    mix: Mix,
    waiting: u32,
    large: u32,
    parts: [Arc<dyn Workload>; 3],
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Numbers the messages and queues of all but the parts.
    count: AtomicU32,
    /// The binder's queues.
    declared: Mutex<Vec<String>>,
    /// The id of the move that was last seen running.
    running: Mutex<Option<u64>>,
    /// The id of the last move that was seen to switch.
    switched: watch::Sender<u64>,
}

impl Moves {
    /// With the parameters of a schedule.
    ///
    /// # Errors
    ///
    /// When one is unknown.
    pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Self> {
        let mut parameters = Parameters::new(NAME, given);
        let mix = Mix {
            publishers: 3,
            per_second: 25,
            consumers: 2,
            pullers: 1,
            ..Mix::default()
        }
        .with(&mut parameters);
        let (waiting, large) = (parameters.number("waiting", 60), parameters.number("large", 0));
        parameters.finish()?;
        let grouped = Mix {
            groups: 6,
            deliveries_max: 0,
            action_weights: ActionWeights::without_dead_letters(),
            ..mix.clone()
        };
        let orders = [
            ("publishers", 2),
            ("per_second", 8),
            ("consumers", 1),
            ("pullers", 0),
            ("lease_ms", millis(mix.lease)),
            ("timeout_ms", millis(mix.timeout)),
            (gateway::PERCENT, mix.gateway_percent.into()),
        ];
        let orders = orders.map(|(name, value)| (name.to_owned(), value)).into();
        Ok(Self {
            parts: [
                Arc::new(Queue::<Native>::new(mix.clone())),
                Arc::new(Queue::<Native>::alone("grouped", grouped)),
                Arc::new(DedupRetry::with_parameters(&orders)?),
            ],
            mix,
            waiting,
            large,
            shared: Arc::default(),
        })
    }

    /// No participant of a part has these keys.
    fn next_key(&self) -> u64 {
        1 << 62 | u64::from(self.shared.count.fetch_add(1, Ordering::Relaxed))
    }

    async fn keep_moving(self, me: Participant) {
        let (operator, mut rng) = (me.operator(), me.rng());
        let client = operator.client().with_timeout(Duration::from_secs(2));
        while me.is_running() {
            me.rest(Duration::from_millis(rng.random_range(0..500))).await;
            tokio::select! {
                biased;
                () = me.told_to_end() => {}
                _ = self.move_once(&me, &client, &mut rng) => {}
            }
        }
    }

    /// Waits for the running move, begins another and waits for that. Returns whether it has switched.
    async fn move_once(&self, me: &Participant, client: &Client, rng: &mut StdRng) -> Result<bool> {
        self.wait_for_end(me, client).await?;
        let request = client.move_queues(TARGETS[rng.random_range(0..TARGETS.len())].0);
        let request = match rng.random_range(0..4) {
            0 => request.all(),
            1 => request.queue(WAITING),
            _ => request.exchange(EXCHANGE),
        };
        let Some(id) = request.start().await?.id else {
            return Ok(false);
        };
        self.note_running(me, Some(id));
        if rng.random_bool(0.25) {
            sleep(Duration::from_millis(rng.random_range(0..80))).await;
            client.cancel_move().await?;
        }
        self.wait_for_end(me, client).await?;
        Ok(*self.shared.switched.borrow() == id)
    }

    async fn wait_for_end(&self, me: &Participant, client: &Client) -> Result<()> {
        loop {
            let MoveStatus { running, last, .. } = client.move_status().await?;
            if let Some(last) = last.filter(|it| it.undone.is_none()) {
                (self.shared.switched).send_if_modified(|id| std::mem::replace(id, last.id) != last.id);
            }
            self.note_running(me, running.as_ref().map(|it| it.id));
            if running.is_none() {
                return Ok(());
            }
            sleep(POLL).await;
        }
    }

    fn note_running(&self, me: &Participant, id: Option<u64>) {
        if std::mem::replace(&mut *lock(&self.shared.running), id) != id {
            me.recorder().mark(Mark::MOVE, "", id);
        }
    }

    async fn keep_binding(self, me: Participant) {
        while me.is_running() {
            // The checkers judge its requests.
            drop(self.bind_and_publish(&me).await);
            me.rest(BIND_PAUSE).await;
        }
    }

    /// The drain receives the message.
    async fn bind_and_publish(&self, me: &Participant) -> Result<()> {
        let (operator, key) = (me.operator(), self.next_key());
        let queue = format!("new-{key:x}");
        operator.declare(&queue, unlimited()).await?;
        lock(&self.shared.declared).push(queue.clone());
        operator.bind(&queue, EXCHANGE, &queue).await?;
        let letters = [Letter::new(key).routing_key(&queue)];
        let (asked, native) = (me.publishing(EXCHANGE, true, &letters), me.connect::<Native>());
        let target = Target::exchange(EXCHANGE).mandatory();
        let answer = native.publish_to(target, &letters).await;
        published(asked, &answer);
        ensure!(answer.outcome.is_done(), "publish: {:?}", answer.outcome);
        Ok(())
    }

    async fn serve<P: Protocol>(self, me: Participant) {
        let (protocol, mut rng) = (me.connect::<P>(), me.rng());
        while me.is_running() {
            match me.post().role {
                FEEDER => {
                    let delay = Duration::from_millis(rng.random_range(1..3_000));
                    let letter = Letter::new(self.next_key()).delay(delay);
                    me.publish(&protocol, WAITING, &[letter]).await;
                    me.rest(FEED_PAUSE).await;
                }
                PULLING_HOLDER => {
                    let held = me.pull(&protocol, WAITING, 2, HOLD_LEASE, Duration::ZERO).await;
                    join_all(held.into_iter().map(|held| self.hold(&me, held))).await;
                }
                _ => self.consume(&me, &protocol).await,
            }
            me.rest(POLL).await;
        }
    }

    async fn consume<P: Protocol>(&self, me: &Participant, protocol: &P) {
        let Some(mut consumer) = protocol.consume(WAITING, 1, HOLD_LEASE).await else {
            return;
        };
        loop {
            let lease = tokio::select! {
                biased;
                () = me.told_to_end() => None,
                lease = consumer.next() => lease,
            };
            let Some(lease) = lease else { break };
            self.hold(me, me.received(lease)).await;
        }
        consumer.close().await;
    }

    /// Waits for two switches, because the first may precede the lease.
    async fn hold<L: Leased>(&self, me: &Participant, mut held: Held<L>) {
        let mut switched = self.shared.switched.subscribe();
        tokio::select! {
            biased;
            () = me.rest(HOLD_LEASE / 2) => {}
            _ = async { (switched.changed().await, switched.changed().await) } => {}
        }
        me.settle(&mut held, Settlement::of(SettleKind::Ack)).await;
    }
}

impl Workload for Moves {
    fn queues(&self) -> Vec<(String, Settings)> {
        let own = [vec![WAITING.to_owned()], lock(&self.shared.declared).clone()];
        let own = own.into_iter().flatten().map(|queue| (queue, unlimited()));
        self.parts.iter().flat_map(|it| it.queues()).chain(own).collect()
    }

    fn before_queues<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let operator = caretaker.operator();
            for (name, partitions) in &TARGETS[1..] {
                placed::create(operator.client(), name, *partitions).await?;
            }
            Ok(())
        })
    }

    fn prepare<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (operator, native) = (caretaker.operator(), caretaker.connect::<Native>());
            operator.declare_exchange(EXCHANGE, ExchangeKind::Direct).await?;
            for (queue, _) in self.queues() {
                operator.bind(&queue, EXCHANGE, &queue).await?;
            }
            let letters = (0..self.waiting + self.large).map(|number| {
                let key = self.next_key();
                let letter = Letter::new(if number < self.waiting {
                    key
                } else {
                    body::large(key)
                });
                // Dedup ids spread the backlog over partitions.
                [letter.dedup_id(number.to_string())]
            });
            let letters = Vec::from_iter(letters);
            let answers = join_all(letters.iter().map(|it| caretaker.publish(&native, WAITING, it))).await;
            ensure!(
                answers.iter().all(|it| it.outcome.is_done()),
                "the backlog is incomplete"
            );
            caretaker.recorder().mark(Mark::MOVE, "", None);
            Ok(())
        })
    }

    fn posts(&self) -> Vec<Post> {
        let own = [
            (MOVER, Side::Publisher),
            (BINDER, Side::Publisher),
            (FEEDER, Side::Publisher),
            (PULLING_HOLDER, Side::Worker),
            (CONSUMING_HOLDER, Side::Worker),
        ];
        let own = own
            .into_iter()
            .flat_map(|(role, side)| self.mix.posts(role, side, 1));
        let parts = self.parts.iter().enumerate();
        let parts =
            parts.flat_map(|(part, it)| it.posts().into_iter().map(move |post| Post { part, ..post }));
        own.chain(parts).collect()
    }

    fn work(&self, me: Participant) -> BoxFuture<'static, ()> {
        let (this, post) = (self.clone(), me.post());
        match post.role {
            MOVER => Box::pin(this.keep_moving(me)),
            BINDER => Box::pin(this.keep_binding(me)),
            FEEDER | PULLING_HOLDER | CONSUMING_HOLDER => match me.is_among(self.mix.gateway_percent) {
                true => Box::pin(this.serve::<Gateway>(me)),
                false => Box::pin(this.serve::<Native>(me)),
            },
            _ => self.parts[post.part].work(me),
        }
    }

    /// The running move ends, a last one switches, and a new queue follows it. That also shows that no move of a bind is stuck.
    fn finish<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (operator, mut rng, give_up) =
                (caretaker.operator(), caretaker.rng(), Instant::now() + LIMIT);
            loop {
                let moved = timeout(LIMIT, self.move_once(caretaker, operator.client(), &mut rng)).await;
                let moved = moved.context("a move does not end")?;
                if matches!(moved, Ok(true)) {
                    break;
                }
                ensure!(Instant::now() < give_up, "no move switches: {moved:?}");
                sleep(POLL).await;
            }
            self.bind_and_publish(caretaker).await.context("use a new queue")
        })
    }
}

fn unlimited() -> Settings {
    Settings {
        deliveries_max: Some(0),
        ..Settings::default()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics under this lock")
}
