//! Unary calls and their retry loop.

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::broker_client::BrokerClient;
use quorate_proto::v1::cluster_client::ClusterClient;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Response, Status};

use crate::config::{ANSWER_BYTES_MAX, Config};
use crate::error::{CallTarget, Error, Result};
use crate::failure::{Failure, RetryHint};
use crate::pool::{Link, Pool};
use crate::request_id::{PendingRequest, RequestId, RequestIds};
use crate::retry_policy::RetryPolicy;

/// State shared by all calls of a client.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) config: Config,
    pub(crate) pool: Pool,
    ids: RequestIds,
    /// A separate client id for long polls. Under the shared id, one pending long poll would force the broker
    /// to retain the outcomes of all later requests.
    waiting_ids: RequestIds,
}

/// A unary API method, implemented on its request type.
pub(crate) trait Call: Clone + Send {
    type Answer: Send;
    /// The name of the call in [`Error::Unknown`].
    const ACTION: &'static str;
    const EFFECT: Effect;
    /// Sets the request id. Only used for [`Effect::Repeatable`].
    fn identify(&mut self, _id: v1::RequestId) {}
    fn send(self, link: &Link) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;
}

/// A call's effect on the cluster, which decides whether it can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// No effect on replicated state: always safe to retry.
    None,
    /// Has a request id: retried with the same id.
    Repeatable,
    /// It has no request id, and applying it twice has the effect of applying it once.
    Idempotent,
    /// Has no request id: not retried once it may have been applied.
    Once,
}

/// Timeouts of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The deadline for all attempts together.
    pub(crate) deadline: Instant,
    /// The timeout of the first attempt.
    pub(crate) attempt: Duration,
    /// Whether the call is a long poll.
    pub(crate) waits: bool,
}

impl Caller {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            pool: Pool::new(config.clone()),
            ids: RequestIds::new(config.random.clone()),
            waiting_ids: RequestIds::new(config.random.clone()),
            config,
        }
    }

    /// Calls the leader, retrying until a response arrives or the deadline passes.
    pub(crate) async fn call<C: Call>(&self, call: C, limits: Limits) -> Result<C::Answer> {
        let (answer, _) = self.call_named(call, limits).await?;
        Ok(answer)
    }

    /// Like `call`, but also returns the request id, if there is one.
    pub(crate) async fn call_named<C: Call>(
        &self,
        call: C,
        limits: Limits,
    ) -> Result<(C::Answer, Option<RequestId>)> {
        let mut pending_request = self.pending_request::<C>(limits).await?;
        let answer = self.attempts(call, limits, &mut pending_request).await;
        let id = pending_request.map(|pending_request| RequestId::from(pending_request.id()));
        match (answer, id) {
            (Ok(answer), id) => Ok((answer, id)),
            (Err(error), Some(id)) => Err(error.of(id)),
            (Err(error), None) => Err(error),
        }
    }

    async fn pending_request<C: Call>(&self, limits: Limits) -> Result<Option<PendingRequest>> {
        match C::EFFECT {
            Effect::Repeatable => match timeout_at(limits.deadline, self.ids(limits).begin()).await {
                Ok(pending_request) => Ok(Some(pending_request)),
                Err(_) => {
                    let cause = "this client has too many calls in flight".to_owned();
                    Err(Error::no_leader(cause))
                }
            },
            Effect::None | Effect::Idempotent | Effect::Once => Ok(None),
        }
    }

    async fn attempts<C: Call>(
        &self,
        mut call: C,
        limits: Limits,
        pending_request: &mut Option<PendingRequest>,
    ) -> Result<C::Answer> {
        let mut retry_state = RetryState::new::<C>(&self.config, limits);
        loop {
            let link = match timeout_at(limits.deadline, self.pool.leader()).await {
                Ok(Ok(link)) => link,
                Ok(Err(cause)) => {
                    retry_state.no_leader(cause).await?;
                    continue;
                }
                Err(_) => return Err(retry_state.out_of_time()),
            };
            if let Some(pending_request) = pending_request.as_ref() {
                call.identify(pending_request.id());
            }
            let failure = match timeout_at(retry_state.attempt_ends(&link), call.clone().send(&link)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => Failure::from_status(&status),
                Err(_) => Failure::lost(format!("{} did not answer in time", link.address), true),
            };
            match failure.after_attempt(retry_state.maybe) {
                Failure::Final(refusal) | Failure::SessionLost(refusal) => return Err(refusal.into()),
                Failure::Forgotten(refusal) => {
                    let Some(known) = pending_request.take_if(|_| !retry_state.maybe) else {
                        retry_state.cause = refusal.to_string();
                        return Err(retry_state.out_of_time());
                    };
                    *pending_request = Some(self.ids(limits).renew(known));
                }
                Failure::Retryable(hint) => retry_state.hint(&self.pool, &link, hint).await?,
            }
        }
    }

    /// Calls one node, leader or not, with `patience` as the timeout. Only for calls that change no
    /// replicated state.
    pub(crate) async fn call_node<C: Call>(
        &self,
        address: &str,
        call: C,
        patience: Duration,
    ) -> Result<C::Answer> {
        debug_assert_eq!(C::EFFECT, Effect::None);
        let unreachable = |cause: String| Error::Unreachable {
            who: CallTarget::Node(address.to_owned()),
            cause,
            request_id: None,
        };
        let ask = async {
            let link = self.pool.link(address).await.map_err(unreachable)?;
            match call.send(&link).await {
                Ok(answer) => Ok(answer.into_inner()),
                Err(status) => Err(match Failure::from_status(&status) {
                    Failure::Final(refusal) | Failure::Forgotten(refusal) | Failure::SessionLost(refusal) => {
                        refusal.into()
                    }
                    Failure::Retryable(hint) => unreachable(hint.cause),
                }),
            }
        };
        timeout(patience, ask)
            .await
            .unwrap_or_else(|_| Err(unreachable("no answer in time".to_owned())))
    }

    /// Tries the known nodes in turn until one responds. For calls that any node can serve.
    pub(crate) async fn call_any<C: Call>(&self, call: C) -> Result<C::Answer> {
        // Each node is tried only once, so it gets twice the attempt timeout.
        let patience = self.config.attempt_timeout * 2;
        let mut causes = Vec::new();
        for address in self.pool.addresses() {
            let answer = self.call_node(&address, call.clone(), patience).await;
            match answer {
                Ok(answer) => return Ok(answer),
                Err(Error::Unreachable { cause, .. }) => causes.push(format!("{address}: {cause}")),
                Err(error) => return Err(error),
            }
        }
        Err(Error::Unreachable {
            who: CallTarget::Any,
            cause: causes.join("; "),
            request_id: None,
        })
    }

    fn ids(&self, limits: Limits) -> &RequestIds {
        if limits.waits {
            &self.waiting_ids
        } else {
            &self.ids
        }
    }

    /// Returns limits that use the configured attempt timeout.
    pub(crate) fn limits(&self, timeout: Duration) -> Limits {
        Limits {
            deadline: Instant::now() + timeout,
            attempt: self.config.attempt_timeout,
            waits: false,
        }
    }
}

/// Retry state of one call.
struct RetryState {
    action: &'static str,
    effect: Effect,
    limits: Limits,
    retry_policy: RetryPolicy,
    /// Some attempt may have been applied.
    maybe: bool,
    last_address: String,
    attempt: Duration,
    cause: String,
    overload: Option<Error>,
}

impl RetryState {
    fn new<C: Call>(config: &Config, limits: Limits) -> Self {
        Self {
            action: C::ACTION,
            effect: C::EFFECT,
            limits,
            retry_policy: RetryPolicy::new(config),
            maybe: false,
            last_address: String::new(),
            attempt: limits.attempt,
            cause: "no attempt was made".to_owned(),
            overload: None,
        }
    }

    /// Returns the deadline of the next attempt. The timeout doubles with each consecutive attempt on the
    /// same node, which is then slow rather than down.
    fn attempt_ends(&mut self, link: &Link) -> Instant {
        if self.last_address == link.address {
            self.attempt = self.attempt.saturating_mul(2);
        } else {
            self.attempt = self.limits.attempt;
            self.last_address.clone_from(&link.address);
        }
        let now = Instant::now();
        let left = self.limits.deadline.saturating_duration_since(now);
        now + self.attempt.min(left)
    }

    /// Prepares the next attempt, or returns the final error if the call cannot be retried.
    async fn hint(&mut self, pool: &Pool, link: &Link, hint: RetryHint) -> Result<()> {
        self.maybe |= hint.maybe && self.effect != Effect::None;
        if hint.maybe && self.effect == Effect::Once {
            self.cause = hint.cause;
            return Err(self.out_of_time());
        }
        self.overload = hint.overload.clone().map(Error::from);
        let pause = self.retry_policy.turn(pool, &link.address, &hint);
        self.wait(pause, hint.cause).await
    }

    /// Backs off after no leader was found, or returns the final error if the deadline would pass.
    async fn no_leader(&mut self, cause: String) -> Result<()> {
        let pause = self.retry_policy.pause();
        self.wait(pause, cause).await
    }

    async fn wait(&mut self, pause: Duration, cause: String) -> Result<()> {
        self.cause = cause;
        if Instant::now() + pause >= self.limits.deadline {
            return Err(self.out_of_time());
        }
        sleep(pause).await;
        Ok(())
    }

    fn out_of_time(&mut self) -> Error {
        let cause = std::mem::take(&mut self.cause);
        match (self.maybe, self.overload.take()) {
            (true, _) => Error::Unknown {
                action: self.action,
                cause,
                request_id: None,
            },
            (false, Some(overload)) => overload,
            (false, None) => Error::no_leader(cause),
        }
    }
}

/// Returns a broker service client with this crate's response size limit.
pub(crate) fn broker(link: &Link) -> BrokerClient<tonic::transport::Channel> {
    BrokerClient::new(link.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
}

fn admin(link: &Link) -> AdminClient<tonic::transport::Channel> {
    AdminClient::new(link.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
}

macro_rules! calls {
    ($service:ident: $($request:ident => $answer:ident, $method:ident, $action:literal, $effect:ident;)*) => {$(
        impl Call for v1::$request {
            type Answer = v1::$answer;
            const ACTION: &'static str = $action;
            const EFFECT: Effect = Effect::$effect;
            calls!(@identify $effect);
            async fn send(self, link: &Link) -> Result<Response<Self::Answer>, Status> {
                link.check_vhost().await?;
                $service(link).$method(link.request(self)).await
            }
        }
    )*};
    (@identify Repeatable) => {
        fn identify(&mut self, id: v1::RequestId) {
            self.request_id = Some(id);
        }
    };
    (@identify $effect:ident) => {};
}

calls! {
    broker:
    DeclareQueueRequest => DeclareQueueResponse, declare_queue, "declare queue", Repeatable;
    UpdateQueueRequest => UpdateQueueResponse, update_queue, "update queue", Repeatable;
    DescribeQueueRequest => DescribeQueueResponse, describe_queue, "describe queue", None;
    ListQueuesRequest => ListQueuesResponse, list_queues, "list queues", None;
    PurgeQueueRequest => PurgeQueueResponse, purge_queue, "purge queue", Repeatable;
    PauseQueueRequest => PauseQueueResponse, pause_queue, "pause queue", Repeatable;
    ExplainQueueRequest => ExplainQueueResponse, explain_queue, "explain queue", None;
    DeleteQueueRequest => DeleteQueueResponse, delete_queue, "delete queue", Repeatable;
    DeclareExchangeRequest => DeclareExchangeResponse, declare_exchange, "declare exchange", Repeatable;
    UpdateExchangeRequest => UpdateExchangeResponse, update_exchange, "update exchange", Repeatable;
    DeleteExchangeRequest => DeleteExchangeResponse, delete_exchange, "delete exchange", Repeatable;
    ListExchangesRequest => ListExchangesResponse, list_exchanges, "list exchanges", None;
    BindRequest => BindResponse, bind, "bind", Repeatable;
    UnbindRequest => UnbindResponse, unbind, "unbind", Repeatable;
    PublishRequest => PublishResponse, publish, "publish", Repeatable;
    LeaseRequest => LeaseResponse, lease, "lease", Repeatable;
    SettleRequest => SettleResponse, settle, "settle", Repeatable;
    TransactRequest => TransactResponse, transact, "transact", Repeatable;
    BrowseRequest => BrowseResponse, browse, "browse", None;
    GetMessageRequest => GetMessageResponse, get_message, "get message", None;
    OperateMessagesRequest => OperateMessagesResponse, operate_messages, "operate on messages", Repeatable;
    RedriveRequest => RedriveResponse, redrive, "redrive", Repeatable;
    UndoRedriveRequest => UndoRedriveResponse, undo_redrive, "undo redrive", Repeatable;
    TraceRequest => TraceResponse, trace, "trace", None;
}

calls! {
    admin:
    DeclareVhostRequest => DeclareVhostResponse, declare_vhost, "declare vhost", Repeatable;
    DeleteVhostRequest => DeleteVhostResponse, delete_vhost, "delete vhost", Repeatable;
    ListVhostsRequest => ListVhostsResponse, list_vhosts, "list vhosts", None;
    PutUserRequest => PutUserResponse, put_user, "put user", Repeatable;
    DeleteUserRequest => DeleteUserResponse, delete_user, "delete user", Repeatable;
    SetPermissionsRequest => SetPermissionsResponse, set_permissions, "set permissions", Repeatable;
    CreateTokenRequest => CreateTokenResponse, create_token, "create token", Once;
    RevokeTokenRequest => RevokeTokenResponse, revoke_token, "revoke token", Repeatable;
    SetQuotaRequest => SetQuotaResponse, set_quota, "set quota", Repeatable;
    SetAuthRequest => SetAuthResponse, set_auth, "switch authentication", Repeatable;
    DescribeAccessRequest => DescribeAccessResponse, describe_access, "describe access", None;
    ListConnectionsRequest => ListConnectionsResponse, list_connections, "list connections", None;
    ListConsumersRequest => ListConsumersResponse, list_consumers, "list consumers", None;
    PreviewRouteRequest => PreviewRouteResponse, preview_route, "preview route", None;
    ImportDefinitionsRequest => ImportDefinitionsResponse, import_definitions, "import definitions", Idempotent;
    ExportDefinitionsRequest => ExportDefinitionsResponse, export_definitions, "export definitions", None;
}

macro_rules! cluster_calls {
    ($($request:ident => $answer:ident, $method:ident, $action:literal, $effect:ident;)*) => {$(
        impl Call for v1::$request {
            type Answer = v1::$answer;
            const ACTION: &'static str = $action;
            const EFFECT: Effect = Effect::$effect;
            async fn send(self, link: &Link) -> Result<Response<Self::Answer>, Status> {
                ClusterClient::new(link.channel.clone()).$method(link.request(self)).await
            }
        }
    )*};
}

cluster_calls! {
    StatusRequest => StatusResponse, status, "status", None;
    AddNodeRequest => AddNodeResponse, add_node, "add node", Once;
    RemoveNodeRequest => RemoveNodeResponse, remove_node, "remove node", Once;
    TransferLeaderRequest => TransferLeaderResponse, transfer_leader, "transfer leader", Once;
    SnapshotRequest => SnapshotResponse, snapshot, "snapshot", None;
    UsageRequest => UsageResponse, usage, "usage", None;
}

#[cfg(test)]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;
    use crate::client::Client;

    #[tokio::test]
    async fn an_attempt_that_is_often_repeated_ends_by_the_deadline() {
        let client = Client::builder().endpoint("nobody:1").connect_lazy().unwrap();
        let limits = client.caller.limits(Duration::from_secs(3_600));
        let mut retry_state = RetryState::new::<v1::StatusRequest>(&client.caller.config, limits);
        let link = Link {
            address: "nobody:1".to_owned(),
            channel: Endpoint::from_static("http://nobody:1").connect_lazy(),
            vhost: None,
            authorization: None,
        };
        assert!(retry_state.attempt_ends(&link) < limits.deadline);
        let last = (0..200).map(|_| retry_state.attempt_ends(&link)).last();
        assert_eq!(last, Some(limits.deadline));
    }
}
