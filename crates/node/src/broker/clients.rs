//! This node's sockets, sessions, connections and relays, as gateways need them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate_core::command::Target;
use quorate_core::ids::{SessionId, VhostName};
use quorate_core::limits::REASON_BYTES_MAX;
use tokio::io::DuplexStream;

use super::Broker;
use crate::common::config::check_count;
use crate::common::error::BrokerError;
use crate::common::position::Answered;
use crate::groups::Order;
use crate::net::growth::{Counted, Kind};
use crate::net::listener::{Listener, Task};
use crate::net::socket::{CLOSED_BY_OPERATOR, Control, Socket, SocketInfo, Sockets};
use crate::requests::Requester;
use crate::services::registry::{ChannelStatus, ConnectionInfo, Registration};
use crate::services::relay::{RelayedClient, is_relayed};
use crate::services::session::Session;

impl Broker {
    /// Checks that the caller may open a connection to the vhost.
    ///
    /// # Errors
    ///
    /// If it may not, or its login does not hold.
    pub fn check_connection(&self, vhost: &VhostName) -> Result<(), BrokerError> {
        self.rights()?.connection(vhost)
    }

    /// Whether the caller may open a connection to the vhost. A no is not logged.
    #[must_use]
    pub fn may_connect(&self, vhost: &VhostName) -> bool {
        (self.rights()).is_ok_and(|rights| rights.quietly().connection(vhost).is_ok())
    }

    /// This node's address for [`open_relay`](Self::open_relay).
    #[must_use]
    pub fn relay_address(&self) -> String {
        self.services.relays.relay_address()
    }

    /// A connection to the native API of the member with this client address.
    pub fn open_relay<'a>(
        &'a self,
        address: &str,
        client: RelayedClient,
    ) -> BoxFuture<'a, io::Result<DuplexStream>> {
        self.services.relays.open_relay(address, client)
    }

    /// The next connection that is relayed to this node, for the native gateway to serve. Cancel-safe.
    pub async fn accept_relay(&self) -> Socket {
        self.services.relays.accept_relay().await
    }

    /// The node's listeners and client sockets.
    #[must_use]
    pub fn sockets(&self) -> &Arc<Sockets> {
        self.groups().sockets()
    }

    /// Gives each client of a listener a task with its anonymous handle, until `shutdown` resolves and they have ended.
    pub fn serve(
        self,
        listener: Listener,
        protocol: &'static str,
        shutdown: Task,
        serve: Box<dyn Fn(Self, Socket) -> Task + Send>,
    ) -> Task {
        let sockets = self.sockets().clone();
        let serve = move |socket| serve(self.for_socket(&socket), socket);
        listener.serve(sockets, protocol, shutdown, Box::new(serve))
    }

    /// The caller's socket. The default if it has none.
    #[must_use]
    pub fn socket_info(&self) -> SocketInfo {
        self.socket().map_or_default(|socket| socket.info())
    }

    pub(crate) fn socket(&self) -> Option<&Arc<Control>> {
        self.requester.login().socket()
    }

    /// The node to which a stream should go.
    ///
    /// For a stream of a client: None if its target is not placed. Otherwise the client address of another node, if that
    /// leads the partition of the client's keyless messages. This also spreads consumers over the leaders.
    #[must_use]
    pub fn better_node(&self, target: &Target, client: u64) -> Option<Option<String>> {
        self.groups().better_node(target, client)
    }

    /// Attaches a session to this node: a new one, or one that is resumed.
    pub async fn attach(&self, session: SessionId) -> Answered<Session> {
        Session::open(&self.requester, session).await
    }

    /// Checks that the caller may connect to a vhost. Returns the handle of the connection with this session, its requester, and
    /// its place among this node's connections.
    pub(crate) async fn open_connection(
        &self,
        vhost: VhostName,
        name: String,
        session: SessionId,
    ) -> Result<(Self, Requester, Registration), BrokerError> {
        self.requester.member().check_open()?;
        self.requester.login().confirm().await?;
        if self.root().awaits_upgrade() {
            self.root().catch_up().await?;
            if self.root().awaits_upgrade() {
                return Err(BrokerError::NotCurrent);
            }
        }
        self.check_vhost(&vhost).await?;
        self.check_connection(&vhost)?;
        let requester = self.requester.for_connection(session);
        let login = requester.login().without_expiry();
        let registration = self.services.registry.register(&login, vhost, name)?;
        Ok((self.with_requester(requester.clone()), requester, registration))
    }

    /// Lists the socket of a caller whose requests carry their own credentials among this node's connections.
    pub(crate) fn register(&self, vhost: VhostName) -> Result<Registration, BrokerError> {
        self.services
            .registry
            .register(self.requester.login(), vhost, String::new())
    }

    /// Adds a channel to a connection, if the quotas allow one.
    pub(crate) fn open_channel(
        &self,
        connection: &Registration,
        number: u16,
    ) -> Result<Arc<ChannelStatus>, BrokerError> {
        self.services.registry.open_channel(&connection.0, number)
    }

    /// Counts a link of a connection among the channels, unless the node is short of memory.
    pub(crate) fn count_link(&self) -> Result<Counted, BrokerError> {
        Ok(self.groups().growth().add(Kind::Channels)?)
    }

    /// The registered connections of this node, oldest first: all, or those that have one of `sessions`. Without the role
    /// `monitor`, only those of the caller's user. Each is copied when the iterator reaches it.
    pub fn local_connections(
        &self,
        sessions: &BTreeSet<SessionId>,
        with_details: bool,
    ) -> Result<impl ExactSizeIterator<Item = ConnectionInfo> + use<>, BrokerError> {
        self.services
            .registry
            .visible(self.requester.login(), sessions, with_details)
    }

    /// Closes those of the connections that this node has, and returns their ids. Their leases are released without
    /// using an attempt. Needs the role `admin`, unless they are all of the caller's user.
    pub async fn close_connections(&self, ids: &[String], reason: &str) -> Result<Vec<String>, BrokerError> {
        check_count("ids", ids.len())?;
        if reason.len() > REASON_BYTES_MAX {
            let problem = format!("at most {REASON_BYTES_MAX} bytes, not {}", reason.len());
            return Err(BrokerError::Invalid {
                field: "reason",
                problem,
            });
        }
        let reason = if reason.is_empty() {
            CLOSED_BY_OPERATOR
        } else {
            reason
        };
        self.root().refresh().await;
        self.services.registry.close(self.requester.login(), ids, reason)
    }

    /// Whether this handle's socket is a relay. The node that its client is connected to counts that connection.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        is_relayed(self.requester.login())
    }

    /// Waits until the commands that a connection or stream has sent so far are answered, except those of groups without a leader.
    pub async fn wait_for_answers(&self, order: &Order) {
        order.wait_for_answers(self.groups()).await;
    }
}
