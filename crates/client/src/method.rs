//! The API's unary methods, and one attempt to call one.
//!
//! Requests and responses are type-erased here, so that tonic's client and the retry loop are compiled once,
//! not once per method.

use std::any::Any;

use futures_util::future::BoxFuture;
use prost::{DecodeError, EncodeError, Message as _};
use quorate_proto::v1;
use quorate_proto::v1::broker_client::BrokerClient;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::config::ANSWER_BYTES_MAX;
use crate::pool::Link;

/// An API method, implemented on its request type.
pub(crate) trait Method: Send + Sync {
    /// The name of the call in [`Error::Unknown`](crate::Error::Unknown).
    fn action(&self) -> &'static str;
    fn effect(&self) -> Effect;
    /// Makes one attempt. Only a method with [`Effect::Repeatable`] uses `id`.
    fn send<'a>(&self, link: &'a Link, id: Option<v1::RequestId>)
    -> BoxFuture<'a, Result<AnyAnswer, Status>>;
}

/// A [`Method`] with the type of its response.
pub(crate) trait Call: Method {
    type Answer: Send + 'static;

    fn answer(answer: AnyAnswer) -> Self::Answer {
        *answer
            .downcast()
            .expect("`send` returns the answer of its method")
    }
}

/// A [`Call::Answer`].
pub(crate) type AnyAnswer = Box<dyn Any + Send + Sync>;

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

macro_rules! methods {
    ($service:ident: $($request:ident => $answer:ident, $action:literal, $effect:ident;)*) => {$(
        impl Call for v1::$request {
            type Answer = v1::$answer;
        }

        impl Method for v1::$request {
            fn action(&self) -> &'static str {
                $action
            }

            fn effect(&self) -> Effect {
                Effect::$effect
            }

            #[inline(never)]
            fn send<'a>(&self, link: &'a Link, _id: Option<v1::RequestId>) -> BoxFuture<'a, Result<AnyAnswer, Status>> {
                let request = methods!(@identified $effect, self, _id);
                let path = concat!("/quorate.v1.", stringify!($service), "/", stringify!($request));
                unary(
                    link,
                    path.trim_end_matches("Request"),
                    methods!(@has_vhost $service),
                    Box::new(move |buffer| request.encode(buffer)),
                    AnyCodec(|buffer| Ok(Box::new(v1::$answer::decode(buffer)?))),
                )
            }
        }
    )*};
    (@identified Repeatable, $request:ident, $id:ident) => { Self { request_id: $id, ..Clone::clone($request) } };
    (@identified $effect:ident, $request:ident, $id:ident) => { Clone::clone($request) };
    (@has_vhost Cluster) => { false };
    (@has_vhost $service:ident) => { true };
}

// A method is named like its request, without `Request`.
methods! {
    Broker:
    DeclareQueueRequest => DeclareQueueResponse, "declare queue", Repeatable;
    UpdateQueueRequest => UpdateQueueResponse, "update queue", Repeatable;
    DescribeQueueRequest => DescribeQueueResponse, "describe queue", None;
    ListQueuesRequest => ListQueuesResponse, "list queues", None;
    PurgeQueueRequest => PurgeQueueResponse, "purge queue", Repeatable;
    PauseQueueRequest => PauseQueueResponse, "pause queue", Repeatable;
    ExplainQueueRequest => ExplainQueueResponse, "explain queue", None;
    DeleteQueueRequest => DeleteQueueResponse, "delete queue", Repeatable;
    DeclareExchangeRequest => DeclareExchangeResponse, "declare exchange", Repeatable;
    UpdateExchangeRequest => UpdateExchangeResponse, "update exchange", Repeatable;
    DeleteExchangeRequest => DeleteExchangeResponse, "delete exchange", Repeatable;
    ListExchangesRequest => ListExchangesResponse, "list exchanges", None;
    BindRequest => BindResponse, "bind", Repeatable;
    UnbindRequest => UnbindResponse, "unbind", Repeatable;
    PublishRequest => PublishResponse, "publish", Repeatable;
    ImportMessagesRequest => ImportMessagesResponse, "import messages", Repeatable;
    LeaseRequest => LeaseResponse, "lease", Repeatable;
    SettleRequest => SettleResponse, "settle", Repeatable;
    TransactRequest => TransactResponse, "transact", Repeatable;
    BrowseRequest => BrowseResponse, "browse", None;
    GetMessageRequest => GetMessageResponse, "get message", None;
    OperateMessagesRequest => OperateMessagesResponse, "operate on messages", Repeatable;
    RedriveRequest => RedriveResponse, "redrive", Repeatable;
    UndoRedriveRequest => UndoRedriveResponse, "undo redrive", Repeatable;
    TraceRequest => TraceResponse, "trace", None;
    GetStreamRequest => GetStreamResponse, "get stream", None;
    TrimStreamRequest => TrimStreamResponse, "trim stream", Repeatable;
    ReplayRequest => ReplayResponse, "replay", Repeatable;
}

methods! {
    Admin:
    DeclareVhostRequest => DeclareVhostResponse, "declare vhost", Repeatable;
    DeleteVhostRequest => DeleteVhostResponse, "delete vhost", Repeatable;
    ListVhostsRequest => ListVhostsResponse, "list vhosts", None;
    SetPolicyRequest => SetPolicyResponse, "set policy", Repeatable;
    ClearPolicyRequest => ClearPolicyResponse, "clear policy", Repeatable;
    ListPoliciesRequest => ListPoliciesResponse, "list policies", None;
    SetScheduleRequest => SetScheduleResponse, "set schedule", Repeatable;
    DeleteScheduleRequest => DeleteScheduleResponse, "delete schedule", Repeatable;
    PauseScheduleRequest => PauseScheduleResponse, "pause schedule", Repeatable;
    RunScheduleRequest => RunScheduleResponse, "run schedule", Repeatable;
    GetScheduleRequest => GetScheduleResponse, "get schedule", None;
    ListSchedulesRequest => ListSchedulesResponse, "list schedules", None;
    PutUserRequest => PutUserResponse, "put user", Repeatable;
    DeleteUserRequest => DeleteUserResponse, "delete user", Repeatable;
    SetPermissionsRequest => SetPermissionsResponse, "set permissions", Repeatable;
    SetTopicPermissionsRequest => SetTopicPermissionsResponse, "set topic permissions", Repeatable;
    CreateTokenRequest => CreateTokenResponse, "create token", Once;
    SetIssuerRequest => SetIssuerResponse, "set issuer", Repeatable;
    DeleteIssuerRequest => DeleteIssuerResponse, "remove issuer", Repeatable;
    MapIssuerClaimRequest => MapIssuerClaimResponse, "map claim", Repeatable;
    ListIssuersRequest => ListIssuersResponse, "list issuers", None;
    ExplainTokenRequest => ExplainTokenResponse, "explain token", None;
    RevokeTokenRequest => RevokeTokenResponse, "revoke token", Repeatable;
    SetQuotaRequest => SetQuotaResponse, "set quota", Repeatable;
    SetAuthRequest => SetAuthResponse, "switch authentication", Repeatable;
    DescribeAccessRequest => DescribeAccessResponse, "describe access", None;
    ListConnectionsRequest => ListConnectionsResponse, "list connections", None;
    CloseConnectionsRequest => CloseConnectionsResponse, "close connections", Once;
    ListConsumersRequest => ListConsumersResponse, "list consumers", None;
    ListFindingsRequest => ListFindingsResponse, "list findings", None;
    ListQueueActivityRequest => ListQueueActivityResponse, "list queue activity", None;
    GetHistoryRequest => GetHistoryResponse, "get history", None;
    ListEventsRequest => ListEventsResponse, "list events", None;
    PreviewRouteRequest => PreviewRouteResponse, "preview route", None;
    ImportDefinitionsRequest => ImportDefinitionsResponse, "import definitions", Idempotent;
    ExportDefinitionsRequest => ExportDefinitionsResponse, "export definitions", None;
}

methods! {
    Cluster:
    StatusRequest => StatusResponse, "status", None;
    AddNodeRequest => AddNodeResponse, "add node", Once;
    AddStandbyRequest => AddStandbyResponse, "add standby", Idempotent;
    SwitchVotersRequest => SwitchVotersResponse, "switch voters", Idempotent;
    RemoveNodeRequest => RemoveNodeResponse, "remove node", Once;
    KeepNodeRequest => KeepNodeResponse, "cancel removal", Idempotent;
    SafeToStopRequest => SafeToStopResponse, "safe to stop", None;
    TransferLeaderRequest => TransferLeaderResponse, "transfer leader", Once;
    SnapshotRequest => SnapshotResponse, "snapshot", None;
    ResourcesRequest => ResourcesResponse, "resources", None;
    UsageRequest => UsageResponse, "usage", None;
    CreatePlacementRequest => CreatePlacementResponse, "create placement", Repeatable;
    DeletePlacementRequest => DeletePlacementResponse, "delete placement", Repeatable;
    SetDefaultPlacementRequest => SetDefaultPlacementResponse, "set default placement", Repeatable;
    ListPlacementsRequest => ListPlacementsResponse, "list placements", None;
    RebalanceRequest => RebalanceResponse, "rebalance", Idempotent;
    RecoverShardRequest => RecoverShardResponse, "recover shard", Once;
    RecoverClusterRequest => RecoverClusterResponse, "recover cluster", Idempotent;
    ListForksRequest => ListForksResponse, "list forks", None;
    SalvageRequest => SalvageResponse, "salvage", Once;
    MoveQueuesRequest => MoveQueuesResponse, "move queues", Idempotent;
    CancelMoveRequest => CancelMoveResponse, "cancel move", Idempotent;
    GetMoveStatusRequest => GetMoveStatusResponse, "get move status", None;
}

/// Returns a client for the broker service's streams, with this crate's response size limit.
pub(crate) fn broker(link: &Link) -> BrokerClient<tonic::transport::Channel> {
    BrokerClient::new(link.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
}

#[inline(never)]
fn unary<'a>(
    link: &'a Link,
    path: &'static str,
    has_vhost: bool,
    request: AnyRequest,
    codec: AnyCodec,
) -> BoxFuture<'a, Result<AnyAnswer, Status>> {
    Box::pin(async move {
        if has_vhost {
            link.check_vhost().await?;
        }
        let mut grpc = Grpc::new(link.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
        let path = tonic::codegen::http::uri::PathAndQuery::from_static(path);
        let answer = grpc.unary(link.request(request), path, codec).await?;
        link.credentials.note_accepted();
        Ok(answer.into_inner())
    })
}

/// Encodes a request.
type AnyRequest = Box<dyn FnOnce(&mut EncodeBuf<'_>) -> Result<(), EncodeError> + Send + Sync>;

/// Holds the function that decodes the response.
#[derive(Clone, Copy)]
struct AnyCodec(fn(&mut DecodeBuf<'_>) -> Result<AnyAnswer, DecodeError>);

impl Codec for AnyCodec {
    type Encode = AnyRequest;
    type Decode = AnyAnswer;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyRequest;
    type Error = Status;

    fn encode(&mut self, request: AnyRequest, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        request(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for AnyCodec {
    type Item = AnyAnswer;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<AnyAnswer>, Status> {
        let answer = (self.0)(buffer).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(answer))
    }
}
