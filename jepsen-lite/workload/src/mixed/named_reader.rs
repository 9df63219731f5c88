//! I54: readers of the stream take turns with one name, and its stored offset never passes a message that none has acked.
//!
//! Two readers speak AMQP, and ack out of order. One is native, and between its turns looks at the stored offset, and may reset it.

use std::collections::BTreeMap;
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use anyhow::Result;
use quorate_amqp_client::{Connection, Received};
use quorate_client::{Client, StreamItem, StreamStart};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, timeout, timeout_at};

use super::feature::table;
use super::link::connect;
use super::plan::STREAM;
use super::{CALL_LIMIT, Feature, Mixed, PAUSE};
use crate::native::Native;
use crate::participant::Participant;

const NAME: &str = "billing";
const PREFETCH: u16 = 8;

/// What the readers have acked, and what the broker has stored.
#[derive(Debug, Default)]
pub(super) struct Acks {
    /// By offset: when readers sent its ack.
    sent_at: BTreeMap<u64, Vec<Instant>>,
    stored: Vec<Seen>,
    resets: Resets,
}

/// The resets so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Resets {
    /// When the last confirmed one was sent. Only later acks count toward the stored offset.
    last_sent_at: Option<Instant>,
    /// One has an unknown outcome, and may still take effect.
    has_unknown: bool,
}

/// A stored offset, with the time of the response and the resets before it.
#[derive(Clone, Copy, Debug)]
struct Seen {
    offset: u64,
    at: Instant,
    resets: Resets,
}

impl Mixed {
    pub(super) fn has_named_readers(&self) -> bool {
        self.has(Feature::Streams) && self.has(Feature::NamedReaders)
    }

    /// The check judges what has become of a turn that failed.
    pub(super) async fn keep_reading_by_name(self, me: Participant) {
        let (place, mut rng) = (me.post().place as usize, me.rng());
        let Native(client) = me.connect_near(place);
        for node in (place..).take_while(|_| me.is_running()) {
            let until = Instant::now() + Duration::from_millis(rng.random_range(300..2_500));
            if place == 0 {
                drop(timeout_at(until, Box::pin(self.read_natively(&client))).await);
                drop(self.note_stored_offset(&client).await);
                if self.uses(Feature::ReaderResets, 0.4, &mut rng) {
                    self.reset_offset(&client).await;
                    me.rest(Duration::from_millis(rng.random_range(0..400))).await;
                    drop(self.note_stored_offset(&client).await);
                }
            } else if let Some(connection) = connect(&me, node).await {
                let turn = self.read_over_amqp(connection, until, &mut rng);
                drop(timeout_at(until + CALL_LIMIT, Box::pin(turn)).await);
            }
            me.rest(PAUSE).await;
        }
    }

    /// A last reader must get the name and reach the end. No stored offset was then ahead of the acks of its time.
    pub(super) async fn check_stored_offset(&self, client: &Client) -> Result<Vec<String>> {
        self.read_natively(client).await?;
        self.note_stored_offset(client).await?;
        let read = client.read_stream(STREAM).from(StreamStart::First);
        let (mut reader, mut violations) = (read.until_end().open().await?, Vec::new());
        let Acks { sent_at, stored, .. } = std::mem::take(&mut self.shared().acks);
        let goes_back = |[one, next]: &[Seen; 2]| {
            next.offset < one.offset && one.resets == next.resets && !next.resets.has_unknown
        };
        if stored.array_windows().any(goes_back) {
            violations.push("the stored offset went back without a reset".to_owned());
        }
        while let Some(item) = reader.next().await {
            let StreamItem::Message(message) = item? else {
                continue;
            };
            let offset = message.offset;
            let is_acked_for = |seen: &Seen| {
                let mut acks = sent_at.get(&offset).into_iter().flatten();
                acks.any(|at| seen.resets.last_sent_at <= Some(*at) && *at <= seen.at)
            };
            if let Some(seen) = (stored.iter()).find(|seen| seen.offset > offset && !is_acked_for(seen)) {
                violations.push(format!(
                    "offset {} was stored before offset {offset} was acked",
                    seen.offset
                ));
            } else if stored.last().is_none_or(|last| last.offset <= offset) {
                violations.push(format!("the last reader's ack of offset {offset} was not stored"));
            }
        }
        Ok(violations)
    }

    async fn read_natively(&self, client: &Client) -> Result<()> {
        let read = client.read_stream(STREAM).reader(NAME).from(StreamStart::First);
        let mut reader = read.until_end().open().await?;
        while let Some(item) = reader.next().await {
            if let StreamItem::Message(message) = item? {
                self.note_ack(message.offset);
                reader.ack(message.offset);
            }
        }
        Ok(reader.close().await?)
    }

    /// Holds a few deliveries, and ends with those unacked: by a close, or by a broken connection.
    async fn read_over_amqp(
        &self,
        mut connection: Connection,
        until: Instant,
        rng: &mut StdRng,
    ) -> Result<()> {
        let qos = basic::Qos {
            prefetch_count: PREFETCH,
            global: false,
        };
        connection.call(AMQPClass::Basic(Basic::Qos(qos))).await?;
        let consume = basic::Consume {
            queue: STREAM.into(),
            arguments: table(&format!(
                r#"{{"x-stream-reader":"{NAME}","x-stream-offset":"first"}}"#
            )),
            ..basic::Consume::default()
        };
        connection.call(AMQPClass::Basic(Basic::Consume(consume))).await?;
        let mut held = Vec::new();
        loop {
            while let Some(received) = connection.take()? {
                if let Received::Delivery(delivery) = received {
                    held.extend(
                        delivery
                            .stream_offset()
                            .map(|offset| (delivery.delivery_tag, offset)),
                    );
                }
            }
            while held.len() > usize::from(PREFETCH) / 2 {
                let (delivery_tag, offset) = held.swap_remove(rng.random_range(0..held.len()));
                self.note_ack(offset);
                let multiple = false;
                connection.send(AMQPClass::Basic(Basic::Ack(basic::Ack {
                    delivery_tag,
                    multiple,
                })));
            }
            match timeout_at(until, connection.exchange()).await {
                Ok(exchanged) => exchanged?,
                Err(_) if rng.random_bool(0.5) => return Ok(()),
                Err(_) => return Ok(timeout(CALL_LIMIT, connection.close()).await?),
            }
        }
    }

    async fn reset_offset(&self, client: &Client) {
        let sent_at = Instant::now();
        match client.reset_reader(STREAM, NAME, StreamStart::First).await {
            Ok(_) => self.shared().acks.resets.last_sent_at = Some(sent_at),
            Err(error) => self.shared().acks.resets.has_unknown |= error.may_have_applied(),
        }
    }

    fn note_ack(&self, offset: u64) {
        let mut shared = self.shared();
        shared
            .acks
            .sent_at
            .entry(offset)
            .or_default()
            .push(Instant::now());
    }

    async fn note_stored_offset(&self, client: &Client) -> Result<()> {
        let readers = client.stream_info(STREAM).await?.named_readers;
        let acks = &mut self.shared().acks;
        let (at, resets) = (Instant::now(), acks.resets);
        let own = readers.iter().filter(|reader| reader.name == NAME);
        (acks.stored).extend(own.map(|reader| Seen {
            offset: reader.offset,
            at,
            resets,
        }));
        Ok(())
    }
}
