//! The transition of a cluster from release 0.6.0, whose nodes have no cluster secret.
//!
//! During the transition a node with a secret also uses plain text, so that older nodes stay members and a rollback stays
//! possible. Machine version 7 ends it, and each node [holds](Stage::Running) that version back until it can do without plain text.
//!
//! A new cluster also passes through the older versions, and must never accept plain text. So the version does not decide. A node is
//! in the transition if an older release has written its data, or if it finds that its cluster is.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_core::MachineVersion;
use quorate_core::ids::ShardId;
use quorate_proto::internal as wire;

use crate::error::MembershipError;
use crate::machine::state_machine::members;
use crate::members::bootstrap;
use crate::members::membership::Membership;
use crate::members::versions::from_wire;
use crate::network::pool::Pool;

const ASK_EVERY: Duration = Duration::from_millis(500);

/// A node's part in the transition. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Transition(Arc<Mutex<Stage>>);

/// Where a node is in the [`Transition`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// Nothing shows that its cluster has had an older release.
    #[default]
    New,
    /// Its cluster may have nodes of an older release, and the node may yet exit because it would lock clients out. It agrees
    /// to no upgrade.
    Unchecked,
    /// Its cluster may have nodes of an older release.
    Running {
        /// Why the node does not agree to machine version 7 yet, as the words that follow its name.
        hold: Option<String>,
    },
    /// Machine version 7 is in force.
    Over {
        /// The node has been in the transition since its start.
        has_run: bool,
    },
}

impl Transition {
    /// The machine version that ends it.
    pub const ENDS_AT: MachineVersion = MachineVersion::V7;

    /// Enters the transition, unless it runs or is over. The node holds the version back until its stage is [set](Self::set).
    pub fn begin(&self) {
        let mut stage = self.0.lock();
        if *stage == Stage::New {
            *stage = Stage::Unchecked;
        }
    }

    /// Replaces the stage.
    pub fn set(&self, stage: Stage) {
        *self.0.lock() = stage;
    }

    /// Whether the node's cluster may have nodes of an older release.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(*self.0.lock(), Stage::Unchecked | Stage::Running { .. })
    }

    /// Whether the node is in the transition, or has been since its start.
    #[must_use]
    pub fn has_run(&self) -> bool {
        matches!(
            *self.0.lock(),
            Stage::Unchecked | Stage::Running { .. } | Stage::Over { has_run: true }
        )
    }

    /// Ends it for good.
    pub fn end(&self) {
        let has_run = self.has_run();
        self.set(Stage::Over { has_run });
    }

    pub(crate) fn is_unchecked(&self) -> bool {
        *self.0.lock() == Stage::Unchecked
    }

    /// See [`Stage::Running`].
    #[must_use]
    pub fn hold(&self) -> Option<String> {
        match &*self.0.lock() {
            Stage::Unchecked => Some("has not checked its links and logins yet".to_owned()),
            Stage::Running { hold } => hold.clone(),
            Stage::New | Stage::Over { .. } => None,
        }
    }
}

/// Begins the transition on a new node that replaces or joins the members of an older cluster.
pub(crate) async fn begin_in_older_cluster(
    cluster: Membership,
    listed: Vec<String>,
    lenient: Option<Pool>,
    transition: Transition,
) {
    while cluster.state.broker.read().machine_version() < Transition::ENDS_AT {
        if !transition.is_running() && cluster.is_in_older_cluster(&listed, lenient.as_ref()).await {
            transition.begin();
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

impl Membership {
    /// One node that has passed the handshake is believed. An answer in plain text proves nothing, so it takes a majority of the
    /// other nodes at the addresses that the operator has listed.
    async fn is_in_older_cluster(&self, listed: &[String], lenient: Option<&Pool>) -> bool {
        let members = members(&self.effective()).into_values();
        let mut addresses = Vec::from_iter(members.map(|member| member.peer_address));
        if addresses.is_empty() {
            addresses = listed.to_vec();
        }
        addresses.retain(|address| *address != self.identity.member.peer_address);

        let is_older = |hello: &wire::HelloResponse| {
            hello.initialized
                && !hello.closed
                && from_wire(hello.machine_version) < Transition::ENDS_AT
                && (self.identity.cluster().is_none() || self.identity.is_own_cluster(&hello.cluster_id))
        };
        let ask = |pool, address| bootstrap::hello(pool, &self.identity, None, address);
        let answers = join_all(addresses.iter().map(|address| ask(&self.pool, address))).await;
        if answers.iter().flatten().any(is_older) {
            return true;
        }
        let Some(lenient) = lenient else { return false };
        let silent = addresses
            .iter()
            .zip(&answers)
            .filter(|(_, answer)| answer.is_err());
        let in_plain_text = join_all(silent.map(|(address, _)| ask(lenient, address))).await;
        let older = in_plain_text.iter().flatten().filter(|hello| is_older(hello));
        let is_own = |hello: &&wire::HelloResponse| {
            (hello.node.as_ref()).is_some_and(|node| node.node_id == self.identity.node_id)
        };
        older.count() * 2 > addresses.len() - answers.iter().flatten().filter(is_own).count()
    }

    /// The other members that do not [prove](crate::Transport::prove) themselves now, by their names.
    pub(crate) async fn unproven(&self) -> Vec<String> {
        let mut others = members(&self.effective());
        others.remove(&self.identity.node_id);
        let asked = others.into_iter().map(|(id, member)| async move {
            let address = self.pool.dial(Some(id), &member.peer_address);
            let answer = self.pool.link(Some(id), &member.peer_address).answer;
            let proof = answer.wait(Duration::ZERO, self.pool.transport().prove(&address));
            let is_proven =
                matches!(proof.await, Ok(Ok(()))) && self.has_newest_secret(id, &member.peer_address).await;
            (!is_proven).then_some(member.name)
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Refuses a node that has only the new secret while a running member has only the former, because the two could not connect.
    pub(crate) async fn admit_secret(&self, address: &str) -> Result<(), MembershipError> {
        let dialled = self.pool.dial(None, address);
        if self.identity.shard != ShardId::ROOT || !self.pool.transport().lacks_former_secret(&dialled).await
        {
            return Ok(());
        }
        let unproven = self.unproven().await;
        let peers = self.survey().await.peers;
        let mut running = peers.iter().filter(|peer| peer.hello.is_some());
        match running.find(|peer| unproven.contains(&peer.member.name)) {
            None => Ok(()),
            Some(behind) => Err(MembershipError::Refused(format!(
                "the node at {address} lacks the former cluster secret, and node {} the new one; restart that member with the new \
                 secret, or start the new node with the former one first",
                behind.label()
            ))),
        }
    }

    /// Asks a member only while a node with certificates changes its secret.
    async fn has_newest_secret(&self, id: u64, address: &str) -> bool {
        let [newest, _, ..] = &self.pool.transport().secret_names()[..] else {
            return true;
        };
        let hello = bootstrap::hello(&self.pool, &self.identity, Some(id), address).await;
        hello.is_ok_and(|hello| hello.secret_name == *newest)
    }
}
