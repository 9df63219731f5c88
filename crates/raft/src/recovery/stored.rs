//! Reads the state in a directory that no node runs.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_core::StateMachine;
use quorate_core::ids::{MessageId, NodeId};
use quorate_storage::{Journal, WorkingCopy};

use crate::config::Config;
use crate::consensus::open_store;
use crate::error::{ContentError, StartError};
use crate::health::Waits;
use crate::machine::state_machine::{MachineAdapter, Observed, Observer, Shared};
use crate::recovery;
use crate::recovery::log_end::LogEnd;
use crate::store::contents::Reader;

/// One Raft group's directory, with its whole log applied. The directory is locked until this is dropped.
pub struct StoredGroup {
    /// The last entry of its log.
    pub end: LogEnd,
    /// Its Raft id.
    pub id: NodeId,
    state: Arc<Shared>,
    contents: Arc<Reader>,
    _copy: WorkingCopy,
}

struct Unobserved;

impl StoredGroup {
    /// Opens a directory that holds a store, and writes nothing to it. It works in `scratch`, a new directory that the caller removes.
    #[inline(never)]
    pub fn open(dir: PathBuf, scratch: PathBuf) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let copy = WorkingCopy::create(&dir, &scratch).map_err(StartError::Open)?;
            let store = Arc::new(open_store(scratch, Config::default().storage).await?);
            let identity = store.identity();
            let mut machine = MachineAdapter::new(identity.node_id, Arc::clone(&store), Arc::new(Unobserved));
            let last = recovery::replay(&mut machine).await;
            let last = last.map_err(|error| StartError::of_loading(&error))?;
            Ok(Self {
                end: LogEnd {
                    cluster: identity.cluster_id,
                    term: last.leader_id.term,
                    index: last.index,
                },
                id: NodeId(identity.node_id),
                state: machine.shared(),
                contents: Reader::new(store, Waits::default(), move || last.index),
                _copy: copy,
            })
        })
    }

    /// Reads the state.
    pub fn with_state<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> T {
        look(&self.state.broker.read())
    }

    /// Reads the content at a key; `bytes` is its expected length.
    pub async fn content(&self, key: MessageId, bytes: u32) -> Result<Bytes, ContentError> {
        self.contents.content(key, bytes).await
    }
}

impl Observer for Unobserved {
    fn opened(&self, _: NodeId, _: Journal) {}
    fn applied(&self, _: Observed<'_>, _: &StateMachine) {}
    fn restored(&self, _: u64, _: u64, _: &StateMachine) {}
    fn keep(&self, _: u64) {}
}
