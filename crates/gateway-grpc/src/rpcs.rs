//! The table of RPCs: what the gateway must know of a call before it decodes its request.

use quorate_node::admin::Kind;

use crate::fields::Nested::{self, File, Json, Message, Unknown};

const FLAT: Nested = Message(&[]);
const PUBLISH: Nested = Message(&[(3, FLAT)]);
/// Deep enough for the requests that carry no messages, whose nested fields are not listed one by one.
const DEPTH_MAX: usize = 3;

/// A row of the table.
#[derive(Clone, Copy)]
pub(crate) struct Rpc {
    /// Decides the [first step](quorate_node::admin) of a request.
    pub(crate) kind: Kind,
    /// What an audit line calls it.
    pub(crate) action: &'static str,
    /// The fields of its request that hold messages, JSON or a file.
    pub(crate) nested: Nested,
    /// Without memory, its request is refused instead of waiting.
    pub(crate) is_publish: bool,
    /// Its request frees memory, so it is decoded first.
    pub(crate) is_settlement: bool,
    /// It has a stream of requests, which its handler reads.
    pub(crate) is_stream: bool,
}

impl Rpc {
    /// The row of a method. An unlisted method is a change without an audit line.
    pub(crate) fn of(method: &str) -> Self {
        use Kind::{AdminChange, AuditedChange};
        let row = Self::new;
        let publish = |nested| Self {
            is_publish: true,
            ..row(Kind::Messages, "").with(nested)
        };
        let settlement = || Self {
            is_settlement: true,
            ..row(Kind::Messages, "")
        };
        match method {
            "Publish" => publish(PUBLISH),
            "PublishStream" => publish(Message(&[(1, PUBLISH)])).streamed(),
            "Transact" => publish(Message(&[(3, PUBLISH)])),
            "ImportMessages" => publish(Message(&[(3, Message(&[(3, Unknown(0))]))])),
            "Settle" => settlement(),
            "Consume" => settlement().streamed(),
            "Lease" | "OperateMessages" | "Redrive" | "UndoRedrive" | "ReadStream" | "Replay" => {
                row(Kind::Messages, "")
            }
            "Status" | "SafeToStop" | "Usage" | "Resources" | "ListPlacements" | "ListEvents"
            | "DescribeQueue" | "ExplainQueue" | "GetMessage" | "GetSchedule" | "GetHistory"
            | "PreviewRoute" | "Trace" | "GetMoveStatus" | "GetStream" => row(Kind::Read, ""),
            "ListQueues" | "ListExchanges" | "ListVhosts" | "ListPolicies" | "ListSchedules"
            | "ListConnections" | "ListConsumers" | "ListFindings" | "ListQueueActivity" | "Browse" => {
                row(Kind::List, "")
            }
            "DescribeAccess" | "ListForks" | "ListIssuers" | "ExplainToken" => row(Kind::AdminList, ""),
            "ExportDefinitions" => row(Kind::Export, "export definitions"),
            "ImportDefinitions" => row(Kind::Import, "import definitions").with(Message(&[(1, File)])),
            "SetSchedule" => row(Kind::SetSchedule, "set a schedule")
                .with(Message(&[(2, Message(&[(8, FLAT), (9, Json)]))])),
            "DeleteSchedule" => row(AuditedChange, "delete a schedule"),
            "PauseSchedule" => row(AuditedChange, "pause or resume a schedule"),
            "RunSchedule" => row(AuditedChange, "run a schedule"),
            "SetPolicy" => {
                row(Kind::PolicyChange, "set a policy").with(Message(&[(2, Message(&[(6, Json)]))]))
            }
            "ClearPolicy" => row(Kind::PolicyChange, "clear a policy"),
            "CloseConnections" => row(AuditedChange, "close connections"),
            "DeclareVhost" => row(AdminChange, "add a vhost"),
            "DeleteVhost" => row(AdminChange, "delete a vhost"),
            "PutUser" => row(AdminChange, "add or change a user"),
            "DeleteUser" => row(AdminChange, "delete a user"),
            "SetPermissions" => row(AdminChange, "set permissions"),
            "SetTopicPermissions" => row(AdminChange, "set topic permissions"),
            "CreateToken" => row(AdminChange, "add a token"),
            "RevokeToken" => row(AdminChange, "revoke a token"),
            "SetIssuer" => row(AdminChange, "set an issuer"),
            "DeleteIssuer" => row(AdminChange, "remove an issuer"),
            "MapIssuerClaim" => row(AdminChange, "map a claim"),
            "SetQuota" => row(AdminChange, "set a quota"),
            "SetAuth" => row(AdminChange, "enable or disable authentication"),
            "AddNode" => row(AdminChange, "add a node"),
            "AddStandby" => row(AdminChange, "add a standby"),
            "SwitchVoters" => row(AdminChange, "switch the voters"),
            "RemoveNode" => row(AdminChange, "remove a node"),
            "KeepNode" => row(AdminChange, "cancel the removal of a node"),
            "TransferLeader" => row(AdminChange, "transfer the leadership"),
            "Snapshot" => row(AdminChange, "write a snapshot"),
            "Backup" => row(AdminChange, "start a backup"),
            "CreatePlacement" => row(AdminChange, "create a placement"),
            "DeletePlacement" => row(AdminChange, "delete a placement"),
            "SetDefaultPlacement" => row(AdminChange, "set a default placement"),
            "Rebalance" => row(AdminChange, "rebalance"),
            "RecoverShard" => row(AdminChange, "recover a shard"),
            "RecoverCluster" => row(AdminChange, "recover the cluster"),
            "Salvage" => row(Kind::Import, "salvage messages").with(Message(&[(1, FLAT)])),
            "MoveQueues" => row(AdminChange, "move queues"),
            "CancelMove" => row(AdminChange, "cancel a move"),
            _ => row(Kind::Change, ""),
        }
    }

    fn new(kind: Kind, action: &'static str) -> Self {
        Self {
            kind,
            action,
            nested: Unknown(DEPTH_MAX),
            is_publish: false,
            is_settlement: false,
            is_stream: false,
        }
    }

    fn with(self, nested: Nested) -> Self {
        Self { nested, ..self }
    }

    fn streamed(self) -> Self {
        Self {
            is_stream: true,
            ..self
        }
    }
}
