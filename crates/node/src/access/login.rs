//! Whom a handle acts for, and on which socket.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::access::GUEST;
use quorate_core::ids::{SessionId, UserName};
use ring::hmac;

use super::Access;
use super::expiry::Expiry;
use super::provider_token::SharedToken;
use crate::common::caller::{Caller, Principal};
use crate::common::error::BrokerError;
use crate::net::memory::Account;
use crate::net::socket::{Control, Origin, Socket};
use crate::shard::Shard;

/// How long a new connection waits for a node that has not caught up since its start.
const FIRST_CATCH_UP_WITHIN: Duration = Duration::from_secs(4);

/// Whom a handle acts for, and on which socket.
pub(crate) struct Login {
    pub(super) access: Arc<Access>,
    pub(crate) caller: Arc<Caller>,
    /// None for the node itself.
    socket: Option<Arc<Control>>,
    account: Arc<Account>,
    /// Signs the user's lease tokens and ids. None if anonymous or `guest`.
    pub(super) mac_key: Option<hmac::Key>,
    pub(super) expiry: Expiry,
    /// Some if it has logged in on this node with the token of an identity provider.
    pub(super) provider_token: Option<SharedToken>,
    /// A proxy has passed its connection or its request on.
    pub(super) is_proxied: bool,
}

impl Login {
    /// The anonymous login of the node itself.
    pub(crate) fn of_node(access: Arc<Access>, account: Arc<Account>) -> Self {
        Self {
            access,
            caller: Arc::default(),
            socket: None,
            account,
            mac_key: None,
            expiry: Expiry::default(),
            provider_token: None,
            is_proxied: false,
        }
    }

    /// None if it is anonymous, or the operator.
    pub(crate) fn user(&self) -> Option<&UserName> {
        let user = self.caller.user.as_ref().filter(|user| !user.is_operator());
        user.map(|user| &user.name)
    }

    /// The common name of the verified certificate of its client.
    pub(crate) fn certificate_name(&self) -> Option<&str> {
        self.socket()?.certificate_name()
    }

    /// The memory account of its socket.
    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// The same user for an open stream, which a change of the user's password does not end.
    pub(crate) fn ignoring_password(self: &Arc<Self>) -> Arc<Self> {
        match &self.caller.user {
            Some(Principal {
                password: Some(_), ..
            }) => Arc::new(self.for_stream(self.caller.session)),
            _ => self.clone(),
        }
    }

    pub(crate) fn for_stream(&self, session: Option<SessionId>) -> Self {
        let user = self.caller.user.clone().map(|user| Principal {
            password: None,
            ..user
        });
        self.for_caller(Caller { user, session })
    }

    /// The anonymous login of a socket's client.
    pub(crate) fn for_socket(&self, socket: &Socket) -> Self {
        let socket = socket.control().clone();
        Self {
            access: self.access.clone(),
            caller: Arc::default(),
            account: socket.account.clone(),
            is_proxied: socket.is_proxied(),
            socket: Some(socket),
            mac_key: None,
            expiry: Expiry::default(),
            provider_token: None,
        }
    }

    pub(crate) fn socket(&self) -> Option<&Arc<Control>> {
        self.socket.as_ref()
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        self.socket().map(|socket| socket.origin)
    }

    pub(crate) fn for_caller(&self, caller: Caller) -> Self {
        if caller.user.is_some() {
            self.account().add_login();
        }
        let signer = caller.user.as_ref().filter(|user| user.name.as_str() != GUEST);
        let has_grant = caller.user.as_ref().is_some_and(|user| user.grant.is_some());
        Self {
            access: self.access.clone(),
            mac_key: signer.map(|user| hmac::Key::new(hmac::HMAC_SHA256, &user.key.0)),
            caller: Arc::new(caller),
            socket: self.socket().cloned(),
            account: self.account().clone(),
            expiry: self.expiry.clone(),
            provider_token: self.provider_token.clone().filter(|_| has_grant),
            is_proxied: self.is_proxied,
        }
    }

    pub(crate) fn for_proxied_client(&self) -> Self {
        let mut login = self.for_caller(Caller::clone(&self.caller));
        login.is_proxied = true;
        login
    }

    pub(super) fn with_expiry(&self, expiry: Expiry) -> Self {
        let mut login = self.for_caller(Caller::clone(&self.caller));
        login.expiry = expiry;
        login
    }

    /// For a connection, which this node serves without asking the leader again: fails unless the node has caught up
    /// since its start, and the login is valid in that state.
    pub(crate) async fn confirm(&self) -> Result<(), BrokerError> {
        let announced = self.root().wait_announced(FIRST_CATCH_UP_WITHIN).await;
        announced.map_err(|_| BrokerError::NotCurrent)?;
        self.root().refresh().await;
        self.rights().map(drop)
    }

    pub(crate) fn root(&self) -> &Shard {
        &self.access.root
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        if self.caller.user.is_some() {
            self.account.logins.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
