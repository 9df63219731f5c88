//! Writes a snapshot as a stream of frames.

use std::borrow::Cow;

use quorate_mutants::mutant;
use xxhash_rust::xxh3::Xxh3;

use super::format::Frame;
use super::{PIECE_BYTES_MAX, SavedExchange, SavedQueue, SavedSession, Snapshot};
use crate::access::{Access, LoginRule};
use crate::command::CopyLimits;
use crate::delivery::quantum::Quantum;
use crate::delivery::session::Consumer;
use crate::fork::Forks;
use crate::machine::hash::encode_into;
use crate::message::dedup::DedupEntry;
use crate::placement::Moves;
use crate::queue::pending_deletes::PendingDelete;
use crate::queue::{Pages, Record};
use crate::version::MachineVersion;

impl Snapshot {
    /// Writes it out in pieces of at most [`PIECE_BYTES_MAX`]. Equal states give
    /// equal bytes.
    ///
    /// # Errors
    ///
    /// The first that the sink returns; nothing is written after it.
    ///
    /// # Panics
    ///
    /// If the state is below [the floor](MachineVersion::FLOOR), whose frames only earlier releases can write.
    /// One without any entry has none of those.
    pub fn write<E>(&self, sink: &mut dyn FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        assert!(
            self.version >= MachineVersion::FLOOR || self.root.index == 0,
            "a group writes no snapshot under machine version {}",
            self.version
        );
        let mut writer = Writer {
            sink,
            buffer: vec![self.version.0],
            hash: Xxh3::new(),
            scratch: Vec::new(),
        };
        writer.frame(&Frame::Root(Cow::Borrowed(&self.root)))?;
        for SavedQueue {
            head,
            groups,
            records,
            due_times,
            delivery_times,
            fields,
            unread,
            full_targets,
            dedup,
            newest,
            buckets,
            suspects_wait,
            awaited_consumers,
            stream,
        } in &self.queues
        {
            writer.frame(&Frame::Queue(Cow::Borrowed(head)))?;
            for (number, page) in groups.pages() {
                let page = Cow::Borrowed(page);
                writer.frame(&Frame::Groups { number, page })?;
            }
            writer.pages(records)?;
            if !mutant!("snapshot-without-dedup") {
                writer.window(dedup)?;
            }

            for (position, record) in records.iter() {
                if let Some(history) = record.history() {
                    writer.frame(&Frame::DeathRecords(position, Cow::Borrowed(history)))?;
                    if let Some(exchange) = &history.last_exchange {
                        writer.frame(&Frame::LastDeathExchange(position, exchange.clone()))?;
                    }
                }
                if let Some(in_token) = record.lease().and_then(|lease| lease.token_position) {
                    writer.frame(&Frame::TokenPosition(position, in_token))?;
                }
                if record.is_replayed() {
                    writer.frame(&Frame::Replayed(position))?;
                }
                if let Some(succession) = record.succession() {
                    writer.frame(&Frame::Succession(position, succession))?;
                }
                if let Some(transit) = record.transit() {
                    writer.frame(&Frame::Transit(position, transit))?;
                }
                if let Some(annotations) = record.annotations() {
                    writer.frame(&Frame::Annotations(position, annotations.clone()))?;
                }
                if let Some(suspect) = record.suspect() {
                    writer.frame(&Frame::Suspect(position, suspect))?;
                }
            }
            for (number, page) in newest.pages() {
                writer.frame(&Frame::Newest(number, Cow::Borrowed(page)))?;
            }
            for (number, page) in due_times.pages() {
                writer.frame(&Frame::DueTimes(number, Cow::Borrowed(page)))?;
            }
            for (number, page) in delivery_times.pages() {
                writer.frame(&Frame::DeliveryTimes(number, Cow::Borrowed(page)))?;
            }
            for (number, page) in fields.pages() {
                writer.frame(&Frame::Fields(number, Cow::Borrowed(page)))?;
            }
            for (number, page) in unread.pages() {
                writer.frame(&Frame::Unread(number, Cow::Borrowed(page)))?;
            }
            for (number, page) in full_targets.pages() {
                writer.frame(&Frame::FullTargets(number, Cow::Borrowed(page)))?;
            }
            for (number, page) in buckets.pages() {
                writer.frame(&Frame::Buckets(number, Cow::Borrowed(page)))?;
            }
            if let Some(wait) = suspects_wait {
                writer.frame(&Frame::SuspectsWait(*wait))?;
            }
            if let Some(awaited) = awaited_consumers {
                writer.frame(&Frame::AwaitedConsumers(Cow::Borrowed(awaited)))?;
            }
            if let Some(extensions) = self.ttl_extensions.get(&head.id) {
                writer.frame(&Frame::TtlExtensions(Cow::Borrowed(extensions)))?;
            }
            if head.totals.replaced > 0 {
                writer.frame(&Frame::Replaced(head.totals.replaced))?;
            }
            if let Some(readers) = self.readers.by_stream.get(&head.id) {
                writer.frame(&Frame::NamedReaders(Cow::Borrowed(readers)))?;
                for (name, reader) in readers.iter() {
                    if let Some(owner) = &reader.owner {
                        writer.frame(&Frame::ReaderOwner(name.clone(), owner.clone()))?;
                    }
                }
            }
            if let Some(stream) = stream {
                writer.frame(&Frame::Stream(stream.head))?;
                for (is_loose, chunks) in [(false, &stream.packed), (true, &stream.loose)] {
                    for (number, page) in chunks.pages() {
                        writer.frame(&Frame::Chunks(is_loose, number, Cow::Borrowed(page)))?;
                    }
                }
            }
        }
        for chunks in &self.pending_deletes.chunks {
            for (place, (number, page)) in chunks.pages().enumerate() {
                writer.frame(&Frame::PendingChunks(place == 0, number, Cow::Borrowed(page)))?;
            }
        }
        for PendingDelete { head, records } in &self.pending_deletes.queue {
            writer.frame(&Frame::PendingDelete(Cow::Borrowed(head)))?;
            if head.is_moved {
                writer.frame(&Frame::Moved)?;
            }
            writer.pages(records)?;
        }
        for SavedExchange { head, dedup, .. } in &self.exchanges {
            writer.frame(&Frame::Exchange(Cow::Borrowed(head)))?;
            writer.window(dedup)?;
        }
        for exchange in &self.exchanges {
            for binding in exchange.bindings.iter() {
                writer.frame(&match exchange.binding_arguments.get(binding) {
                    None => Frame::Binding(Cow::Borrowed(binding)),
                    Some(json) => Frame::DeclaredBinding(Cow::Borrowed(binding), Cow::Borrowed(json)),
                })?;
            }
        }
        for SavedSession {
            id,
            head,
            consumers,
            shared_credits,
            is_resumable,
        } in &self.sessions
        {
            writer.frame(&Frame::Session {
                id: *id,
                head: *head,
                consumers: Cow::Borrowed(consumers),
            })?;
            if !is_resumable {
                writer.frame(&Frame::NotResumable(*id))?;
            }
            for (group, shared) in shared_credits {
                writer.frame(&Frame::SharedCredit(*id, *group, shared.credit))?;
            }
            for (
                consumer,
                Consumer {
                    quantum,
                    trial,
                    timed_out,
                    pauses_on_expiry,
                    link_credit,
                    ..
                },
            ) in consumers
            {
                if *pauses_on_expiry {
                    writer.frame(&Frame::PausesOnExpiry(*id, *consumer))?;
                }
                if let Some(link) = link_credit {
                    writer.frame(&Frame::LinkCredit(*id, *consumer, Cow::Borrowed(link)))?;
                }
                if let Some(timed_out) = timed_out {
                    writer.frame(&Frame::TimedOut(*id, *consumer, Cow::Borrowed(timed_out)))?;
                }
                if let Some(trial) = trial {
                    writer.frame(&Frame::Trial(*id, *consumer, *trial))?;
                }
                if *quantum != Quantum::default() {
                    writer.frame(&Frame::Quantum(*id, *consumer, *quantum))?;
                }
            }
        }
        for waiter in &self.waiters {
            writer.frame(&Frame::Waiter(Cow::Borrowed(waiter)))?;
        }
        for (id, client) in &self.clients {
            writer.frame(&Frame::Client {
                id: *id,
                head: client.head,
            })?;
            for (sequence, executed) in &client.outcomes {
                let executed = Cow::Borrowed(executed);
                writer.frame(&Frame::Outcome {
                    sequence: *sequence,
                    executed,
                })?;
            }
        }
        writer.access(&self.access)?;
        for policy in self.policies.iter() {
            writer.frame(&Frame::Policy(Box::new(Cow::Borrowed(policy))))?;
        }
        for (vhost, sweep) in &self.policies.sweeps {
            writer.frame(&Frame::Sweep(vhost.clone(), Cow::Borrowed(sweep)))?;
        }
        for schedule in &self.schedules {
            writer.frame(&Frame::Schedule(Box::new(Cow::Borrowed(schedule))))?;
        }
        if self.placements.changed_at != 0 {
            writer.frame(&Frame::Placements(Cow::Borrowed(&self.placements)))?;
        }
        if let Some(role) = self.shard_role {
            writer.frame(&Frame::ShardRole(role))?;
            if let Some(revision) = role.partial_revision {
                writer.frame(&Frame::PartialRevision(revision))?;
            }
        }
        if let Some(evicted) = &self.evicted {
            writer.frame(&Frame::Evicted(Cow::Borrowed(evicted)))?;
        }
        if self.wall_offset.0 != 0 {
            writer.frame(&Frame::WallOffset(self.wall_offset))?;
        }
        if self.header_generation != 0 {
            writer.frame(&Frame::HeaderGeneration(self.header_generation))?;
        }
        if self.copy_limits != CopyLimits::default() {
            writer.frame(&Frame::CopyLimits(Cow::Borrowed(&self.copy_limits)))?;
        }
        if !self.placements.unavailable.is_empty() {
            writer.frame(&Frame::UnavailableShards(Cow::Borrowed(
                &self.placements.unavailable,
            )))?;
        }
        for (shard, record) in &self.placements.shards {
            if record.replica_count.is_some() || !record.standbys.is_empty() {
                let standbys = Cow::Borrowed(&record.standbys[..]);
                writer.frame(&Frame::ShardReplicas(*shard, record.replica_count, standbys))?;
            }
        }
        if self.sites != crate::sites::Sites::default() {
            writer.frame(&Frame::Sites(Cow::Borrowed(&self.sites)))?;
        }
        if !self.ceilings.is_empty() {
            writer.frame(&Frame::Ceilings(Cow::Borrowed(&self.ceilings)))?;
        }
        if self.moves != Moves::default() {
            writer.frame(&Frame::Moves(Box::new(Cow::Borrowed(&self.moves))))?;
        }
        if let Some(pause_max) = self.moves.current.as_ref().and_then(|it| it.pause_max) {
            writer.frame(&Frame::PauseMax(pause_max))?;
        }
        if self.forks != Forks::default() {
            writer.frame(&Frame::Forks(Cow::Borrowed(&self.forks)))?;
        }
        for (number, page) in self.moved_contents.pages() {
            writer.frame(&Frame::MovedContents(number, Cow::Borrowed(page)))?;
        }
        for start in &self.leaderships {
            writer.frame(&Frame::Leadership(*start))?;
        }
        writer.finish()
    }
}

struct Writer<'a, E> {
    sink: &'a mut dyn FnMut(&[u8]) -> Result<(), E>,
    /// Less than a piece, between two frames.
    buffer: Vec<u8>,
    /// Over what went to the sink.
    hash: Xxh3,
    scratch: Vec<u8>,
}

impl<E> Writer<'_, E> {
    fn frame(&mut self, frame: &Frame<'_>) -> Result<(), E> {
        self.scratch.clear();
        encode_into(frame, &mut self.scratch);
        let length = u32::try_from(self.scratch.len()).expect("a frame is far below 4 GiB");
        self.buffer.extend_from_slice(&length.to_le_bytes());
        self.buffer.extend_from_slice(&self.scratch);
        let whole = self.buffer.len() - self.buffer.len() % PIECE_BYTES_MAX;
        for piece in self.buffer[..whole].chunks(PIECE_BYTES_MAX) {
            self.hash.update(piece);
            (self.sink)(piece)?;
        }
        self.buffer.drain(..whole);
        Ok(())
    }

    fn access(&mut self, access: &Access) -> Result<(), E> {
        if *access != Access::default() {
            self.frame(&Frame::Access(Cow::Borrowed(access)))?;
        }
        if access.login_rule != LoginRule::default() {
            self.frame(&Frame::LoginRule(access.login_rule))?;
        }
        for (name, issuer) in &access.issuers {
            self.frame(&Frame::Issuer(name.clone(), Box::new(Cow::Borrowed(issuer))))?;
        }
        for (name, user) in &access.users {
            if !user.tags.is_empty() || !user.topic_permissions.is_empty() {
                self.frame(&Frame::User(
                    name.clone(),
                    Cow::Borrowed(&user.tags),
                    Cow::Borrowed(&user.topic_permissions),
                ))?;
            }
        }
        for (vhost, info) in &access.vhost_infos {
            self.frame(&Frame::Vhost(vhost.clone(), Cow::Borrowed(info)))?;
        }
        for (name, json) in &access.parameters {
            self.frame(&Frame::Parameter(name.into(), json.into()))?;
        }
        Ok(())
    }

    fn pages(&mut self, records: &Pages<Record>) -> Result<(), E> {
        for (number, page) in records.pages() {
            let properties_bytes = || page.items().map(|record| record.properties_bytes);
            if properties_bytes().any(|bytes| bytes > 0) {
                self.frame(&Frame::PropertiesBytes(properties_bytes().collect()))?;
            }
            self.frame(&Frame::Page {
                number,
                page: Cow::Borrowed(page),
            })?;
        }
        Ok(())
    }

    fn window(&mut self, remembered: &Pages<DedupEntry>) -> Result<(), E> {
        for (number, page) in remembered.pages() {
            let page = Cow::Borrowed(page);
            self.frame(&Frame::Window { number, page })?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), E> {
        let mut hash = self.hash.clone();
        hash.update(&self.buffer);
        self.frame(&Frame::End {
            checksum: hash.digest(),
        })?;
        if self.buffer.is_empty() {
            Ok(())
        } else {
            (self.sink)(&self.buffer)
        }
    }
}
