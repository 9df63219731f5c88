//! The reader of a stream, for all protocols. Any node serves one, and only a named reader writes to the log.

use std::collections::BTreeSet;
use std::mem::replace;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::StateMachine;
use quorate_core::ids::{Millis, QueueId, QueueName};
use quorate_core::limits::{BLOCK_MESSAGES_MAX, CONSUMER_NAME_BYTES_MAX, LABEL_BYTES_MAX};
use quorate_core::stream::{Extent, Start, check_reader_name};
use quorate_mutants::mutant;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Broker, StreamTag};
use crate::common::caller::Route;
use crate::common::content::Content;
use crate::common::error::{BrokerError, Class};
use crate::common::wait;
use crate::groups::RaftGroups;
use crate::net::growth::{Counted, Kind};
use crate::net::memory::Charge;
use crate::requests::{Requester, StreamMessage, StreamRead};
use crate::services::claim::{Claim, ClaimState, ReaderName};
use crate::services::readers::{ListedReader, ReaderProgress};

/// The header that a [`StreamFilter`] selects by.
pub const FILTER_HEADER: &str = "x-stream-filter-value";

/// Most values of a filter.
pub const FILTER_VALUES_MAX: usize = 1_024;

/// A reader at the end of its stream checks its permission, its node and the place of its stream this often.
const CHECK_EVERY: Millis = Millis(1_000);

/// The pause before a connection's reader tries again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// While its node applies entries, a reader that is behind gets at most one message in this time. The node needs about a third of
/// it. Without this limit, each step of another client's request would wait for a page.
const TIME_PER_MESSAGE: Duration = Duration::from_micros(8);

/// A reader holds only what it passes on soon, because the rest can be read again. Its pages begin at this decoded size. Their size
/// is multiplied by [`PAGE_FACTOR`] after a full page that took less than [`PAGE_TIME`], and divided after a slower one.
const PAGE_BYTES_MIN: usize = 8 << 10;
/// It holds any block.
const PAGE_BYTES_MAX: usize = 2 << 20;
const PAGE_FACTOR: usize = 4;
const PAGE_TIME: Duration = Duration::from_millis(250);

/// What to read.
#[derive(Clone, Debug)]
pub struct ReadOptions {
    /// The stream.
    pub queue: QueueName,
    /// Where to begin.
    pub start: Start,
    /// The [stream](StreamReader::stream_id) that `start` comes from. Another one with its name is refused.
    pub stream_id: Option<QueueId>,
    /// Which messages to pass on.
    pub filter: StreamFilter,
    /// For listings; up to 255 bytes.
    pub name: String,
    /// The name of a stored offset, which replaces `start` if it exists. The reader of a
    /// [`Connection`](crate::clients::connection::Connection) stores the offset that its gateway has [settled](super::Unsettled::settle). The
    /// client of any other [stores it](Broker::store_offset).
    pub reader: Option<String>,
}

/// Selects messages by their [`FILTER_HEADER`]. Without values it selects all.
#[derive(Clone, Debug, Default)]
pub struct StreamFilter {
    /// Up to 1,024, of up to 255 bytes each.
    pub values: BTreeSet<String>,
    /// Selects the messages without that header too.
    pub match_unfiltered: bool,
}

/// Reads a stream in order. It is listed among the readers of that stream until it is dropped.
pub struct StreamReader {
    requester: Requester,
    name: QueueName,
    id: QueueId,
    filter: StreamFilter,
    offset: u64,
    /// The stream when the reader was opened.
    extent: Extent,
    listed: ListedReader,
    /// While it is behind: when its next page is due by [`TIME_PER_MESSAGE`].
    due: Option<Instant>,
    /// The [`applied_entries`] before the last page.
    applied: u64,
    /// The decoded size of its next page.
    page_bytes: usize,
    /// When it got its last page, and whether that was full.
    last_page: Option<(Instant, bool)>,
    /// Of a named reader.
    claim_state: Option<watch::Receiver<ClaimState>>,
    /// Of a named reader that is active.
    claim: Option<Claim>,
    _counted: Counted,
}

/// The next part of a stream. Its memory counts for the caller until it is dropped.
#[derive(Default)]
pub struct StreamPage {
    /// The offsets before these messages that the stream does not have: retention has removed them before they were read, or a
    /// recovery has skipped them.
    pub missed: Option<Range<u64>>,
    /// In order. Empty if none has come for a second, or none has passed the filter.
    pub messages: Vec<StreamMessage>,
    /// Where the reader continues.
    pub next_offset: u64,
    /// The stream at this read. The reader is at its end if `next_offset` is not below that of the extent.
    pub extent: Extent,
    is_full: bool,
    _charge: Option<Charge>,
}

impl Broker {
    /// Opens a reader. Its start includes every publish that was confirmed before this call.
    #[inline(never)]
    pub fn read_stream(&self, options: ReadOptions) -> BoxFuture<'_, Result<StreamReader, BrokerError>> {
        Box::pin(async move {
            options.check()?;
            let requester = match self.requester.route() {
                Route::Redirect => self.requester.on_any_node(),
                _ => self.requester.clone(),
            };
            requester.member().check_open()?;
            let name = options.queue;
            requester.begin_read(false).await?.1.read(&name)?;
            let (id, settings) = self.id_and_settings(&name)?;
            self.check_queue_id(&name, options.stream_id)?;
            settings.check_has_offsets(&name)?;
            let (offset, extent) = seek(&requester, (&name, id), 0, options.start).await?;
            if let Some(reader) = &options.reader
                && self
                    .groups()
                    .look_at_root(|state| state.named_reader(id, reader).is_none())
            {
                check_within(&name, "start", offset, extent)?;
            }
            let listed_as = options.reader.clone().unwrap_or(options.name);
            let mut reader = StreamReader {
                _counted: self.groups().growth().add(Kind::Readers)?,
                listed: self.services.readers.add(id, listed_as, offset)?,
                claim_state: options.reader.map(|reader| {
                    let (queue, stream) = (name.clone(), id);
                    ReaderName {
                        queue,
                        stream,
                        name: reader,
                        start: offset,
                    }
                    .hold(&requester)
                }),
                claim: None,
                requester,
                name,
                id,
                filter: options.filter,
                offset,
                extent,
                due: None,
                applied: applied_entries(self.groups()),
                page_bytes: PAGE_BYTES_MIN,
                last_page: None,
            };
            if let Some(claim_state) = &mut reader.claim_state {
                let started = claim_state
                    .wait_for(|claim_state| !matches!(claim_state, ClaimState::Starting))
                    .await
                    .map(drop);
                started.map_err(|_| BrokerError::ShuttingDown)?;
                reader.follow_claim(extent)?;
            }
            Ok(reader)
        })
    }
}

/// The offset at which a read of a partition begins. An offset that the caller gave stays, so that its read shows a gap.
pub(super) async fn seek(
    requester: &Requester,
    (name, id): (&QueueName, QueueId),
    partition: usize,
    start: Start,
) -> Result<(u64, Extent), BrokerError> {
    let read = StreamRead {
        with_messages: matches!(start, Start::At(_)),
        ..StreamRead::seek(id, start)
    };
    let page = requester.read_kept(name, partition, read).await?;
    let offset = match start {
        Start::Offset(offset) => offset,
        Start::At(at) => {
            let earlier = page.messages.iter().take_while(|it| it.details.entered_at < at);
            page.from + earlier.count() as u64
        }
        Start::First | Start::Last | Start::Next => page.from,
    };
    Ok((offset, page.extent))
}

impl StreamReader {
    /// Differs between two streams that had the same name one after the other.
    #[must_use]
    pub fn stream_id(&self) -> QueueId {
        self.id
    }

    /// Differs also between the streams of two clusters.
    #[must_use]
    pub fn tag(&self) -> StreamTag {
        StreamTag::of(self.requester.groups(), self.id)
    }

    /// Whether the offsets of the reader that had this tag hold for this one.
    #[must_use]
    pub fn continues(&self, earlier: StreamTag) -> bool {
        self.tag().continues(self.requester.groups(), earlier)
    }

    /// The offset at which the next page begins.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The stream when the reader was opened.
    #[must_use]
    pub fn extent(&self) -> Extent {
        self.extent
    }

    /// Of a named reader that is active. It changes only with a page without messages.
    #[must_use]
    pub fn claim(&self) -> Option<&Claim> {
        self.claim.as_ref()
    }

    /// Of a named reader: the token of its claim, or 0 while it waits for its name.
    #[must_use]
    pub fn token(&self) -> Option<u64> {
        (self.claim_state.is_some()).then(|| self.claim.as_ref().map_or(0, Claim::token))
    }

    /// Listings count a page as read when the next one is asked for. A gateway that passes a page on slowly can say more.
    #[must_use]
    pub fn progress(&self) -> ReaderProgress {
        self.listed.progress.clone()
    }

    /// The next page. At the end of the stream it waits for a message, for about a second, and so it does for its name. Cancel-safe.
    ///
    /// # Errors
    ///
    /// `QueueNotFound` if the stream was deleted, and a refusal if the caller may not read it any more. The reader of a
    /// [`Connection`](crate::clients::connection::Connection) waits through an outage and for the renewal of its token. Any other fails as
    /// unavailable then, so that its client can continue on another node.
    #[inline(never)]
    pub fn next_page(&mut self) -> BoxFuture<'_, Result<StreamPage, BrokerError>> {
        Box::pin(async move {
            self.listed.progress.reach(self.offset);
            self.follow_pace();
            self.give_way().await;
            if let (Some(claim_state), None) = (&mut self.claim_state, &self.claim) {
                let has_turn = async {
                    claim_state
                        .wait_for(|claim_state| !matches!(claim_state, ClaimState::Waiting))
                        .await
                        .map(drop)
                };
                wait::at_most(Duration::from_millis(CHECK_EVERY.0), has_turn).await;
            }
            let page = loop {
                match self.read().await {
                    Err(error) if self.waits_out(&error) => tokio::time::sleep(RETRY_PAUSE).await,
                    result => break result?,
                }
            };
            if self.follow_claim(page.extent)? || self.token() == Some(0) {
                return Ok(StreamPage {
                    next_offset: self.offset,
                    extent: page.extent,
                    ..StreamPage::default()
                });
            }
            if let Some(claim) = (self.claim.as_ref()).filter(|_| self.requester.route() == Route::Pipeline) {
                claim.add_page(
                    page.messages.iter().map(|message| message.offset),
                    page.next_offset,
                );
            }
            let read = page.next_offset - page.missed.as_ref().map_or(self.offset, |it| it.end);
            self.due = (page.next_offset < page.extent.next_offset)
                .then(|| Instant::now() + TIME_PER_MESSAGE * read.min(BLOCK_MESSAGES_MAX as u64) as u32);
            (self.offset, self.last_page) = (page.next_offset, Some((Instant::now(), page.is_full)));
            Ok(page)
        })
    }

    /// Takes the current claim of a named reader, and its offset. Returns whether that is another one. A waiting reader stays at the
    /// end of the stream, so that it has no lag.
    fn follow_claim(&mut self, extent: Extent) -> Result<bool, BrokerError> {
        let claim = match self
            .claim_state
            .as_ref()
            .map(|claim_state| claim_state.borrow().clone())
        {
            Some(ClaimState::Failed(error)) => return Err(error),
            Some(ClaimState::Active(claim)) => Some(claim),
            Some(ClaimState::Starting | ClaimState::Waiting) | None => None,
        };
        let is_other = claim.as_ref().map(Claim::token) != self.claim.as_ref().map(Claim::token);
        if is_other {
            self.offset = claim.as_ref().map_or(self.offset, Claim::start);
            self.claim = claim;
        }
        if self.token() == Some(0) {
            self.offset = extent.next_offset;
        }
        Ok(is_other)
    }

    fn follow_pace(&mut self) {
        let bytes = match self.last_page.take() {
            Some((at, _)) if at.elapsed() >= PAGE_TIME => self.page_bytes / PAGE_FACTOR,
            Some((_, true)) => self.page_bytes * PAGE_FACTOR,
            _ => self.page_bytes,
        };
        self.page_bytes = bytes.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
    }

    /// Pages in memory come without a wait, and would keep the thread from other clients.
    async fn give_way(&mut self) {
        tokio::task::yield_now().await;
        if let Some(due) = self.due.take() {
            let applied = applied_entries(self.requester.groups());
            if replace(&mut self.applied, applied) != applied {
                tokio::time::sleep_until(due).await;
            }
        }
    }

    async fn read(&self) -> Result<StreamPage, BrokerError> {
        let (requester, root) = (&self.requester, self.requester.groups().root());
        requester.member().check_open()?;
        let is_waiting = self.token() == Some(0);
        let read = StreamRead {
            is_current: false,
            with_messages: !is_waiting,
            wait: if is_waiting { Millis(0) } else { CHECK_EVERY },
            decoded_bytes_max: Some(self.page_bytes),
            ..StreamRead::page(self.id, Start::Offset(self.offset))
        };
        let mut page = requester.read_kept(&self.name, 0, read).await?;
        requester.login().rights()?.read(&self.name)?;
        // A node that is cut off must not look like a stream without news, and its reader may have lost its name.
        if (page.messages.is_empty() || self.claim.is_some()) && root.check_current().is_err() {
            root.catch_up().await?;
        }
        let next_offset = page.from + page.messages.len() as u64;
        page.messages.retain(|it| self.filter.selects(&it.content));
        Ok(StreamPage {
            missed: Some(self.offset..page.from).filter(|it| !it.is_empty() && !mutant!("stream-hides-gap")),
            messages: page.messages,
            next_offset,
            extent: page.extent,
            is_full: page.is_cut,
            _charge: page.charge,
        })
    }

    fn waits_out(&self, error: &BrokerError) -> bool {
        let is_passing = matches!(error.reason().class(), Class::Unavailable | Class::Exhausted)
            || error.is_limited_to_shard();
        self.requester.route() == Route::Pipeline && (is_passing || self.requester.login().has_expired())
    }
}

/// Refuses to store an offset beyond the end of a stream, because its reader would skip later messages.
pub(super) fn check_within(
    name: &QueueName,
    field: &'static str,
    offset: u64,
    Extent { next_offset, .. }: Extent,
) -> Result<(), BrokerError> {
    if offset > next_offset {
        let problem =
            format!("offset {offset} is beyond the end of stream {name}, whose next offset is {next_offset}");
        return Err(BrokerError::Invalid { field, problem });
    }
    Ok(())
}

/// Changes with each entry that this node applies, in any Raft group.
fn applied_entries(groups: &RaftGroups) -> u64 {
    let members = groups.replicas().into_iter().chain([groups.root_member()]);
    let indexes = members.map(|member| member.consensus().with_state(StateMachine::index));
    indexes.fold(0, u64::wrapping_add)
}

impl ReadOptions {
    fn check(&self) -> Result<(), BrokerError> {
        self.reader.as_deref().map_or(Ok(()), check_reader_name)?;
        let values = &self.filter.values;
        let (field, problem) = if self.name.len() > CONSUMER_NAME_BYTES_MAX {
            (
                "name",
                format!("at most {CONSUMER_NAME_BYTES_MAX} bytes, not {}", self.name.len()),
            )
        } else if values.len() > FILTER_VALUES_MAX || values.iter().any(|it| it.len() > LABEL_BYTES_MAX) {
            (
                "filter",
                format!("at most {FILTER_VALUES_MAX} values of up to {LABEL_BYTES_MAX} bytes"),
            )
        } else {
            return Ok(());
        };
        Err(BrokerError::Invalid { field, problem })
    }
}

impl StreamFilter {
    fn selects(&self, content: &Content) -> bool {
        self.values.is_empty()
            || (content.headers.get(FILTER_HEADER))
                .map_or(self.match_unfiltered, |it| self.values.contains(it))
    }
}
