//! The kind of each RPC, for the [first step](quorate_node::admin) of a request.

use quorate_node::admin::Kind;

/// The kind of a method, and what an audit line calls it.
pub(crate) fn of(method: &str) -> (Kind, &'static str) {
    use Kind::{AdminChange, AuditedChange};
    match method {
        "Publish" | "PublishStream" | "Lease" | "Settle" | "Consume" | "Transact" | "ImportMessages"
        | "OperateMessages" | "Redrive" | "UndoRedrive" => (Kind::Messages, ""),
        "Status" | "SafeToStop" | "Usage" | "Resources" | "ListPlacements" | "ListEvents"
        | "DescribeQueue" | "ExplainQueue" | "GetMessage" | "GetSchedule" | "GetHistory" | "PreviewRoute"
        | "Trace" | "GetMoveStatus" => (Kind::Read, ""),
        "ListQueues" | "ListExchanges" | "ListVhosts" | "ListPolicies" | "ListSchedules"
        | "ListConnections" | "ListConsumers" | "ListFindings" | "ListQueueActivity" | "Browse" => {
            (Kind::List, "")
        }
        "DescribeAccess" => (Kind::AdminList, ""),
        "ExportDefinitions" => (Kind::Export, "export definitions"),
        "ImportDefinitions" => (Kind::Import, "import definitions"),
        "SetSchedule" => (Kind::SetSchedule, "set a schedule"),
        "DeleteSchedule" => (AuditedChange, "delete a schedule"),
        "PauseSchedule" => (AuditedChange, "pause or resume a schedule"),
        "RunSchedule" => (AuditedChange, "run a schedule"),
        "SetPolicy" => (Kind::PolicyChange, "set a policy"),
        "ClearPolicy" => (Kind::PolicyChange, "clear a policy"),
        "CloseConnections" => (AuditedChange, "close connections"),
        "DeclareVhost" => (AdminChange, "add a vhost"),
        "DeleteVhost" => (AdminChange, "delete a vhost"),
        "PutUser" => (AdminChange, "add or change a user"),
        "DeleteUser" => (AdminChange, "delete a user"),
        "SetPermissions" => (AdminChange, "set permissions"),
        "SetTopicPermissions" => (AdminChange, "set topic permissions"),
        "CreateToken" => (AdminChange, "add a token"),
        "RevokeToken" => (AdminChange, "revoke a token"),
        "SetQuota" => (AdminChange, "set a quota"),
        "SetAuth" => (AdminChange, "enable or disable authentication"),
        "AddNode" => (AdminChange, "add a node"),
        "AddStandby" => (AdminChange, "add a standby"),
        "SwitchVoters" => (AdminChange, "switch the voters"),
        "RemoveNode" => (AdminChange, "remove a node"),
        "TransferLeader" => (AdminChange, "transfer the leadership"),
        "Snapshot" => (AdminChange, "write a snapshot"),
        "Backup" => (AdminChange, "start a backup"),
        "CreatePlacement" => (AdminChange, "create a placement"),
        "DeletePlacement" => (AdminChange, "delete a placement"),
        "SetDefaultPlacement" => (AdminChange, "set a default placement"),
        "Rebalance" => (AdminChange, "rebalance"),
        "RecoverShard" => (AdminChange, "recover a shard"),
        "MoveQueues" => (AdminChange, "move queues"),
        "CancelMove" => (AdminChange, "cancel a move"),
        _ => (Kind::Change, ""),
    }
}
