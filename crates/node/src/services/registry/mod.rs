//! The registry of this node's connections, and the task that blocks, unblocks and closes them.
//!
//! | file | purpose |
//! | --- | --- |
//! | `details` | what a gateway reports of a handshake and of channels |
//! | `listing` | lists and closes connections for an operator |

mod details;
mod listing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::access::GUEST;
use quorate_core::ids::{QueueName, SessionId, ShardId, Timestamp, UserName, VhostName};
use quorate_core::quota::{Quota, QuotaOwner};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub use self::details::{ChannelConsumer, ChannelInfo, ChannelMode, ChannelSetup, ChannelStatus, Handshake};
pub use self::listing::ConnectionInfo;
use crate::access::Login;
use crate::common::error::{BrokerError, Reason};
use crate::groups::{Publisher, RaftGroups};
use crate::net::growth::{Counted, Kind};
use crate::services::events::EventLog;
use crate::shard::stats::activity::{Count, Samples};

const CHECK_EVERY: Duration = Duration::from_millis(200);

/// While the node's own availability stays the same, a check visits this many connections, or enough to visit all in
/// [`CHECKS_PER_PASS`] checks.
const VISITS_MIN: usize = 500;

const CHECKS_PER_PASS: usize = 4;

/// Longer than an election, so that publishers are not blocked by every leader change.
const BLOCK_WITHOUT_LEADER_AFTER: Duration = Duration::from_secs(2);

/// Maximum characters of a connection's name, which its client chooses.
const NAME_CHARS_MAX: usize = 255;

/// A connected client.
#[derive(Clone, Debug)]
pub struct Client {
    /// As listings show it, such as `amqp`.
    pub protocol: &'static str,
    /// The client's address.
    pub address: SocketAddr,
    /// The name that the client gave; may be empty.
    pub name: String,
    /// The logged-in user, or `guest` if anonymous.
    pub user: UserName,
    /// The vhost of its queues and exchanges.
    pub vhost: VhostName,
}

/// A connection is listed, and counts against quotas, until this is dropped.
pub(crate) struct Registration(pub(crate) Arc<Entry>);

/// What a connection may do. The texts are for its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Availability {
    /// It may publish and consume.
    Open,
    /// It must not publish for now: a node is past a watermark, there is no leader, or commands do not commit.
    Blocked(String),
    /// It must close.
    Closed(Reason, String),
}

pub(crate) struct Registry {
    groups: RaftGroups,
    events: Arc<EventLog>,
    entries: Mutex<BTreeMap<u64, Arc<Entry>>>,
    next_id: AtomicU64,
    added: Notify,
}

pub(crate) struct Entry {
    pub(crate) id: u64,
    registry: Arc<Registry>,
    pub(crate) login: Arc<Login>,
    pub(crate) client: Client,
    pub(crate) connected_at: Timestamp,
    pub(crate) handshake: OnceLock<Handshake>,
    pub(crate) channels: Mutex<BTreeMap<u16, (Arc<ChannelStatus>, Counted)>>,
    pub(crate) session: Mutex<Option<SessionId>>,
    pub(crate) availability: watch::Sender<Availability>,
    pub(crate) publisher: Publisher,
    has_expired: AtomicBool,
    /// Of the bytes that its socket has received and sent.
    pub(crate) traffic: Mutex<Samples<2>>,
    /// The Raft groups that it has consumed from or published to.
    used_groups: Mutex<BTreeSet<ShardId>>,
}

impl Registry {
    pub(crate) fn new(groups: RaftGroups, events: Arc<EventLog>) -> Self {
        Self {
            groups,
            events,
            entries: Mutex::default(),
            next_id: AtomicU64::new(0),
            added: Notify::new(),
        }
    }

    /// Registers a connection of a login, if the quotas allow one.
    pub(crate) fn register(
        self: &Arc<Self>,
        login: &Arc<Login>,
        vhost: VhostName,
        mut name: String,
    ) -> Result<Registration, BrokerError> {
        if let Some((end, _)) = name.char_indices().nth(NAME_CHARS_MAX) {
            name.truncate(end);
        }
        let origin = login.origin().ok_or(BrokerError::LoginRefused(
            "the connection has not logged in".into(),
        ))?;
        let guest = || UserName::new(GUEST).expect("it is a valid name");
        let alarm = self.groups.root().consensus.alarm();
        let entry = Arc::new(Entry {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            registry: self.clone(),
            login: login.ignoring_password(),
            client: Client {
                protocol: origin.protocol,
                address: origin.address,
                name,
                user: (login.caller.user.as_ref()).map_or_else(guest, |user| user.name.clone()),
                vhost,
            },
            connected_at: self.groups.local_time(),
            handshake: OnceLock::new(),
            channels: Mutex::default(),
            session: Mutex::new(None),
            publisher: Publisher::default(),
            has_expired: AtomicBool::new(false),
            traffic: Mutex::default(),
            used_groups: Mutex::default(),
            availability: watch::Sender::new(alarm.map_or(Availability::Open, Availability::Blocked)),
        });
        let limits = entry.limits(|quota| quota.connections);
        let mut entries = self.entries.lock();
        for (owner, max) in limits {
            // One socket may be registered for several vhosts.
            let sockets: BTreeSet<_> = owned(&entries, &owner)
                .map(|other| (other.client.protocol, other.client.address))
                .collect();
            if sockets.len() as u64 >= max && !sockets.contains(&(origin.protocol, origin.address)) {
                return Err(owner.exceeded(max, "connections to one node").into());
            }
        }
        entries.insert(entry.id, entry.clone());
        self.added.notify_one();
        entry.count_unless_call(Count::ConnectionsOpened);
        Ok(Registration(entry))
    }

    pub(crate) fn count(&self) -> usize {
        self.entries.lock().len()
    }

    pub(crate) fn open_channel(&self, entry: &Entry, number: u16) -> Result<Arc<ChannelStatus>, BrokerError> {
        let limits = entry.limits(|quota| quota.channels);
        let entries = self.entries.lock();
        for (owner, max) in limits {
            let open: usize = owned(&entries, &owner)
                .map(|other| other.channels.lock().len())
                .sum();
            if open as u64 >= max {
                return Err(owner.exceeded(max, "channels on one node").into());
            }
        }
        let (status, counted) = (
            Arc::<ChannelStatus>::default(),
            entry.groups().growth().add(Kind::Channels)?,
        );
        entry.groups().counter().add(Count::ChannelsOpened, 1);
        entry.channels.lock().insert(number, (status.clone(), counted));
        Ok(status)
    }

    /// Samples the traffic of every connection, for its rates.
    pub(crate) fn sample(&self) {
        let now = Instant::now();
        for entry in self.entries() {
            entry.traffic.lock().add(now, entry.bytes());
        }
    }

    /// The connections for one check, from this id on and then from the start.
    fn next_to_visit(&self, from: u64) -> Vec<Arc<Entry>> {
        let entries = self.entries.lock();
        let count = entries.len().div_ceil(CHECKS_PER_PASS).max(VISITS_MIN);
        let in_turn = entries.range(from..).chain(entries.range(..from));
        in_turn.take(count).map(|(_, entry)| entry.clone()).collect()
    }

    pub(crate) fn entries(&self) -> Vec<Arc<Entry>> {
        self.entries.lock().values().cloned().collect()
    }

    /// Updates the availability of all connections. A leader ends the sessions of a node that is silent for
    /// `down_after` and redelivers their messages, so a node without leader contact closes its connections that
    /// have a session slightly earlier.
    pub(crate) async fn supervise(&self, down_after: Duration) {
        let (mut heard_at, mut next_id, mut before) = (Instant::now(), 0, (Availability::Open, false));
        loop {
            if self.count() == 0 {
                self.added.notified().await;
                heard_at = Instant::now();
                continue;
            }
            let consensus = &self.groups.root().consensus;
            if consensus.hears_leader() {
                heard_at = Instant::now();
            }
            let (silence, by_fault) = (heard_at.elapsed(), self.groups.stall_by_fault());
            let is_at_fault = by_fault.is_some();
            let stall = by_fault.or_else(|| {
                consensus
                    .health()
                    .is_stalled
                    .then(|| self.groups.stall_in(ShardId::ROOT))
            });
            let of_node = match (self.groups.root_member().check_serving(), consensus.alarm()) {
                (Err(_), _) => {
                    let why = if self.groups.is_draining() {
                        "is shutting down"
                    } else if self.groups.is_standby() {
                        "is a standby"
                    } else {
                        "has diverged"
                    };
                    Availability::Closed(
                        Reason::ShuttingDown,
                        format!("this node {why}; connect to another one"),
                    )
                }
                (Ok(()), Some(alarm)) => Availability::Blocked(alarm),
                _ if silence > BLOCK_WITHOUT_LEADER_AFTER => {
                    Availability::Blocked("this node has no contact with a leader".to_owned())
                }
                _ if let Some(stall) = &stall => Availability::Blocked(format!("this node {stall}")),
                _ => Availability::Open,
            };
            // With a fault, its consumers would hold messages that they can neither get nor ack.
            let is_cut_off = silence > down_after * 4 / 5 || is_at_fault;
            let entries = match before == (of_node.clone(), is_cut_off) {
                true => self.next_to_visit(next_id),
                false => self.entries(),
            };
            for entry in entries {
                entry.check(&of_node, is_cut_off);
                next_id = entry.id + 1;
            }
            before = (of_node, is_cut_off);
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }
}

impl Registration {
    /// Whether the connection must close, as when its user or its vhost is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.registry.entries.lock().remove(&self.0.id);
        self.0.record_end();
        self.0.count_unless_call(Count::ConnectionsClosed);
        let channels = self.0.channels.lock().len() as u64;
        self.0.groups().counter().add(Count::ChannelsClosed, channels);
    }
}

fn owned<'a>(
    entries: &'a BTreeMap<u64, Arc<Entry>>,
    owner: &'a QuotaOwner,
) -> impl Iterator<Item = &'a Arc<Entry>> {
    entries.values().filter(move |entry| match owner {
        QuotaOwner::Vhost(vhost) => entry.client.vhost == *vhost,
        QuotaOwner::User(user) => entry.client.user == *user,
    })
}

impl Entry {
    fn groups(&self) -> &RaftGroups {
        &self.registry.groups
    }

    /// Reads one kind of limit from the quotas of the connection's vhost and user.
    fn limits(&self, limit: fn(&Quota) -> Option<u64>) -> Vec<(QuotaOwner, u64)> {
        let owners = [
            QuotaOwner::Vhost(self.client.vhost.clone()),
            QuotaOwner::User(self.client.user.clone()),
        ];
        self.groups().root().consensus.with_state(|state| {
            let limited = |owner| Some((limit(state.quotas().get(&owner)?)?, owner));
            owners
                .into_iter()
                .filter_map(limited)
                .map(|(max, owner)| (owner, max))
                .collect()
        })
    }

    /// Each run of the CLI and each health check is a client of single calls.
    fn count_unless_call(&self, count: Count) {
        self.groups()
            .counter()
            .add(count, (!self.login.caller.is_call()).into());
    }

    /// The bytes that its socket has received and sent.
    pub(crate) fn bytes(&self) -> [u64; 2] {
        let socket = self.login.socket().map_or_default(|socket| socket.info());
        [socket.received_bytes as u64, socket.sent_bytes as u64]
    }

    pub(crate) fn set_session(&self, session: Option<SessionId>) {
        *self.session.lock() = session;
    }

    pub(crate) fn note_use(&self, shard: ShardId) {
        self.used_groups.lock().insert(shard);
    }

    pub(crate) fn note_use_of(&self, queue: &QueueName) {
        let groups = self.groups().known_groups_of(queue);
        self.used_groups.lock().extend(groups);
    }

    /// Whether the root, or a shard that it uses, has an alarm.
    pub(crate) fn has_alarm(&self) -> bool {
        self.groups().root().consensus.alarm().is_some() || self.shard_alarm().is_some()
    }

    pub(crate) fn used_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        let used = self.used_groups.lock();
        Vec::from_iter(used.iter().copied().filter(|it| *it != ShardId::ROOT)).into_iter()
    }

    /// Whether a shard has had no leader for longer than an election.
    fn is_down(&self, shard: ShardId) -> bool {
        self.groups().leaderless_since(shard).elapsed() > self.groups().election_time(shard)
    }

    /// Some if a publish of it waits for a shard that is stalled, or has had no leader for longer than an election. A connection that
    /// also uses an available group outside that placement is not blocked, because that would stop its other channels.
    fn shard_outage(&self) -> Option<String> {
        let (groups, awaited) = (self.groups(), self.publisher.awaited_groups());
        let outage_of = |shard| match self.is_down(shard) {
            true => Some(format!("shard {shard} has no leader")),
            false => {
                (groups.link(shard).is_stalled()).then(|| format!("this node {}", groups.stall_in(shard)))
            }
        };
        let mut shards = self.used_shards().filter(|shard| awaited.contains(shard));
        let (shard, outage) = shards.find_map(|shard| Some((shard, outage_of(shard)?)))?;
        let partitions = groups.look_at_placements(|all| Some(all.of_shard(shard)?.shards.clone()))?;
        let used = self.used_groups.lock().clone();
        let mut others = used.into_iter().filter(|group| !partitions.contains(group));
        (!others.any(|group| groups.has_leader(group))).then_some(outage)
    }

    pub(crate) fn shard_alarm(&self) -> Option<String> {
        self.used_shards().find_map(|shard| self.groups().alarm_of(shard))
    }

    /// What the connection may do, and whether it is cut off, given the same for the root. Only the Raft groups that it
    /// uses count, unless the node itself is at fault.
    fn in_its_shards(&self, of_root: &Availability, is_cut_off: bool) -> (Availability, bool) {
        let has_used_root = self.used_groups.lock().contains(&ShardId::ROOT);
        let uses_root = has_used_root
            || is_cut_off && self.groups().stall_by_fault().is_some()
            || self
                .used_shards()
                .all(|shard| self.groups().link(shard).leader().is_none());
        match of_root {
            Availability::Closed(..) => (of_root.clone(), is_cut_off),
            Availability::Blocked(_) if uses_root => (of_root.clone(), is_cut_off),
            _ => (
                self.shard_alarm()
                    .or_else(|| self.shard_outage())
                    .map_or(Availability::Open, Availability::Blocked),
                is_cut_off && uses_root,
            ),
        }
    }

    /// Closes the connection, unless it is closed.
    pub(crate) fn close(&self, error: &BrokerError) {
        let text = match error.reason() {
            Reason::LoginRefused | Reason::AccessRefused => {
                format!("the access of user {} has ended: {error}", self.client.user)
            }
            _ => error.to_string(),
        };
        self.set(&Availability::Closed(error.reason(), text));
    }

    /// Closes the connection because its token has expired. That uses no attempt of its messages.
    pub(crate) fn close_as_expired(&self) {
        self.has_expired.store(true, Ordering::Relaxed);
        let why = "the token has expired; renew it in time, or connect again with a new one";
        self.close(&BrokerError::LoginRefused(why.into()));
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.availability.borrow(), Availability::Closed(..))
    }

    /// Whether it was closed because this node stops or has lost the cluster, or its token has expired.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.has_expired.load(Ordering::Relaxed)
            || matches!(
                *self.availability.borrow(),
                Availability::Closed(Reason::ShuttingDown | Reason::NoLeader, _)
            )
    }

    pub(crate) fn set(&self, now: &Availability) {
        self.availability.send_if_modified(|before| {
            let is_changed = before != now && !matches!(before, Availability::Closed(..));
            if is_changed {
                before.clone_from(now);
            }
            is_changed
        });
    }

    /// Closes the connection if it must close, and wakes it if its session was detached.
    fn check(&self, of_node: &Availability, is_cut_off: bool) {
        let (consensus, vhost) = (&self.groups().root().consensus, &self.client.vhost);
        let session = *self.session.lock();
        let (of_node, is_cut_off) = self.in_its_shards(of_node, is_cut_off);
        if consensus.with_state(|state| state.check_vhost(vhost)).is_err() {
            self.set(&Availability::Closed(
                Reason::VhostNotFound,
                format!("vhost {vhost} was deleted"),
            ));
        }
        if self.publisher.sequence.is_broken() {
            let text = "a publish has failed, and later ones must not overtake it; connect again";
            self.set(&Availability::Closed(Reason::NoLeader, text.to_owned()));
        }
        if let Err(refused) = self.check_rights(session) {
            self.close(&refused);
        }
        if let (Some(id), Some(socket)) = (session, self.login.socket()) {
            if let Some(epoch) = consensus.with_state(|state| state.detached_epoch(id)) {
                self.groups().root().dispatch().lose_epoch(id, epoch);
            }
            // A gateway does not act on the end of its input while it is blocked, or waits for a shard.
            let may_wait =
                matches!(of_node, Availability::Blocked(_)) || self.used_shards().any(|it| self.is_down(it));
            if may_wait && socket.has_hung_up() {
                socket.close(BrokerError::ClientGone);
            }
            if let Some(why @ BrokerError::ClientGone) = socket.closed() {
                self.close(why);
            }
            if is_cut_off {
                let text = "this node has lost contact with the cluster; connect to another one".to_owned();
                self.set(&Availability::Closed(Reason::NoLeader, text));
            }
        }
        self.set(&of_node);
    }

    /// Checks that the user may still use the vhost and read the consumed queues.
    fn check_rights(&self, session: Option<SessionId>) -> Result<(), BrokerError> {
        let rights = self.login.rights()?;
        rights.vhost(&self.client.vhost)?;
        let session = session.filter(|_| rights.is_limited());
        let session = session.and_then(|id| {
            self.groups()
                .root()
                .consensus
                .with_state(|state| state.session(id))
        });
        session
            .iter()
            .flat_map(|session| &session.consumers)
            .try_for_each(|consumer| rights.subscriber(&consumer.queue))
    }
}
