//! Lists and closes this node's connections for an operator.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use quorate_core::access::Role;
use quorate_core::ids::{SessionId, Timestamp};
use tokio::time::Instant;

use super::details::{ChannelInfo, Handshake};
use super::{Availability, Client, Entry, Registry};
use crate::access::Login;
use crate::common::error::{BrokerError, Reason};
use crate::net::socket::SocketInfo;
use crate::services::events::EventKind;

/// A connection, for listings.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// Identifies it in the cluster, also across restarts.
    pub id: String,
    /// The connected client.
    pub client: Client,
    /// When it connected, by this node's clock.
    pub connected_at: Timestamp,
    /// Its open channels, if its protocol has any.
    pub channels: usize,
    /// The session of its consumers.
    pub session: Option<SessionId>,
    /// All its sessions. A native client has one for each consumer.
    pub sessions: Vec<SessionId>,
    /// Whether it is open, blocked or closed.
    pub availability: Availability,
    /// Its socket.
    pub socket: SocketInfo,
    /// The bytes per second that it has received and sent over the last 5 to 10 seconds.
    pub bytes_per_second: [f64; 2],
    /// Empty if its protocol negotiates nothing. The client's properties are a detail.
    pub handshake: Handshake,
    /// Its channels, if details were asked for.
    pub channel_details: Vec<ChannelInfo>,
}

impl Registry {
    /// The connections that a caller may see, oldest first: all, or those that have one of `sessions`.
    pub(crate) fn visible(
        &self,
        caller: &Login,
        sessions: &BTreeSet<SessionId>,
        with_details: bool,
    ) -> Result<impl ExactSizeIterator<Item = ConnectionInfo> + use<>, BrokerError> {
        let sees_all = caller.rights()?.has_role(Role::Monitor);
        let is_wanted = |entry: &Entry| entry.sessions().iter().flatten().any(|id| sessions.contains(id));
        let visible = self.listed().filter(|entry| sees_all || entry.is_of(caller));
        let wanted = Vec::from_iter(visible.filter(|entry| sessions.is_empty() || is_wanted(entry)));
        Ok(wanted.into_iter().map(move |entry| entry.info(with_details)))
    }

    /// All of them with their details, whoever the caller is.
    pub(crate) fn all(&self) -> impl Iterator<Item = ConnectionInfo> + use<> {
        Vec::from_iter(self.listed())
            .into_iter()
            .map(|entry| entry.info(true))
    }

    /// Closes the connections with these ids if the caller may close them all, and returns the ids that were found.
    pub(crate) fn close(
        &self,
        caller: &Login,
        ids: &[String],
        reason: &str,
    ) -> Result<Vec<String>, BrokerError> {
        let rights = caller.rights()?;
        let ids: BTreeSet<_> = ids.iter().collect();
        let found: Vec<_> = self
            .listed()
            .filter(|entry| ids.contains(&entry.public_id()))
            .collect();
        if let Some(foreign) = found
            .iter()
            .find(|entry| !rights.has_role(Role::Admin) && !entry.is_of(caller))
        {
            let as_admin = rights.role(Role::Admin);
            caller.audit(&foreign.describe_close(reason), &as_admin);
            as_admin?;
        }
        for entry in &found {
            if let Some(socket) = entry.login.socket() {
                socket.close_soon();
            }
            entry.set(&Availability::Closed(Reason::SessionLost, reason.to_owned()));
            caller.audit(&entry.describe_close(reason), &Ok::<_, BrokerError>(()));
        }
        Ok(found.iter().map(|entry| entry.public_id()).collect())
    }

    fn listed(&self) -> impl Iterator<Item = Arc<Entry>> {
        let entries = self.entries().into_iter();
        entries.filter(|entry| entry.login.socket().is_none_or(|socket| !socket.is_evicted()))
    }
}

impl Entry {
    fn is_of(&self, caller: &Login) -> bool {
        Some(&self.client.user) == caller.user()
    }

    /// The registry's numbers repeat on other nodes and after a restart.
    fn public_id(&self) -> String {
        let unique = (self.groups().node_id().0, self.connected_at.0, self.id);
        format!(
            "{:016x}",
            BuildHasherDefault::<DefaultHasher>::new().hash_one(unique)
        )
    }

    /// None if its socket never had a session.
    fn sessions(&self) -> Option<Vec<SessionId>> {
        let sessions = self.login.socket()?.sessions.lock();
        let own = sessions
            .as_ref()?
            .iter()
            .filter(|(_, user)| user.as_ref() == self.login.user());
        Some(own.map(|(id, _)| *id).collect())
    }

    /// Records the event, unless the client only made single calls and left, as each run of the CLI or of curl does.
    pub(super) fn record_end(&self) {
        let why = match &*self.availability.borrow() {
            Availability::Closed(_, why) => Some(why.clone()),
            _ => self
                .login
                .socket()
                .and_then(|socket| socket.closed())
                .map(ToString::to_string),
        };
        let (kind, how) = match why {
            Some(why) => (EventKind::ConnectionClosed, format!("was closed: {why}")),
            None if self.login.caller.session.is_none() && self.sessions().is_none() => return,
            None => (EventKind::ConnectionEnded, "ended".to_owned()),
        };
        let Client {
            protocol,
            user,
            address,
            name,
            vhost,
        } = &self.client;
        let name = if name.is_empty() {
            String::new()
        } else {
            format!(" '{name}'")
        };
        let message =
            format!("the {protocol} connection{name} of user {user} from {address} to vhost {vhost} {how}");
        self.registry
            .events
            .record(self.groups().local_time(), kind, &message, Some(user.clone()));
    }

    fn describe_close(&self, reason: &str) -> String {
        let Client {
            protocol,
            user,
            address,
            ..
        } = &self.client;
        format!("close the {protocol} connection of user {user} from {address}: {reason}")
    }

    fn info(&self, with_details: bool) -> ConnectionInfo {
        let channels = self.channels.lock();
        let mut info = ConnectionInfo {
            id: self.public_id(),
            client: self.client.clone(),
            connected_at: self.connected_at,
            channels: channels.len(),
            session: *self.session.lock(),
            sessions: self.sessions().unwrap_or_default(),
            availability: self.availability.borrow().clone(),
            socket: self.login.socket().map_or_default(|socket| socket.info()),
            bytes_per_second: self.traffic.lock().rates(Instant::now(), self.bytes()),
            handshake: self.handshake.get().cloned().unwrap_or_default(),
            channel_details: Vec::new(),
        };
        info.client.protocol = info.handshake.protocol.unwrap_or(info.client.protocol);
        if with_details {
            info.channel_details = channels
                .iter()
                .map(|(number, (status, _))| status.info(*number))
                .collect();
        } else {
            info.handshake.client_properties = String::new();
            info.handshake.container_id = String::new();
        }
        info
    }
}
