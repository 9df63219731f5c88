//! Regression test for the data loss that `enable_leader_restore` would allow.
//!
//! A leader replicates an entry before its own flush, the followers commit it, and the client gets its
//! confirm. The leader then crashes and loses the entry. If it resumed as leader without an election, it
//! would reuse that log id for another entry. Followers compare only ids and would report that they have it,
//! so two acknowledged entries would share one index.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader, RaftNetworkV2, Snapshot};
use parking_lot::Mutex;
use quorate_core::ids::{NodeId, Timestamp};
use quorate_core::{Broker, batch};
use quorate_storage::{Journal, Options, Store};

use crate::config::{Config, raft_config};
use crate::snapshot::SnapshotData;
use crate::state_machine::{Observed, Observer, StateMachine};
use crate::types::{Batch, Entry, LeaderId, LogId, Member, Raft, TypeConfig, Vote};

/// A log that can withhold its flushes, and forget what it has not flushed.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Disk>>);

#[derive(Default)]
struct Disk {
    vote: Option<Vote>,
    written: BTreeMap<u64, Entry>,
    flushed: BTreeMap<u64, Entry>,
    withheld: Option<Vec<IOFlushed<TypeConfig>>>,
}

impl Log {
    fn withhold(&self) {
        self.0.lock().withheld = Some(Vec::new());
    }

    fn crash(&self) {
        let mut disk = self.0.lock();
        disk.written = disk.flushed.clone();
        disk.withheld = None;
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(self
            .0
            .lock()
            .written
            .range(range)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_log_id = self
            .0
            .lock()
            .written
            .last_key_value()
            .map(|(_, entry)| entry.log_id);
        Ok(LogState {
            last_purged_log_id: None,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.0.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut disk = self.0.lock();
        disk.written
            .extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
        if let Some(withheld) = &mut disk.withheld {
            withheld.push(callback);
            return Ok(());
        }
        disk.flushed = disk.written.clone();
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index + 1);
        let mut disk = self.0.lock();
        disk.written.split_off(&from);
        disk.flushed.split_off(&from);
        Ok(())
    }

    async fn purge(&mut self, _: LogId) -> io::Result<()> {
        Ok(()) // nothing writes a snapshot here
    }
}

/// Calls the other node's functions.
#[derive(Clone, Default)]
struct Wires(Arc<Mutex<BTreeMap<u64, Raft>>>);

struct Wire(Wires, u64);

type RpcError = RPCError<TypeConfig>;

impl Wire {
    fn peer(&self) -> Result<Raft, RpcError> {
        self.0
            .0
            .lock()
            .get(&self.1)
            .cloned()
            .ok_or_else(|| unreachable(&"down"))
    }
}

fn unreachable(why: &dyn ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(why.to_string()))
}

impl RaftNetworkFactory<TypeConfig> for Wires {
    type Network = Wire;

    async fn new_client(&mut self, target: u64, _: &Member) -> Wire {
        Wire(self.clone(), target)
    }
}

impl RaftNetworkV2<TypeConfig> for Wire {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        self.peer()?
            .append_entries(request)
            .await
            .map_err(|error| unreachable(&error))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.peer()?
            .vote(request)
            .await
            .map_err(|error| unreachable(&error))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        self.peer()?
            .pre_vote(request)
            .await
            .map_err(|error| unreachable(&error))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot<LeaderId, u64, Member, SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(unreachable(&"no snapshots here").into())
    }
}

struct Nobody;

impl Observer for Nobody {
    fn opened(&self, _: NodeId, _: Journal) {}
    fn applied(&self, _: Observed<'_>, _: &Broker) {}
    fn restored(&self, _: u64, _: u64, _: &Broker) {}
    fn keep(&self, _: u64) {}
}

struct Node {
    id: u64,
    dir: tempfile::TempDir,
    log: Log,
}

impl Node {
    async fn start(&self, wires: &Wires, restore: bool) -> Raft {
        let life = tempfile::tempdir_in(self.dir.path()).unwrap();
        let store = Arc::new(Store::open(&life.keep(), Options::default()).unwrap());
        let machine = StateMachine::new(self.id, store, Arc::new(Nobody));
        let mut config = raft_config(&Config::default()).unwrap();
        if restore {
            Arc::make_mut(&mut config).enable_leader_restore = Some(true);
        }
        let raft = Box::pin(Raft::new(
            self.id,
            config,
            wires.clone(),
            self.log.clone(),
            machine,
        ))
        .await
        .unwrap();
        wires.0.lock().insert(self.id, raft.clone());
        raft
    }
}

fn entry(stamp: u64) -> Batch {
    Batch(batch::encode(
        quorate_core::MachineVersion::V1,
        Timestamp(stamp),
        &[],
        &[],
    ))
}

async fn leader(wires: &Wires) -> (u64, Raft) {
    let patience = tokio::time::Instant::now() + Duration::from_secs(20);
    loop {
        let nodes: Vec<_> = wires
            .0
            .lock()
            .iter()
            .map(|(id, raft)| (*id, raft.clone()))
            .collect();
        let leads = |raft: &Raft| {
            raft.as_leader()
                .is_ok_and(|leader| leader.last_quorum_acked().is_some())
        };
        if let Some(found) = nodes.into_iter().find(|(_, raft)| leads(raft)) {
            return found;
        }
        assert!(tokio::time::Instant::now() < patience, "nobody leads");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn write(wires: &Wires, what: &Batch) -> LogId {
    loop {
        let (_, raft) = leader(wires).await;
        if let Ok(response) = raft.client_write(what.clone()).await {
            return response.log_id;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_lost_its_unflushed_entries_does_not_lead_on() {
    replay(false).await;
}

/// Shows that the test above can fail. Run it when openraft is updated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "shows what openraft does with its default, which may change"]
#[should_panic(expected = "was given the place of")]
async fn it_would_with_the_default() {
    replay(true).await;
}

async fn replay(restore: bool) {
    let wires = Wires::default();
    let nodes: Vec<_> = (1..=3)
        .map(|id| Node {
            id,
            dir: tempfile::tempdir().unwrap(),
            log: Log::default(),
        })
        .collect();
    for node in &nodes {
        node.start(&wires, restore).await;
    }
    let first = wires.0.lock()[&1].clone();
    first
        .initialize(
            (1..=3)
                .map(|id| (id, Member::default()))
                .collect::<BTreeMap<_, _>>(),
        )
        .await
        .unwrap();
    write(&wires, &entry(1)).await;

    // Acknowledged by the followers' disks alone.
    let (led, raft) = leader(&wires).await;
    let node = nodes.iter().find(|node| node.id == led).unwrap();
    node.log.withhold();
    let a = write(&wires, &entry(2)).await;
    assert_eq!(a.leader_id.node_id, led);

    wires.0.lock().remove(&led);
    raft.shutdown().await.unwrap();
    node.log.crash();
    assert!(!node.log.0.lock().written.contains_key(&a.index));
    node.start(&wires, restore).await;
    let b = write(&wires, &entry(3)).await;
    assert!(b.index > a.index, "{b} was given the place of {a}");

    let expected: Bytes = entry(2).0;
    let patience = tokio::time::Instant::now() + Duration::from_secs(20);
    for node in &nodes {
        loop {
            let found = node.log.0.lock().written.get(&a.index).cloned();
            if let Some(found) = found
                && node.log.0.lock().written.contains_key(&b.index)
            {
                assert_eq!(
                    found.payload,
                    EntryPayload::Normal(Batch(expected.clone())),
                    "on node {}",
                    node.id
                );
                break;
            }
            assert!(
                tokio::time::Instant::now() < patience,
                "node {} does not catch up",
                node.id
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    let running: Vec<_> = wires.0.lock().values().cloned().collect();
    for raft in running {
        raft.shutdown().await.unwrap();
    }
}
