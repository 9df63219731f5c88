//! The workload `mixed`: a random subset of all features, client operations and administrative steps, used together.
//!
//! Most of its clients speak AMQP, to the real gateway in the simulator as on processes. They record their definitions, from which
//! [the checks](jepsen_lite_core::check::mixed) derive where each message must go.
//!
//! Its parameters are the [features](Feature), each 0 or 1, and `plan`, the seed of the queues' settings and placements.
//!
//! | file | purpose |
//! | --- | --- |
//! | `feature` | the features that a seed chooses from, and their queue settings |
//! | `plan` | the queues, exchanges and routes of a run |
//! | `link` | an AMQP connection and its channels |
//! | `amqp1` | serves the same channels over AMQP 1.0, and gives their link credit |
//! | `topology` | declares the plan, and changes definitions during the run |
//! | `publisher` | publishers, with confirms and in transactions |
//! | `worker` | consumers, with every way to settle a delivery and to end |
//! | `replacer` | publishes and leases versions in a queue that replaces, and checks them |
//! | `named_reader` | readers that take turns with one stored offset, and its check |
//! | `operator` | moves, policies and the other administrative steps |
//! | `ending` | checks that consumers are served, and prepares the drain |

mod amqp1;
mod ending;
mod feature;
mod link;
mod named_reader;
mod operator;
mod plan;
mod publisher;
mod reader_owners;
mod replacer;
mod topology;
mod worker;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Result;
use futures_util::future::BoxFuture;
use jepsen_lite_core::history::{Act, Operation, Record};
use jepsen_lite_core::schedule;
use jepsen_lite_core::verdict::Finding;
use jepsen_lite_core::view::Settings;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

pub use self::feature::Feature;
use self::link::Link;
use self::plan::{Plan, Route};
use crate::access::Access;
use crate::crew::{Post, Side};
use crate::parameters::Parameters;
use crate::participant::Participant;
use crate::recorder::{Pending, Recorder};
use crate::workload::Workload;

/// The name of the workload.
pub const NAME: &str = "mixed";

const PLAN: &str = "plan";

/// After this long, the outcome of a call is unknown.
const CALL_LIMIT: Duration = Duration::from_secs(12);
/// After a failure, and between two looks at something that is waited for.
const PAUSE: Duration = Duration::from_millis(100);

const PUBLISHER: &str = "publisher";
const NATIVE_PUBLISHER: &str = "native publisher";
const WORKER: &str = "worker";
const NATIVE_WORKER: &str = "native worker";
const SLOW_READER: &str = "slow reader";
const REPLACER: &str = "replacer";
const VERSION_WORKER: &str = "version worker";
const NAMED_READER: &str = "named reader";
const READING_USER: &str = "reading user";
const AMQP1_PUBLISHER: &str = "AMQP 1.0 publisher";
const AMQP1_WORKER: &str = "AMQP 1.0 worker";
const BINDER: &str = "binder";
const MOVER: &str = "mover";
const OPERATOR: &str = "operator";
const OBSERVER: &str = "observer";

/// The workload with the features that this seed chooses.
#[must_use]
pub fn workload(seed: u64) -> schedule::Workload {
    let mut rng = StdRng::seed_from_u64(!seed);
    // Some runs have few features, so that those are used often.
    let share = rng.random_range(0.25..0.85);
    let chosen = Feature::ALL
        .iter()
        .filter(|feature| rng.random_bool(feature.probability(share)));
    let features = chosen.map(|feature| (feature.name().to_owned(), 1));
    schedule::Workload {
        name: NAME.to_owned(),
        parameters: features.chain([(PLAN.to_owned(), seed)]).collect(),
    }
}

/// Whether such a workload creates placements.
#[must_use]
pub fn has_shards(workload: &schedule::Workload) -> bool {
    workload.parameters.get(Feature::Placements.name()) == Some(&1)
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Mixed {
    plan: Arc<Plan>,
    shared: Arc<Mutex<Shared>>,
}

/// What the participants tell each other.
#[derive(Debug, Default)]
struct Shared {
    /// The caretaker's, once the plan is declared.
    recorder: Option<Recorder>,
    /// The binders' queues that will not be deleted.
    new_queues: Vec<String>,
    /// The routes to the binders' queues, oldest first.
    new_routes: Vec<Route>,
    /// The number of AMQP consumers of each queue, as their clients know it.
    consumers: BTreeMap<String, u64>,
    /// The load is over. Workers keep their connections and channels, and ack everything.
    is_winding_down: bool,
    /// The queues that then stayed with leased or undelivered messages, in words.
    stalls: Vec<String>,
    /// The violations of I55 that clients have seen, in words.
    link_violations: Vec<String>,
    versions: replacer::Versions,
    acks: named_reader::Acks,
    owners: reader_owners::Owners,
}

impl Mixed {
    /// With the parameters of a schedule.
    ///
    /// # Errors
    ///
    /// When one is unknown.
    pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Self> {
        let mut parameters = Parameters::new(NAME, given);
        let features = Feature::ALL
            .iter()
            .filter(|feature| parameters.number(feature.name(), 0_u8) > 0);
        let features = features.copied().collect();
        let seed = parameters.number(PLAN, 0);
        parameters.finish()?;
        Ok(Self {
            plan: Arc::new(Plan::draw(features, seed)),
            shared: Arc::default(),
        })
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().expect("nothing panics under this lock")
    }

    fn has(&self, feature: Feature) -> bool {
        self.plan.has(feature)
    }

    fn is_winding_down(&self) -> bool {
        self.shared().is_winding_down
    }

    /// Connects a publisher or a worker to a node, counted around. After a failure it pauses, and returns None.
    async fn open_link(&self, me: &Participant, node: usize, rng: &mut StdRng) -> Option<Link> {
        match speaks_amqp1(me) {
            true => amqp1::open(self, me, node, rng.random()).await,
            false => Link::open(me, node).await,
        }
    }

    /// Whether to use a feature this time.
    fn uses(&self, feature: Feature, probability: f64, rng: &mut StdRng) -> bool {
        self.has(feature) && rng.random_bool(probability)
    }

    /// The queues that stay until the end, except for streams. Each comes before those that get its dead letters.
    fn lasting_queues(&self) -> Vec<String> {
        let planned = self.plan.queues.iter().filter(|queue| !queue.is_stream());
        let planned = planned.map(|queue| queue.name.to_owned());
        self.shared().new_queues.iter().cloned().chain(planned).collect()
    }
}

impl Workload for Mixed {
    /// None until [`prepare`](Self::prepare) has declared them.
    fn queues(&self) -> Vec<(String, Settings)> {
        if self.shared().recorder.is_none() {
            return Vec::new();
        }
        let queues = self.plan.delay_queue().into_iter().chain(self.lasting_queues());
        queues.map(|queue| (queue, Settings::default())).collect()
    }

    fn prepare<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.declare_plan(caretaker).await?;
            self.declare_replacing_queue(caretaker).await?;
            self.add_reading_users(caretaker).await?;
            self.shared().recorder = Some(caretaker.recorder().clone());
            Ok(())
        })
    }

    fn posts(&self) -> Vec<Post> {
        let one_with = |feature| u32::from(self.has(feature));
        let roles = [
            (PUBLISHER, Side::Publisher, 3),
            (
                NATIVE_PUBLISHER,
                Side::Publisher,
                one_with(Feature::NativeClients),
            ),
            (
                BINDER,
                Side::Publisher,
                3 * one_with(Feature::NewBindings).max(one_with(Feature::TemporaryQueues)),
            ),
            (
                MOVER,
                Side::Publisher,
                one_with(Feature::Placements).min(one_with(Feature::Moves)),
            ),
            (OPERATOR, Side::Publisher, 1),
            (OBSERVER, Side::Publisher, 1),
            (WORKER, Side::Worker, 3),
            (NATIVE_WORKER, Side::Worker, one_with(Feature::NativeClients)),
            (
                SLOW_READER,
                Side::Worker,
                2 * one_with(Feature::Streams).min(one_with(Feature::SlowReaders)),
            ),
            (REPLACER, Side::Publisher, one_with(Feature::Replacements)),
            (VERSION_WORKER, Side::Worker, 2 * one_with(Feature::Replacements)),
            (
                NAMED_READER,
                Side::Worker,
                3 * u32::from(self.has_named_readers()),
            ),
            (AMQP1_PUBLISHER, Side::Publisher, one_with(Feature::LinkCredit)),
            (AMQP1_WORKER, Side::Worker, 2 * one_with(Feature::LinkCredit)),
            (
                READING_USER,
                Side::Publisher,
                2 * u32::from(self.has_reader_owners()),
            ),
        ];
        let posts = roles.into_iter().flat_map(|(role, side, count)| {
            (0..count).map(move |place| Post {
                role,
                side,
                place,
                part: 0,
                timeout: CALL_LIMIT,
                attempt: None,
            })
        });
        posts.collect()
    }

    fn work(&self, me: Participant) -> BoxFuture<'static, ()> {
        let this = self.clone();
        match me.post().role {
            PUBLISHER | AMQP1_PUBLISHER => Box::pin(this.keep_publishing(me)),
            NATIVE_PUBLISHER => Box::pin(this.keep_publishing_natively(me)),
            WORKER | AMQP1_WORKER => Box::pin(this.keep_working(me)),
            NATIVE_WORKER => Box::pin(this.keep_working_natively(me)),
            SLOW_READER => Box::pin(this.keep_reading_slowly(me)),
            REPLACER => Box::pin(this.keep_replacing(me)),
            VERSION_WORKER => Box::pin(this.keep_leasing_versions(me)),
            NAMED_READER => Box::pin(this.keep_reading_by_name(me)),
            READING_USER => Box::pin(this.keep_taking_names(me)),
            BINDER => Box::pin(this.keep_binding(me)),
            MOVER => Box::pin(this.keep_moving(me)),
            OPERATOR => Box::pin(this.keep_operating(me)),
            _ => Box::pin(this.observe_wind_down(me)),
        }
    }

    fn finish<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.prepare_drain(caretaker))
    }

    fn check_end<'a>(&'a self, access: &'a Access, limit: Duration) -> BoxFuture<'a, Vec<Finding>> {
        Box::pin(async move {
            let mut stalls = self.shared().stalls.clone();
            let unread = self.read_streams(access, limit).await.err();
            stalls.extend(unread.map(|error| format!("{error:#}")));
            let mut findings = vec![Finding::of_one("I52", "consumers are served", stalls)];
            let client = access.client(limit);
            if self.has(Feature::Replacements) {
                let violations = violations_within(limit, self.check_versions(&client)).await;
                findings.push(Finding::of_one(
                    "I53",
                    "the newest message is delivered",
                    violations,
                ));
            }
            if self.has_named_readers() {
                let violations = violations_within(limit, self.check_stored_offset(&client)).await;
                findings.push(Finding::of_one(
                    "I54",
                    "offsets pass only acked messages",
                    violations,
                ));
            }
            if self.has(Feature::LinkCredit) {
                let violations = self.shared().link_violations.clone();
                findings.push(Finding::of_one(
                    "I55",
                    "links get what their credit allows",
                    violations,
                ));
            }
            if self.has_reader_owners() {
                let violations = self.names_of_several_users();
                findings.push(Finding::of_one(
                    "I56",
                    "a reader's name serves one user",
                    violations,
                ));
            }
            findings
        })
    }
}

/// A check that fails or does not end is a violation too, because the faults are over.
async fn violations_within(limit: Duration, check: impl Future<Output = Result<Vec<String>>>) -> Vec<String> {
    match tokio::time::timeout(limit, Box::pin(check)).await {
        Ok(Ok(violations)) => violations,
        Ok(Err(error)) => vec![format!("{error:#}")],
        Err(_) => vec![format!("the last reads did not end within {limit:?}")],
    }
}

/// Such a participant has no transactions and no exclusive consumers.
fn speaks_amqp1(me: &Participant) -> bool {
    [AMQP1_PUBLISHER, AMQP1_WORKER].contains(&me.post().role)
}

/// Notes that an operation on a queue or an exchange begins. Its outcome is unknown unless the caller gives one.
fn operation(me: &Participant, name: &str, act: Act) -> Pending {
    me.recorder().ask([Record::Operation(Operation {
        process: me.process(),
        queue: name.to_owned(),
        act,
        ..Operation::default()
    })])
}

/// Records what needs no outcome.
fn note(me: &Participant, name: &str, act: Act) {
    drop(operation(me, name, act));
}
