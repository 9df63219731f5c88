//! Tests of openraft's behaviour that the adapter relies on, with a log and a network that misbehave on demand
//! (ADR 0001).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::poll_fn;
use futures_util::{Stream, StreamExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader, RaftNetworkV2};
use parking_lot::Mutex;
use quorate_core::ids::{NodeId, Timestamp};
use quorate_core::{StateMachine, batch};
use quorate_storage::{Journal, Options, Store};
use tokio::sync::oneshot;

use crate::config::{Config, raft_config};
use crate::machine::state_machine::{MachineAdapter, Observed, Observer};
use crate::snapshot::SnapshotData;
use crate::types::{Batch, Entry, LogId, Member, Raft, Snapshot, TypeConfig, Vote};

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
struct Wires {
    nodes: Arc<Mutex<BTreeMap<u64, Raft>>>,
    /// Like an HTTP/2 connection, the network keeps the request stream of an append session that has ended.
    sessions: Arc<Mutex<Vec<Session>>>,
}

struct Session {
    requests: Arc<Mutex<BoxStream<'static, AppendEntriesRequest<TypeConfig>>>>,
    /// Dropping it fails the session.
    connection: oneshot::Sender<()>,
}

struct Wire(Wires, u64);

type RpcError = RPCError<TypeConfig>;

impl Wire {
    fn peer(&self) -> Result<Raft, RpcError> {
        self.0
            .nodes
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
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let mut results = Box::pin(self.peer()?.stream_append(futures_util::stream::iter([request])));
        let result = results.next().await.ok_or_else(|| unreachable(&"stopped"))?;
        result.map_err(|error| unreachable(&error))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let requests = Arc::new(Mutex::new(requests.fuse().boxed()));
        let (connection, broken) = oneshot::channel();
        self.0.sessions.lock().push(Session {
            requests: Arc::clone(&requests),
            connection,
        });
        let requests = poll_fn(move |context| requests.lock().poll_next_unpin(context));
        Box::pin(async move {
            let mut results = stream_append_sequential(self, requests, option)
                .await?
                .take_until(broken);
            let results = poll_fn(move |context| match results.poll_next_unpin(context) {
                Poll::Ready(None) => Poll::Ready(results.take_result().map(|_| Err(unreachable(&"broken")))),
                other => other,
            });
            Ok(results.boxed())
        })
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
        _: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(unreachable(&"no snapshots here").into())
    }
}

struct Nobody;

impl Observer for Nobody {
    fn opened(&self, _: NodeId, _: Journal) {}
    fn applied(&self, _: Observed<'_>, _: &StateMachine) {}
    fn restored(&self, _: u64, _: u64, _: &StateMachine) {}
    fn keep(&self, _: u64) {}
}

struct Node {
    id: u64,
    dir: tempfile::TempDir,
    log: Log,
}

impl Node {
    async fn start(&self, wires: &Wires) -> Raft {
        let life = tempfile::tempdir_in(self.dir.path()).unwrap();
        let store = Arc::new(Store::open(&life.keep(), Options::default()).unwrap());
        let machine = MachineAdapter::new(self.id, store, Arc::new(Nobody));
        let config = raft_config(&Config::default()).unwrap();
        let raft = Box::pin(openraft::Raft::new(
            self.id,
            config,
            wires.clone(),
            self.log.clone(),
            machine,
        ))
        .await
        .map(Raft::new)
        .unwrap();
        wires.nodes.lock().insert(self.id, raft.clone());
        raft
    }
}

fn entry(stamp: u64) -> Batch {
    Batch(batch::encode(
        quorate_core::MachineVersion::FLOOR,
        Timestamp(stamp),
        &[],
        &[],
    ))
}

async fn leader(wires: &Wires) -> (u64, Raft) {
    loop {
        let nodes: Vec<_> = wires
            .nodes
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

async fn cluster() -> (Wires, Vec<Node>) {
    let wires = Wires::default();
    let nodes: Vec<_> = (1..=3)
        .map(|id| Node {
            id,
            dir: tempfile::tempdir().unwrap(),
            log: Log::default(),
        })
        .collect();
    for node in &nodes {
        node.start(&wires).await;
    }
    let first = wires.nodes.lock()[&1].clone();
    first
        .initialize(
            (1..=3)
                .map(|id| (id, Member::default()))
                .collect::<BTreeMap<_, _>>(),
        )
        .await
        .unwrap();
    let first = write(&wires, &entry(1)).await;
    replicated(&nodes, first).await;
    (wires, nodes)
}

async fn replicated(nodes: &[Node], id: LogId) {
    while !nodes
        .iter()
        .all(|node| node.log.0.lock().written.contains_key(&id.index))
    {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs in virtual time, so that no election interferes.
fn scenario(scene: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let ended =
        runtime.block_on(async { tokio::time::timeout(Duration::from_secs(60), Box::pin(scene)).await });
    ended.expect("the cluster is stuck");
}

#[test]
fn a_kept_request_stream_neither_blocks_the_next_session_nor_takes_its_entries() {
    scenario(async {
        let (wires, nodes) = cluster().await;
        let sessions = std::mem::take(&mut *wires.sessions.lock());
        let open = sessions.iter().filter(|session| !session.connection.is_closed());
        assert!(open.count() >= 2, "a session to each follower waits for entries");
        let kept: Vec<_> = sessions.into_iter().map(|session| session.requests).collect();

        replicated(&nodes, write(&wires, &entry(2)).await).await;
        for requests in kept {
            let taken = poll_fn(|context| requests.lock().poll_next_unpin(context))
                .next()
                .await;
            assert!(taken.is_none(), "{taken:?}");
        }
    });
}

/// A leader replicates an entry before its own flush, the followers commit it, and the leader loses it in a crash.
/// If it led on without an election, it would reuse that log id. Followers compare only ids, so two acknowledged
/// entries would share one index.
#[test]
fn a_leader_that_lost_its_unflushed_entries_does_not_lead_on() {
    scenario(async {
        let (wires, nodes) = cluster().await;
        // Acknowledged by the followers' disks alone.
        let (led, raft) = leader(&wires).await;
        let node = nodes.iter().find(|node| node.id == led).unwrap();
        node.log.withhold();
        let a = write(&wires, &entry(2)).await;
        assert_eq!(a.leader_id.node_id, led);

        wires.nodes.lock().remove(&led);
        raft.shutdown().await.unwrap();
        node.log.crash();
        assert!(!node.log.0.lock().written.contains_key(&a.index));
        node.start(&wires).await;
        let b = write(&wires, &entry(3)).await;
        assert!(b.index > a.index, "{b} was given the place of {a}");

        replicated(&nodes, b).await;
        for node in &nodes {
            let found = node.log.0.lock().written[&a.index].payload.clone();
            assert_eq!(found, EntryPayload::Normal(entry(2)), "on node {}", node.id);
        }
    });
}
