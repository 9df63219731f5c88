//! The workload `streams`: publishers and readers of two streams, which an operator trims and may move.
//!
//! | stream or role | purpose |
//! | --- | --- |
//! | `unlimited` | begins in the root, and must keep every message |
//! | `limited` | begins in a placement, keeps little more than one block, and is trimmed |
//! | readers | three for each stream, which try different nodes first. Each reads for a while, and then continues, goes back, or begins again |
//! | slow reader | rests between its reads of `limited`, so that retention overtakes it |
//! | mover | moves a stream between the root and the placement, and cancels some of the moves |
//!
//! | parameter | default | meaning |
//! | --- | --- | --- |
//! | `per_second` | 120 | Messages for each stream. About 230 fill a block. |
//! | `move_pause_ms` | 1500 | The longest pause between two moves; 0 = nothing moves. |
//! | `timeout_ms` | 5000 | The timeout of a call. |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::BoxFuture;
use jepsen_lite_core::body;
use jepsen_lite_core::check::streams::UNLIMITED;
use jepsen_lite_core::history::{Item, MessageId, ReaderStep};
use jepsen_lite_core::view::Settings;
use quorate_client::{Client, Error, StreamItem, StreamStart};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::crew::{Post, Side};
use crate::letter::Letter;
use crate::native::Native;
use crate::operator::once_upgraded;
use crate::parameters::Parameters;
use crate::participant::{Pace, Participant};
use crate::placed;
use crate::recorder::Recorder;
use crate::workload::Workload;

/// The name of the workload, and of its placement.
pub const NAME: &str = "streams";

const LIMITED: &str = "limited";
const STREAMS: [&str; 2] = [UNLIMITED, LIMITED];
const PLACEMENTS: [&str; 2] = ["root", NAME];
/// More than a block, so that retention leaves enough messages for one.
const LIMITED_BYTES: u64 = 300 << 10;

const PUBLISHER: &str = "publisher";
const READER: &str = "reader";
const SLOW_READER: &str = "slow reader";
const TRIMMER: &str = "trimmer";
const MOVER: &str = "mover";

/// The publishers of each stream.
const PUBLISHERS: u32 = 2;
/// The messages of a publish.
const BATCH: u32 = 6;
/// After a failed call, and between two reads.
const PAUSE: Duration = Duration::from_millis(50);
/// How long the healed cluster may take for a last publish and a full read.
const LIMIT: Duration = Duration::from_secs(60);

/// How far and how fast a reader reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// To the end that the stream has when the reader opens.
    Full,
    /// Until it is dropped.
    Following,
    /// The same, with this pause after each message.
    Slowly(Duration),
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Streams {
    per_second: u32,
    move_pause: Duration,
    timeout: Duration,
    /// The next key. Participants that run through a restore have the numbers of earlier ones.
    keys: Arc<AtomicU64>,
}

impl Streams {
    /// With the parameters of a schedule.
    ///
    /// # Errors
    ///
    /// When one is unknown.
    pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Self> {
        let mut parameters = Parameters::new(NAME, given);
        let streams = Self {
            per_second: parameters.number("per_second", 120),
            move_pause: parameters.time("move_pause_ms", Duration::from_millis(1_500)),
            timeout: parameters.time("timeout_ms", Duration::from_secs(5)),
            keys: Arc::default(),
        };
        parameters.finish()?;
        ensure!(
            streams.per_second > 0,
            "workload {NAME}: per_second must not be 0"
        );
        Ok(streams)
    }

    /// Returns whether the batch was confirmed.
    async fn publish(&self, me: &Participant, native: &Native, stream: &str) -> bool {
        let first = self.keys.fetch_add(BATCH.into(), Ordering::Relaxed);
        let letters = Vec::from_iter((first..).take(BATCH as usize).map(Letter::new));
        me.publish(native, stream, &letters).await.outcome.is_done()
    }

    async fn keep_publishing(self, me: Participant) {
        let (native, stream) = (me.connect::<Native>(), STREAMS[me.post().place as usize % 2]);
        let mut pace = Pace::new(Some(Duration::from_secs(PUBLISHERS.into()) / self.per_second));
        while me.is_running() {
            pace.wait(BATCH).await;
            self.publish(&me, &native, stream).await;
        }
    }

    async fn keep_moving(self, me: Participant) {
        let (Native(client), mut rng) = (me.connect(), me.rng());
        while me.is_running() {
            me.rest(self.move_pause.mul_f64(rng.random())).await;
            // A move is refused while another runs, or while a node is down.
            drop(move_once(&client, &mut rng).await);
        }
    }
}

impl Workload for Streams {
    /// A stream is not drained.
    fn queues(&self) -> Vec<(String, Settings)> {
        Vec::new()
    }

    fn prepare<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // It is started again for a restore.
            if self.keys.load(Ordering::Relaxed) > 0 {
                return Ok(());
            }
            let Native(client) = caretaker.connect();
            placed::create(&client, NAME, 1).await?;
            for ((stream, placement), bytes) in STREAMS.into_iter().zip(PLACEMENTS).zip([0, LIMITED_BYTES]) {
                let declare = || client.declare_queue(stream).queue_type("stream").max_bytes(bytes);
                once_upgraded(|| declare().placement(placement).send()).await?;
            }
            Ok(())
        })
    }

    fn posts(&self) -> Vec<Post> {
        let roles = [
            (PUBLISHER, Side::Publisher, 2 * PUBLISHERS),
            (TRIMMER, Side::Publisher, 1),
            (MOVER, Side::Publisher, (!self.move_pause.is_zero()).into()),
            (READER, Side::Worker, 6),
            (SLOW_READER, Side::Worker, 1),
        ];
        let (part, timeout, attempt) = (0, self.timeout, None);
        let posts = |(role, side, count)| {
            (0..count).map(move |place| Post {
                role,
                side,
                place,
                part,
                timeout,
                attempt,
            })
        };
        roles.into_iter().flat_map(posts).collect()
    }

    fn work(&self, me: Participant) -> BoxFuture<'static, ()> {
        match me.post().role {
            PUBLISHER => Box::pin(self.clone().keep_publishing(me)),
            MOVER => Box::pin(self.clone().keep_moving(me)),
            TRIMMER => Box::pin(keep_trimming(me)),
            _ => Box::pin(keep_reading(me)),
        }
    }

    /// Each stream takes a last publish, and is read in full.
    fn finish<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for stream in STREAMS {
                let (native, mut failure) = (caretaker.connect::<Native>(), None);
                let last = async {
                    while !self.publish(caretaker, &native, stream).await {
                        sleep(PAUSE).await;
                    }
                    while let Err(error) = read(
                        (caretaker.recorder(), caretaker.process()),
                        &native.0,
                        stream,
                        &mut StreamStart::First,
                        Extent::Full,
                    )
                    .await
                    {
                        failure = Some(error);
                        sleep(PAUSE).await;
                    }
                };
                let done = timeout(LIMIT, last).await;
                done.with_context(|| format!("publish to {stream} and read it; last failure: {failure:?}"))?;
            }
            Ok(())
        })
    }

    fn runs_through_restores(&self) -> bool {
        true
    }
}

async fn keep_reading(me: Participant) {
    let (place, is_slow) = (me.post().place as usize, me.post().role == SLOW_READER);
    let stream = if is_slow { LIMITED } else { STREAMS[place % 2] };
    let (Native(client), mut rng, mut start) = (me.connect_near(place / 2), me.rng(), StreamStart::First);
    while me.is_running() {
        me.go_on().await;
        let span = Duration::from_millis(rng.random_range(if is_slow { 200..400 } else { 500..6_000 }));
        tokio::select! {
            biased;
            () = me.rest(span) => {}
            _ = read((me.recorder(), me.process()), &client, stream, &mut start, Extent::Following) => {}
        }
        me.rest(if is_slow { Duration::from_secs(5) } else { PAUSE })
            .await;
        start = match (start, rng.random_range(0..8)) {
            (_, 0) if !is_slow => StreamStart::First,
            (StreamStart::Offset(next), 1..=3) => {
                StreamStart::Offset(next.saturating_sub(rng.random_range(0..400)))
            }
            _ => start,
        };
    }
}

/// Records the steps of one reader, and keeps `start` where the next one would continue.
pub(crate) async fn read(
    (recorder, process): (&Recorder, u32),
    client: &Client,
    stream: &str,
    start: &mut StreamStart,
    extent: Extent,
) -> Result<(), Error> {
    let options = client.read_stream(stream).from(*start);
    let (number, asked_at) = (recorder.number(), recorder.now());
    let mut reader = if extent == Extent::Full {
        options.until_end()
    } else {
        options
    }
    .open()
    .await?;
    let record = |at, offset, item| {
        recorder.reader_step(ReaderStep {
            process,
            reader: number,
            at,
            queue: stream.to_owned(),
            offset,
            item,
        });
    };
    let first = match *start {
        StreamStart::Offset(offset) => offset,
        _ => reader.offset(),
    };
    record(asked_at, first, Item::Start);
    while let Some(item) = reader.next().await {
        match item {
            Ok(StreamItem::Message(it)) => {
                let (id, key) = (MessageId::of(&it.message_id), body::key(&it.body));
                record(recorder.now(), it.offset, Item::Message { id, key });
            }
            Ok(StreamItem::Missed(gap)) => record(recorder.now(), gap.start, Item::Gap(gap.end)),
            Err(Error::Unreachable { .. }) => {}
            Err(error) => return Err(error),
        }
        *start = StreamStart::Offset(reader.offset());
        if let Extent::Slowly(pause) = extent {
            sleep(pause).await;
        }
    }
    record(recorder.now(), reader.offset(), Item::End);
    Ok(())
}

/// Most trims end within a block.
async fn keep_trimming(me: Participant) {
    let (Native(client), mut rng) = (me.connect(), me.rng());
    while me.is_running() {
        me.rest(Duration::from_millis(rng.random_range(200..3_000))).await;
        if let Ok(Some(first)) = client.stream_info(LIMITED).await.map(|it| it.first_offset) {
            let before = StreamStart::Offset(first + rng.random_range(1..60));
            drop(client.trim_stream(LIMITED, before).await);
        }
    }
}

async fn move_once(client: &Client, rng: &mut StdRng) -> Result<()> {
    let request = client.move_queues(PLACEMENTS[rng.random_range(0..2)]);
    let started = request.queue(STREAMS[rng.random_range(0..2)]).start().await?;
    if started.id.is_some() && rng.random_bool(0.25) {
        sleep(Duration::from_millis(rng.random_range(0..40))).await;
        client.cancel_move().await?;
    }
    Ok(())
}
