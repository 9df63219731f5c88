//! The `PublishStream` RPC: a long-lived publisher with many requests in flight, confirmed as they commit.
//!
//! Frames are submitted in arrival order and confirmed when their entry is applied. If another node leads,
//! the stream ends with that node's address, unless [any node](ServedBy) serves it. A failure of a whole frame
//! also ends the stream, and all frames of a stream share one [`Publisher`], so no later frame overtakes the
//! failed one. The client then retries its unconfirmed publishes on a new stream, with the same request ids.
//!
//! A stream ends as overloaded only after all applied publishes are confirmed, so the client knows that the
//! rest were refused.

use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture as _};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use quorate_node::broker::{Publication, Publish, Publisher};
use quorate_node::panics;
use quorate_node::types::VhostName;
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;
use quorate_proto::v1::confirm::Outcome;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::addresses::Addresses;
use crate::receive::{Failed, Messages, Reservation};
use crate::route::ServedBy;
use crate::{STREAM_WINDOW, answer_size, convert, error};

/// Maximum publishes in one frame.
const PUBLISHES_PER_FRAME_MAX: usize = 4_096;
/// Maximum frames in flight per stream. At the limit, the stream is not read.
const FRAMES_IN_FLIGHT: usize = 256;
/// Maximum responses buffered for the client. At the limit, the stream is not read.
const ANSWERS_WAITING: usize = 64;
/// A client that reads no confirm for this long is cut off.
const STALL: Duration = Duration::from_secs(30);
/// How long a stream waits for its confirms after this node has lost a leadership. This node may be unable to reach a shard.
const DEPOSED_FOR: Duration = Duration::from_millis(500);

type Answers = mpsc::Sender<Result<v1::PublishStreamResponse, Status>>;

pub(crate) fn run(
    broker: Broker,
    vhost: VhostName,
    addresses: Addresses,
    served_by: ServedBy,
    frames: Messages,
) -> impl Stream<Item = Result<v1::PublishStreamResponse, Status>> + Send {
    let (answers, receiver) = mpsc::channel(ANSWERS_WAITING);
    panics::spawn(async move {
        if let Err(status) = serve(&broker, &vhost, &addresses, served_by, frames, &answers).await {
            #[expect(clippy::let_underscore_must_use, reason = "the client has gone")]
            let _ = tokio::time::timeout(STALL, answers.send(Err(status))).await;
        }
    });
    ReceiverStream::new(receiver)
}

async fn serve(
    broker: &Broker,
    vhost: &VhostName,
    addresses: &Addresses,
    served_by: ServedBy,
    frames: Messages,
    answers: &Answers,
) -> Result<(), Status> {
    let publisher = Publisher::default();
    let mut in_flight = FuturesUnordered::new();
    let mut reading = std::pin::pin!(read(vhost, addresses, frames).fuse());
    // The next frame to submit.
    let mut next: Option<Frame> = None;
    // The frame that waits for buffer space. Confirms continue meanwhile.
    let mut entering = std::pin::pin!(Fuse::terminated());
    // Once this is set, no more frames are submitted.
    let mut end: Option<Result<(), BrokerError>> = None;
    let mut leave_at = None;
    let mut gone = std::pin::pin!(async {
        tokio::select! {
            biased;
            moved = served_by.gone(broker) => moved,
            refused = broker.revoked(vhost, None) => refused,
        }
    });
    loop {
        if let Some(end) = end.take_if(|_| in_flight.is_empty()) {
            return end.map_err(|error| error::status(&error, addresses));
        }
        if end.is_some() {
            // This frees what has been received of the stream.
            reading.set(Fuse::terminated());
            entering.set(Fuse::terminated());
            next = None;
        }
        if let Some(frame) = next.take_if(|_| in_flight.len() < FRAMES_IN_FLIGHT) {
            entering.set(submit(broker, addresses, frame, &publisher).fuse());
        }
        let reads = entering.is_terminated() && next.is_none() && !reading.is_terminated();
        tokio::select! {
            biased;
            () = answers.closed() => return Ok(()),
            Some(()) = async { tokio::time::sleep_until(leave_at?).await; Some(()) } => {
                let left = BrokerError::Unknown("this node has lost a leadership".to_owned());
                return Err(error::status(&left, addresses));
            }
            Some(confirms) = in_flight.next(), if !in_flight.is_empty() => match confirms {
                Ok(mut confirms) => loop {
                    let rest = answer_size::split_off(&mut confirms);
                    let response = v1::PublishStreamResponse { confirms };
                    match tokio::time::timeout(STALL, answers.send(Ok(response))).await {
                        Ok(Ok(())) => {}
                        Ok(Err(_)) => return Ok(()),
                        Err(_) => return Err(Status::cancelled("the client does not read its confirms")),
                    }
                    if rest.is_empty() {
                        break;
                    }
                    confirms = rest;
                },
                Err(BrokerError::Overloaded) => end = Some(Err(BrokerError::Overloaded)),
                // Refused because a frame before it was.
                Err(BrokerError::NoLeader) if matches!(end, Some(Err(BrokerError::Overloaded))) => {}
                Err(error) => return Err(error::status(&error, addresses)),
            },
            moved = &mut gone, if end.is_none() => {
                let is_deposed = matches!(moved, BrokerError::NotLeader(_) | BrokerError::NoLeader);
                leave_at = is_deposed.then(|| tokio::time::Instant::now() + DEPOSED_FOR);
                end = Some(Err(moved));
            }
            entered = &mut entering => match entered {
                Ok((confirms, rest)) => {
                    in_flight.push(confirms);
                    next = rest;
                }
                Err(error) => end = Some(Err(error)),
            },
            received = &mut reading, if reads => match received {
                Ok(Some((frame, frames))) => {
                    next = Some(frame);
                    reading.set(read(vhost, addresses, frames).fuse());
                }
                Ok(None) => end = Some(Ok(())),
                Err(Failed::Refused(error)) => end = Some(Err(error)),
                Err(Failed::Transport(status)) => return Err(status),
            },
        }
    }
}

/// The part of a frame that is not submitted yet.
struct Frame {
    publishes: std::vec::IntoIter<Publish>,
    /// The sequence number of each publish.
    sequences: Vec<u64>,
    /// Error confirms for the malformed publishes.
    refused: Vec<v1::Confirm>,
    reservation: Reservation,
    /// The part of the reservation that is needed until the publishes are applied.
    headers_bytes: usize,
}

/// The next frame, and the rest of the stream.
async fn read(
    vhost: &VhostName,
    addresses: &Addresses,
    mut frames: Messages,
) -> Result<Option<(Frame, Messages)>, Failed> {
    // While the frame waits, the client fills the stream's window behind it.
    let Some((bytes, reservation)) = frames.next(STREAM_WINDOW as usize).await? else {
        return Ok(None);
    };
    let frame = v1::PublishStreamRequest::decode(bytes);
    let frame = frame.map_err(|error| Failed::Transport(Status::internal(error.to_string())))?;
    let frame = parse(vhost, addresses, frame, reservation).map_err(Failed::Refused)?;
    Ok(Some((frame, frames)))
}

fn parse(
    vhost: &VhostName,
    addresses: &Addresses,
    frame: v1::PublishStreamRequest,
    reservation: Reservation,
) -> Result<Frame, BrokerError> {
    if frame.publishes.len() > PUBLISHES_PER_FRAME_MAX {
        let problem = format!(
            "at most {PUBLISHES_PER_FRAME_MAX} in a frame, not {}",
            frame.publishes.len()
        );
        return Err(error::invalid("publishes", problem));
    }
    let mut sequences = Vec::with_capacity(frame.publishes.len());
    let mut publishes = Vec::with_capacity(frame.publishes.len());
    let mut confirms = Vec::new();
    for request in frame.publishes {
        let Some(sequence) = request.request_id.map(|id| id.sequence) else {
            return Err(error::invalid("request_id", "is needed on a stream"));
        };
        match convert::publish(vhost, request) {
            Ok(publish) => {
                sequences.push(sequence);
                publishes.push(publish);
            }
            Err(error) => confirms.push(refused(sequence, &error, addresses)),
        }
    }
    let messages = publishes.iter().flat_map(|publish| &publish.messages);
    Ok(Frame {
        headers_bytes: messages.map(Publication::headers_memory_bytes).sum(),
        publishes: publishes.into_iter(),
        sequences,
        refused: confirms,
        reservation,
    })
}

/// Submits as much of a frame as fits into one entry. Returns the future of its confirms, and the rest of the
/// frame.
async fn submit<'a>(
    broker: &'a Broker,
    addresses: &'a Addresses,
    mut frame: Frame,
    publisher: &Publisher,
) -> Result<
    (
        impl Future<Output = Result<Vec<v1::Confirm>, BrokerError>> + use<'a>,
        Option<Frame>,
    ),
    BrokerError,
> {
    let submitted = broker.submit_publishes(&mut frame.publishes, publisher).await?;
    let left = frame
        .sequences
        .split_off(frame.sequences.len() - frame.publishes.len());
    let sequences = std::mem::replace(&mut frame.sequences, left);
    let mut confirms = std::mem::take(&mut frame.refused);
    let (rest, headers) = if frame.sequences.is_empty() {
        frame.reservation.decoded.shrink_to(frame.headers_bytes);
        (None, Some(frame.reservation.decoded))
    } else {
        (Some(frame), None)
    };
    let confirms = async move {
        let answers = submitted.answer().await?;
        drop(headers);
        for (sequence, answer) in sequences.into_iter().zip(answers) {
            confirms.push(match answer {
                Ok((position, published)) => v1::Confirm {
                    sequence,
                    outcome: Some(Outcome::Confirmed(convert::published(
                        position,
                        published,
                        broker.wall_offset(),
                    ))),
                },
                Err(error) => refused(sequence, &error, addresses),
            });
        }
        Ok(confirms)
    };
    Ok((confirms, rest))
}

fn refused(sequence: u64, error: &BrokerError, addresses: &Addresses) -> v1::Confirm {
    v1::Confirm {
        sequence,
        outcome: Some(Outcome::Error(error::detail(error, addresses))),
    }
}
