//! The stored offsets of named readers.
//!
//! They are in the root, also for a placed stream. A move keeps a stream's offsets, so it need not carry these.
//!
//! A reader claims its name for a session of its own, and is active until that session ends. Only the session of the last claim
//! can store an offset, so a reader that was taken for dead cannot overwrite the offset of the next one.
//!
//! A name belongs to the user who created it. One without an owner goes to the next user who reads under it.
//! Apply compares the caller with the owner, so of two first users only one gets the name.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use crate::ids::{QueueId, QueueName, SessionId, Timestamp};
use crate::legacy::OldRule;
use crate::limits::{
    CONSUMER_NAME_BYTES_MAX, NAMED_READERS_MAX, NAMED_READERS_MAX_V6, NAMED_READERS_PER_STREAM_MAX,
};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::{Head, invalid};
use crate::schedule::Owner;

/// The state of one name. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedReader {
    /// The reader continues here. It has acked all earlier messages.
    pub offset: u64,
    /// When the offset last changed, in cluster time.
    pub stored_at: Timestamp,
    /// The session of the last claim, which may have ended. None after a reset.
    pub session: Option<SessionId>,
    /// None if it has been used only without a login, or under `OldRule::ReadersWithoutOwners`. It has a frame of its own.
    #[serde(skip)]
    pub owner: Option<Arc<Owner>>,
}

/// Who asks for a change of a name. Persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderCaller {
    /// None without a login.
    pub user: Option<Owner>,
    /// The caller may configure the stream, and so change the names of others.
    pub may_configure: bool,
}

/// A change of one name. Persisted: new variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReaderChange {
    /// Makes a session the active reader, unless another one is.
    Claim {
        /// The session.
        session: SessionId,
        /// The stream that `start` is an offset of.
        stream: QueueId,
        /// The offset of a name that is new.
        start: u64,
    },
    /// Raises the offset.
    Store {
        /// Must be that of the last claim.
        session: SessionId,
        /// The offset after the acked messages.
        offset: u64,
    },
    /// Sets the offset, also of a name that is new, and ends the last claim.
    Reset(u64),
    /// Forgets a name whose reader is not active.
    Delete,
}

/// The names of all streams. A snapshot shares those of each stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct NamedReaders {
    /// No map is empty.
    pub(crate) by_stream: BTreeMap<QueueId, Arc<ReadersByName>>,
    /// Index.
    pub(crate) count: usize,
    /// Index: the number of names in each vhost that has any.
    by_vhost: BTreeMap<String, usize>,
}

pub(crate) type ReadersByName = BTreeMap<Arc<str>, NamedReader>;

/// Checks the name under which a reader's offset is stored.
///
/// # Errors
///
/// If it is empty or too long.
pub fn check_reader_name(name: &str) -> Result<(), Rejection> {
    match name.len() {
        1..=CONSUMER_NAME_BYTES_MAX => Ok(()),
        bytes => Err(invalid(
            "reader",
            format!("1 to {CONSUMER_NAME_BYTES_MAX} bytes, not {bytes}"),
        )),
    }
}

impl StateMachine {
    /// The state of a name, if the stream has it.
    #[must_use]
    pub fn named_reader(&self, stream: QueueId, name: &str) -> Option<&NamedReader> {
        self.readers.by_stream.get(&stream)?.get(name)
    }

    /// The names of a stream, in order.
    pub fn named_readers(&self, stream: QueueId) -> impl Iterator<Item = (&str, &NamedReader)> {
        let readers = self.readers.by_stream.get(&stream).into_iter();
        (readers.flat_map(|readers| readers.iter())).map(|(name, reader)| (&**name, reader))
    }

    /// The streams that have named readers.
    pub fn streams_with_named_readers(&self) -> impl Iterator<Item = QueueId> {
        self.readers.by_stream.keys().copied()
    }

    /// The session of a name's active reader.
    #[must_use]
    pub fn active_reader(&self, reader: &NamedReader) -> Option<SessionId> {
        (reader.session).filter(|session| self.sessions.by_id.contains_key(session))
    }

    /// Whether a user needs the permission to configure the stream for this change. Anyone may read under a name that has no owner,
    /// but not reset or delete it.
    #[must_use]
    pub fn is_foreign_reader(
        &self,
        queue: &QueueName,
        name: &str,
        change: ReaderChange,
        user: Option<&Owner>,
    ) -> bool {
        let known = self.queue_named(queue).and_then(|id| self.named_reader(id, name));
        if self.rules.has(OldRule::ReadersWithoutOwners) {
            return false;
        }
        known.is_some_and(|reader| match reader.owner.as_deref() {
            Some(owner) => user != Some(owner),
            None => change.overrides_offset(),
        })
    }

    /// See [`Command::ChangeReaderAs`](crate::command::Command::ChangeReaderAs).
    pub(crate) fn change_reader(
        &mut self,
        queue: &QueueName,
        name: &str,
        change: ReaderChange,
        caller: &ReaderCaller,
    ) -> Outcome {
        let id = self.queue_id(queue)?;
        self.existing_queue(id).head.settings.check_has_offsets(queue)?;
        check_reader_name(name)?;
        let known = self.named_reader(id, name);
        let active = known.and_then(|reader| self.active_reader(reader));
        let refused =
            |rejection: fn(QueueName, String) -> Rejection| Err(rejection(queue.clone(), name.to_owned()));
        if !caller.may_configure && self.is_foreign_reader(queue, name, change, caller.user.as_ref()) {
            return refused(Rejection::ForeignReader);
        }
        let reply = match !self.rules.has(OldRule::ReadersWithoutOwners) && change.overrides_offset() {
            true => Reply::FormerOffset(known.map(|reader| reader.offset)),
            false => Reply::Done,
        };
        let (offset, session) = match (change, known) {
            (ReaderChange::Claim { stream, .. }, _) if stream != id => {
                return Err(Rejection::QueueNotFound(queue.clone()));
            }
            (ReaderChange::Claim { session, start, .. }, _)
                if active.is_none_or(|active| active == session) =>
            {
                self.sessions.get(session)?;
                (known.map_or(start, |reader| reader.offset), Some(session))
            }
            (ReaderChange::Store { session, offset }, Some(reader))
                if reader.session == Some(session) || mutant!("stale-reader-stores") =>
            {
                (reader.offset.max(offset), reader.session)
            }
            (ReaderChange::Store { .. }, _) => return refused(Rejection::StaleReader),
            (ReaderChange::Reset(offset), _) => (offset, None),
            (ReaderChange::Delete, None) => return refused(Rejection::ReaderNotFound),
            (ReaderChange::Delete, Some(_)) if active.is_none() => {
                self.readers.remove(&self.queues[&id].head, name);
                return Ok(reply);
            }
            (ReaderChange::Claim { .. } | ReaderChange::Delete, _) => {
                return refused(Rejection::ReaderActive);
            }
        };
        let unchanged = known.filter(|reader| reader.offset == offset);
        let owner = match known {
            _ if change.overrides_offset() && mutant!("reset-forgets-owner") => None,
            Some(reader) if reader.owner.is_some() || change.overrides_offset() => reader.owner.clone(),
            _ => caller.user.clone().map(Arc::new),
        };
        let reader = NamedReader {
            offset,
            stored_at: unchanged.map_or(self.now, |reader| reader.stored_at),
            session,
            owner,
        };
        if known.is_none() {
            self.check_reader_count(id, queue.vhost())?;
        }
        self.readers.set(&self.queues[&id].head, name, reader);
        Ok(reply)
    }

    /// One more name is allowed. A vhost must leave as many to the others as it has.
    fn check_reader_count(&self, stream: QueueId, vhost: &str) -> Result<(), Rejection> {
        let exceeded = |limit: String| {
            let remedy = "delete unused ones with `quorate reader delete`";
            Err(Rejection::LimitExceeded(format!("{limit}; {remedy}")))
        };
        let of_stream = self
            .readers
            .by_stream
            .get(&stream)
            .map_or(0, |readers| readers.len());
        let of_vhost = self.readers.by_vhost.get(vhost).copied().unwrap_or(0);
        match self.rules.has(OldRule::ReaderNamesUnshared) {
            _ if of_stream >= NAMED_READERS_PER_STREAM_MAX => exceeded(format!(
                "{NAMED_READERS_PER_STREAM_MAX} named readers of one stream"
            )),
            true if self.readers.count >= NAMED_READERS_MAX_V6 => {
                exceeded(format!("{NAMED_READERS_MAX_V6} named readers of all streams"))
            }
            false if self.readers.count + of_vhost >= NAMED_READERS_MAX => exceeded(format!(
                "{of_vhost} named readers in vhost {vhost}, which must leave as many of the {NAMED_READERS_MAX} to other vhosts"
            )),
            _ => Ok(()),
        }
    }

    /// Whether the counts of names agree with the names, and each stream exists.
    pub(crate) fn has_consistent_readers(&self) -> bool {
        let mut recounted = NamedReaders::default();
        let is_sound = self.readers.by_stream.iter().all(|(id, readers)| {
            (self.queues.get(id))
                .is_some_and(|stream| recounted.restore(&stream.head, ReadersByName::clone(readers)))
        });
        is_sound && (recounted.count, &recounted.by_vhost) == (self.readers.count, &self.readers.by_vhost)
    }
}

impl ReaderChange {
    /// Whether it is a reset or a delete, which change the offset without reading.
    fn overrides_offset(self) -> bool {
        matches!(self, Self::Reset(_) | Self::Delete)
    }
}

impl NamedReaders {
    /// The count at which the vhost with the most names gets no more.
    pub(crate) fn limit(&self) -> usize {
        NAMED_READERS_MAX.saturating_sub(self.by_vhost.values().copied().max().unwrap_or(0))
    }

    /// Adds the names of a stream from a snapshot. Returns false if there are none, or the stream has some already.
    pub(crate) fn restore(&mut self, stream: &Head, readers: ReadersByName) -> bool {
        self.recount(stream, readers.len().cast_signed());
        !readers.is_empty() && self.by_stream.insert(stream.id, Arc::new(readers)).is_none()
    }

    /// Adds an owner from a snapshot. Returns false if there is no such name, or it has one already.
    pub(crate) fn restore_owner(&mut self, stream: QueueId, name: &str, owner: Arc<Owner>) -> bool {
        let readers = self.by_stream.get_mut(&stream).map(Arc::make_mut);
        let reader = readers.and_then(|readers| readers.get_mut(name));
        reader.is_some_and(|reader| reader.owner.replace(owner).is_none())
    }

    pub(crate) fn remove_stream(&mut self, stream: &Head) {
        if let Some(readers) = self.by_stream.remove(&stream.id) {
            self.recount(stream, -readers.len().cast_signed());
        }
    }

    fn set(&mut self, stream: &Head, name: &str, reader: NamedReader) {
        let readers = Arc::make_mut(self.by_stream.entry(stream.id).or_default());
        if let Some(known) = readers.get_mut(name) {
            *known = reader;
        } else {
            readers.insert(name.into(), reader);
            self.recount(stream, 1);
        }
    }

    fn remove(&mut self, stream: &Head, name: &str) {
        let readers = Arc::make_mut(
            self.by_stream
                .get_mut(&stream.id)
                .expect("the caller saw the name"),
        );
        readers.remove(name);
        if readers.is_empty() {
            self.by_stream.remove(&stream.id);
        }
        self.recount(stream, -1);
    }

    fn recount(&mut self, stream: &Head, change: isize) {
        let vhost = stream.name.vhost();
        self.count = self.count.strict_add_signed(change);
        let of_vhost = self.by_vhost.entry(vhost.to_owned()).or_default();
        *of_vhost = of_vhost.strict_add_signed(change);
        if *of_vhost == 0 {
            self.by_vhost.remove(vhost);
        }
    }
}
