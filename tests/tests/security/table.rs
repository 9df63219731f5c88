//! Every RPC and every AMQP method, against every kind of caller.

use std::collections::BTreeSet;

use anyhow::Result;
use base64::Engine as _;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::{StreamExt as _, stream};
use lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, ExchangeKind};
use prost::Message as _;
use quorate_client::schedule::Schedule;
use quorate_client::{Client, Role};
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::broker_client::BrokerClient;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{self, Reason};
use quorate_test_cluster::Cluster;
use quorate_tests::raw;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{PASSWORD, permissions, secured, user};
use crate::amqp::{AmqpCluster, table, text};

/// A letter for the tables, the user, and the password. The first two cannot log in. `o` has all of another vhost.
const CALLERS: [(char, &str, &str); 8] = [
    ('-', "", ""),
    ('-', "root", "wrong"),
    ('o', "other", PASSWORD),
    ('r', "reader", PASSWORD),
    ('w', "writer", PASSWORD),
    ('c', "configurer", PASSWORD),
    ('m', "monitor", PASSWORD),
    ('a', "root", PASSWORD),
];

async fn start() -> Result<(AmqpCluster, Client)> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    for (name, patterns) in [
        ("reader", ["", "", ".*"]),
        ("writer", ["", ".*", ""]),
        ("configurer", [".*", "", ""]),
    ] {
        user(&cluster.nodes, &root, name, patterns).await?;
    }
    root.add_user("monitor", Some(PASSWORD), Role::Monitor).await?;
    root.add_user("other", Some(PASSWORD), Role::User).await?;
    root.declare_vhost("elsewhere").await?;
    root.set_permissions("other", "elsewhere", Some(permissions([".*"; 3])))
        .await?;
    root.declare_queue("q").send().await?;
    root.declare_queue("tokens").send().await?;
    root.declare_queue("stream").queue_type("stream").send().await?;
    Ok((cluster, root))
}

/// The name of the RPC, who may call it, and the call.
type Row = (
    &'static str,
    &'static str,
    BoxFuture<'static, Result<Reason, Status>>,
);

#[allow(clippy::needless_update, clippy::too_many_lines)]
fn rpcs(channel: &Channel, authorization: Option<String>, token: &str) -> Vec<Row> {
    let authorization =
        authorization.map(|value| value.parse::<tonic::metadata::AsciiMetadataValue>().unwrap());
    let login = move |mut request: Request<()>| {
        if let Some(value) = &authorization {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    };
    let broker = BrokerClient::with_interceptor(channel.clone(), login.clone());
    let admin = AdminClient::with_interceptor(channel.clone(), login.clone());
    let cluster = ClusterClient::with_interceptor(channel.clone(), login);
    macro_rules! rows {
        ($($who:literal $service:ident.$method:ident $request:ident { $($field:ident: $value:expr),* };)*) => {
            vec![$({
                let (mut service, request) = ($service.clone(), v1::$request { $($field: $value.into(),)* ..Default::default() });
                (stringify!($method), $who, async move { service.$method(request).await.map(|_| Reason::Unspecified) }.boxed())
            }),*]
        };
    }
    let ack = raw::settle(token, v1::settlement::Verdict::Extend(Default::default())).settlements;
    let message = || v1::MessageSelector {
        selector: Some(v1::message_selector::Selector::MessageId("1-0".to_owned())),
    };
    let binding = || v1::Binding {
        source: "x".to_owned(),
        destination: Some(v1::binding::Destination::Queue("q".to_owned())),
        ..Default::default()
    };
    let dead_letters = || v1::QueueSettings {
        dead_letter_queue: Some("q".to_owned()),
        ..Default::default()
    };
    let operation = |to: Option<&str>| match to {
        None => v1::operate_messages_request::Operation::Delete(Default::default()),
        Some(to) => v1::operate_messages_request::Operation::Move(v1::Move { to: to.to_owned() }),
    };
    let quota = v1::Quota {
        owner: Some(v1::quota::Owner::User("nobody".to_owned())),
        ..Default::default()
    };
    let policy = v1::Policy {
        name: "p".to_owned(),
        pattern: "^none$".to_owned(),
        definition: r#"{"max-length":1}"#.to_owned(),
        ..Default::default()
    };
    let history = || v1::QueueSettings {
        keep_acked_ms: Some(60_000),
        keep_bytes: Some(1 << 20),
        ..Default::default()
    };
    let all = v1::StreamStart {
        start: Some(v1::stream_start::Start::Edge(v1::StreamEdge::Next.into())),
    };
    let schedule = |name: &str| v1::Schedule {
        name: name.to_owned(),
        cron: "@yearly".to_owned(),
        queue: "q".to_owned(),
        message: Some(raw::message("")),
        ..Default::default()
    };
    let mut rows: Vec<Row> = rows! {
        "ca" broker.declare_queue DeclareQueueRequest { name: "q" };
        "a" broker.declare_queue DeclareQueueRequest { name: "dying", settings: dead_letters() };
        "ca" broker.update_queue UpdateQueueRequest { name: "q", settings: v1::QueueSettings { lease_ms: Some(9_000), ..Default::default() } };
        "a" broker.update_queue UpdateQueueRequest { name: "dying", settings: dead_letters() };
        "a" broker.declare_queue DeclareQueueRequest { name: "kept", settings: history() };
        "a" broker.update_queue UpdateQueueRequest { name: "q", settings: history() };
        "rwcma" broker.describe_queue DescribeQueueRequest { name: "q" };
        "rwcma" broker.list_queues ListQueuesRequest {};
        "ra" broker.purge_queue PurgeQueueRequest { name: "q" };
        "ca" broker.pause_queue PauseQueueRequest { name: "q" };
        "rwcma" broker.explain_queue ExplainQueueRequest { name: "q" };
        "ca" broker.delete_queue DeleteQueueRequest { name: "gone" };
        "ca" broker.declare_exchange DeclareExchangeRequest { name: "x", kind: v1::ExchangeKind::Fanout };
        "ca" broker.update_exchange UpdateExchangeRequest { name: "x" };
        "ca" broker.delete_exchange DeleteExchangeRequest { name: "gone" };
        "rwcma" broker.list_exchanges ListExchangesRequest { name: "x" };
        "a" broker.bind BindRequest { binding: binding() };
        "a" broker.unbind UnbindRequest { binding: binding() };
        "wa" broker.publish PublishRequest { queue: "q", messages: vec![raw::message("")] };
        "wa" broker.publish PublishRequest { exchange: "x", mandatory: Some(false), messages: vec![raw::message("")] };
        "ra" broker.lease LeaseRequest { queue: "q", max_messages: 1_u32 };
        "ra" broker.settle SettleRequest { settlements: ack.clone() };
        "a" broker.import_messages ImportMessagesRequest { queue: "q", messages: vec![v1::ImportedMessage { amqp_properties: vec![0, 0].into(), ..Default::default() }] };
        "ra" broker.transact TransactRequest { settlements: ack.clone() };
        "wa" broker.transact TransactRequest { publishes: vec![raw::publish("q", "")] };
        "a" broker.transact TransactRequest { settlements: ack, publishes: vec![raw::publish("q", "")] };
        "ra" broker.browse BrowseRequest { queue: "q" };
        "ra" broker.browse BrowseRequest { queue: "q", local: true };
        "ra" broker.get_message GetMessageRequest { queue: "q", message: message() };
        "ra" broker.operate_messages OperateMessagesRequest { queue: "q", messages: vec![message()], operation: operation(None) };
        "a" broker.operate_messages OperateMessagesRequest { queue: "q", messages: vec![message()], operation: operation(Some("tokens")) };
        "ra" broker.redrive RedriveRequest { queue: "q" };
        "a" broker.redrive RedriveRequest { queue: "q", to: "tokens" };
        "ra" broker.undo_redrive UndoRedriveRequest { queue: "q", redrive: 1_u64 };
        "ra" broker.read_stream ReadStreamRequest { queue: "stream" };
        "rwcma" broker.get_stream GetStreamRequest { queue: "stream" };
        "ca" broker.trim_stream TrimStreamRequest { queue: "stream", before: all };
        "ra" broker.store_offset StoreOffsetRequest { queue: "stream", reader: "billing" };
        "ra" broker.reset_reader ResetReaderRequest { queue: "stream", reader: "billing", to: all };
        "ra" broker.delete_reader DeleteReaderRequest { queue: "stream", reader: "billing" };
        "a" broker.replay ReplayRequest { queue: "stream", to: "q" };
        // Its answer has only the queues that the caller may read.
        "rwcma" broker.trace TraceRequest { message: v1::trace_request::Message::MessageId("1-0".to_owned()) };
        "a" admin.declare_vhost DeclareVhostRequest { name: "new" };
        "a" admin.delete_vhost DeleteVhostRequest { name: "new" };
        "orwcma" admin.list_vhosts ListVhostsRequest {};
        "a" admin.put_user PutUserRequest { name: "new", password: "new" };
        "a" admin.put_user PutUserRequest { name: "new", exists: true, role: v1::Role::Admin };
        "a" admin.delete_user DeleteUserRequest { name: "new" };
        "a" admin.set_permissions SetPermissionsRequest { user: "nobody", vhost: "/" };
        "a" admin.set_topic_permissions SetTopicPermissionsRequest { user: "nobody", vhost: "/", exchange: "x" };
        "a" admin.set_policy SetPolicyRequest { policy: policy };
        "a" admin.clear_policy ClearPolicyRequest { name: "p" };
        "rwcma" admin.list_policies ListPoliciesRequest {};
        "wa" admin.set_schedule SetScheduleRequest { schedule: schedule("new") };
        // The owner of `s` is root.
        "a" admin.set_schedule SetScheduleRequest { schedule: schedule("s"), replace: true };
        "rwcma" admin.get_schedule GetScheduleRequest { name: "s" };
        "rwcma" admin.list_schedules ListSchedulesRequest {};
        "ca" admin.pause_schedule PauseScheduleRequest { name: "s", paused: true };
        "a" admin.run_schedule RunScheduleRequest { name: "s" };
        "ca" admin.delete_schedule DeleteScheduleRequest { name: "s" };
        "a" admin.create_token CreateTokenRequest { user: "reader", name: "t" };
        "a" admin.revoke_token RevokeTokenRequest { user: "reader", name: "t" };
        "a" admin.set_issuer SetIssuerRequest { name: "corp" };
        "a" admin.map_issuer_claim MapIssuerClaimRequest { issuer: "corp" };
        "a" admin.list_issuers ListIssuersRequest {};
        "a" admin.explain_token ExplainTokenRequest {};
        "a" admin.delete_issuer DeleteIssuerRequest { name: "corp" };
        "a" admin.set_quota SetQuotaRequest { quota: quota };
        "a" admin.set_auth SetAuthRequest { enabled: true };
        "a" admin.describe_access DescribeAccessRequest {};
        "orwcma" admin.list_connections ListConnectionsRequest {};
        "orwcma" admin.close_connections CloseConnectionsRequest { ids: vec!["0".to_owned()] };
        "rwcma" admin.list_consumers ListConsumersRequest { queue: "q" };
        "orwcma" admin.list_findings ListFindingsRequest {};
        "rwcma" admin.list_queue_activity ListQueueActivityRequest { queue: "q".to_owned() };
        "orwcma" admin.get_history GetHistoryRequest {};
        "rwcma" admin.get_history GetHistoryRequest { queue: "q".to_owned() };
        "orwcma" admin.list_events ListEventsRequest {};
        "rwcma" admin.preview_route PreviewRouteRequest { exchange: "x" };
        "a" admin.import_definitions ImportDefinitionsRequest { json: r#"{"queues":[{"name":"q"}]}"#, dry_run: true };
        "a" admin.export_definitions ExportDefinitionsRequest {};
        "orwcma" cluster.status StatusRequest {};
        "orwcma" cluster.safe_to_stop SafeToStopRequest { node_id: 1_u64 };
        "ma" cluster.usage UsageRequest {};
        "ma" cluster.resources ResourcesRequest {};
        "a" cluster.add_node AddNodeRequest {};
        "a" cluster.add_standby AddStandbyRequest {};
        "a" cluster.switch_voters SwitchVotersRequest {};
        "a" cluster.remove_node RemoveNodeRequest { node_id: 1_u64 };
        "a" cluster.keep_node KeepNodeRequest { node_id: 1_u64 };
        "a" cluster.transfer_leader TransferLeaderRequest { to: 1_u64 };
        "a" cluster.snapshot SnapshotRequest {};
        "a" cluster.backup BackupRequest { skip_unavailable: false };
        "a" cluster.create_placement CreatePlacementRequest { name: "p", partitions: 1_u32 };
        "a" cluster.delete_placement DeletePlacementRequest { name: "p" };
        "a" cluster.set_default_placement SetDefaultPlacementRequest { vhost: "/" };
        "ma" cluster.list_placements ListPlacementsRequest {};
        "a" cluster.move_queues MoveQueuesRequest { to: "p", all: true, dry_run: true };
        "a" cluster.cancel_move CancelMoveRequest {};
        "ma" cluster.get_move_status GetMoveStatusRequest {};
        "a" cluster.rebalance RebalanceRequest {};
        "a" cluster.recover_cluster RecoverClusterRequest { dry_run: true };
        "a" cluster.list_forks ListForksRequest {};
        "a" cluster.salvage SalvageRequest { dry_run: true };
    };
    let (mut publisher, mut consumer) = (broker.clone(), broker);
    let publish_stream = async move {
        let request_id = Some(v1::RequestId {
            client: rand::random::<u64>() | 1,
            sequence: 1,
            oldest_unanswered: 1,
        });
        let frame = v1::PublishStreamRequest {
            publishes: vec![v1::PublishRequest {
                request_id,
                ..raw::publish("q", "")
            }],
        };
        let answer = publisher
            .publish_stream(stream::iter([frame]))
            .await?
            .into_inner()
            .message()
            .await?;
        Ok(match &answer.unwrap().confirms[0].outcome {
            Some(v1::confirm::Outcome::Error(error)) => error.reason(),
            _ => Reason::Unspecified,
        })
    };
    let consume = async move {
        let open = v1::ConsumeOpen {
            session: 1,
            queue: "q".to_owned(),
            credit: 1,
            ..Default::default()
        };
        let open = v1::ConsumeRequest {
            request: Some(v1::consume_request::Request::Open(open)),
        };
        consumer
            .consume(stream::iter([open]).chain(stream::pending()))
            .await?
            .into_inner()
            .message()
            .await
            .map(|_| Reason::Unspecified)
    };
    rows.extend([
        ("publish_stream", "wa", publish_stream.boxed()),
        ("consume", "ra", consume.boxed()),
    ]);
    rows
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_admits_those_who_may_call_it_and_no_others() -> Result<()> {
    let (cluster, root) = start().await?;
    let channel = raw::channel(&cluster.nodes.endpoint(0)).await?;
    let descriptors = prost_types::FileDescriptorSet::decode(v1::FILE_DESCRIPTOR_SET)?;
    let methods = descriptors
        .file
        .iter()
        .flat_map(|file| &file.service)
        .flat_map(|service| &service.method);
    let methods: BTreeSet<String> = methods.map(|method| method.name().to_lowercase()).collect();
    let listed: BTreeSet<String> = rpcs(&channel, None, "")
        .iter()
        .map(|(name, ..)| name.replace('_', ""))
        .collect();
    assert_eq!(listed, methods, "every RPC needs a row in the table");

    let mut wrong = Vec::new();
    for (letter, user, password) in CALLERS {
        root.set_schedule(Schedule::new("s", "q", "").cron("@yearly"))
            .await?;
        // Whoever cannot lease tries the token of one who can.
        root.publish("tokens", "").await?;
        let holder =
            super::login(if letter == 'a' { "root" } else { "reader" }).endpoints(cluster.nodes.endpoints());
        let leased = holder.connect().await?.lease("tokens").send().await?;
        let basic = base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
        let calls = rpcs(
            &channel,
            (!user.is_empty()).then(|| format!("Basic {basic}")),
            leased[0].token(),
        );
        let check = |(name, allowed, call): Row| async move {
            let reason = call.await.unwrap_or_else(|status| raw::detail(&status).reason());
            let is_right = match reason {
                Reason::LoginRefused => letter == '-',
                Reason::AccessRefused => letter != '-' && !allowed.contains(letter),
                _ => allowed.contains(letter),
            };
            (!is_right).then(|| format!("{name} ({allowed}) by {user:?}: {reason:?}"))
        };
        // Failed logins are answered late, and change nothing.
        let at_once = if letter == '-' { calls.len() } else { 1 };
        wrong.extend(
            stream::iter(calls)
                .map(check)
                .buffered(at_once)
                .collect::<Vec<_>>()
                .await
                .into_iter()
                .flatten(),
        );
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}

/// Each method that a client sends on a channel, and who may. Settlements need a delivery, which `get` stands for.
const METHODS: [(&str, &str); 25] = [
    ("exchange.declare", "ca"),
    ("exchange.declare passive", "rwcma"),
    ("exchange.declare with an alternate", "a"),
    ("exchange.delete", "ca"),
    ("exchange.bind", "a"),
    ("exchange.unbind", "a"),
    ("queue.declare", "ca"),
    ("queue.declare passive", "rwcma"),
    ("queue.declare with dead letters", "a"),
    ("queue.bind", "a"),
    ("queue.unbind", "a"),
    ("queue.purge", "ra"),
    ("queue.delete", "ca"),
    ("basic.publish", "wa"),
    ("basic.publish to an exchange", "wa"),
    ("basic.consume", "ra"),
    ("basic.consume replies", "rwcma"),
    ("basic.get", "ra"),
    ("basic.qos", "rwcma"),
    ("basic.cancel", "rwcma"),
    ("basic.recover", "rwcma"),
    ("basic.ack", "rwcma"),
    ("tx.commit", "wa"),
    ("tx.rollback", "rwcma"),
    ("confirm.select", "rwcma"),
];

async fn call(channel: &lapin::Channel, method: &str) -> lapin::Result<()> {
    let (x, q, empty, none) = (
        || "amq.fanout".into(),
        || "q".into(),
        || "".into(),
        FieldTable::default,
    );
    let exchange = async |name: &str, passive, arguments| {
        let options = ExchangeDeclareOptions {
            passive,
            ..Default::default()
        };
        channel
            .exchange_declare(name.into(), ExchangeKind::Fanout, options, arguments)
            .await
    };
    let queue = async |name: &str, passive, arguments| {
        let options = QueueDeclareOptions {
            passive,
            ..QueueDeclareOptions::durable()
        };
        channel
            .queue_declare(name.into(), options, arguments)
            .await
            .map(drop)
    };
    let publish = async |exchange| {
        channel
            .basic_publish(exchange, q(), Default::default(), b"", BasicProperties::default())
            .await
            .map(drop)
    };
    let consume = async |queue: &str, no_ack| {
        let options = lapin::options::BasicConsumeOptions {
            no_ack,
            ..Default::default()
        };
        channel
            .basic_consume(queue.into(), "tag".into(), options, none())
            .await
            .map(drop)
    };
    match method {
        "exchange.declare" => exchange("new", false, none()).await,
        "exchange.declare passive" => exchange("amq.fanout", true, none()).await,
        "exchange.declare with an alternate" => {
            exchange("other", false, table([("alternate-exchange", text("new"))])).await
        }
        "exchange.delete" => channel.exchange_delete("gone".into(), Default::default()).await,
        "exchange.bind" => {
            channel
                .exchange_bind("amq.topic".into(), x(), empty(), Default::default(), none())
                .await
        }
        "exchange.unbind" => {
            channel
                .exchange_unbind("amq.topic".into(), x(), empty(), Default::default(), none())
                .await
        }
        "queue.declare" => queue("new", false, none()).await,
        "queue.declare passive" => queue("q", true, none()).await,
        "queue.declare with dead letters" => {
            queue("dying", false, table([("x-dead-letter-exchange", text(""))])).await
        }
        "queue.bind" => {
            channel
                .queue_bind(q(), x(), empty(), Default::default(), none())
                .await
        }
        "queue.unbind" => channel.queue_unbind(q(), x(), empty(), none()).await,
        "queue.purge" => channel.queue_purge(q(), Default::default()).await.map(drop),
        "queue.delete" => channel
            .queue_delete("gone".into(), Default::default())
            .await
            .map(drop),
        "basic.publish" => publish(empty()).await,
        "basic.publish to an exchange" => publish(x()).await,
        "basic.consume" => consume("q", false).await,
        "basic.consume replies" => consume("amq.rabbitmq.reply-to", true).await,
        "basic.get" => channel.basic_get(q(), Default::default()).await.map(drop),
        "basic.qos" => {
            channel
                .basic_qos(1, lapin::options::BasicQosOptions { global: true })
                .await
        }
        "basic.cancel" => channel.basic_cancel("tag".into(), Default::default()).await,
        "basic.recover" => {
            channel
                .basic_recover(lapin::options::BasicRecoverOptions { requeue: true })
                .await
        }
        "basic.ack" => {
            channel
                .basic_ack(0, lapin::options::BasicAckOptions { multiple: true })
                .await
        }
        "confirm.select" => channel.confirm_select(Default::default()).await,
        _ => {
            channel.tx_select().await?;
            publish(empty()).await?;
            if method == "tx.commit" {
                channel.tx_commit().await
            } else {
                channel.tx_rollback().await
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_amqp_method_admits_those_who_may_send_it_and_no_others() -> Result<()> {
    let (cluster, _) = start().await?;
    let mut wrong = Vec::new();
    for (letter, user, password) in CALLERS {
        let login = if user.is_empty() {
            "guest:guest".to_owned()
        } else {
            format!("{user}:{password}")
        };
        if matches!(letter, '-' | 'o') {
            let refused = cluster.connect(0, &login, "%2f").await.unwrap_err().to_string();
            assert!(
                refused.contains(if letter == 'o' {
                    "NOT_ALLOWED"
                } else {
                    "ACCESS_REFUSED"
                }),
                "{user}: {refused}"
            );
            continue;
        }
        for (method, allowed) in METHODS {
            let connection = cluster.connect(0, &login, "%2f").await?;
            let mut events = Box::pin(connection.events_listener());
            let channel = connection.create_channel().await?;
            let result = async {
                call(&channel, method).await?;
                // A publish is refused by closing the channel.
                channel.basic_qos(0, Default::default()).await
            };
            let refusal = match result.await {
                Ok(()) => None,
                Err(error) if error.to_string().contains("ACCESS_REFUSED") => Some(error.to_string()),
                Err(_) => loop {
                    if let Some(lapin::Event::Error(error)) =
                        tokio::time::timeout(crate::amqp::PATIENCE, events.next()).await?
                    {
                        break Some(error.to_string());
                    }
                },
            };
            if refusal.as_ref().map(|text| text.contains("ACCESS_REFUSED"))
                != (!allowed.contains(letter)).then_some(true)
            {
                wrong.push(format!("{method} ({allowed}) by {user}: {refusal:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    Ok(())
}
