//! Findings tell live work from dead letters, and name the exchanges and schedules that lose work.

use quorate_node::broker::{LeaseOptions, NewSchedule, Publication};
use quorate_node::types::{
    Binding, Destination, ExchangeKind, ExchangeName, ExchangeSettingsPatch, Millis, ScheduleName,
    SettingsPatch, Settlement, Target, Timing, Verdict,
};
use quorate_node::{Broker, metrics, monitoring};

use crate::nodes::{Nodes, declare, message, publish, queue, wait_for};

const HOUR: Millis = Millis(3_600_000);

/// Each as its kind and name.
async fn findings(broker: &Broker) -> Vec<String> {
    let of_queues = monitoring::findings(broker).await.unwrap();
    let losses = monitoring::losses(broker).unwrap();
    let losses = losses
        .iter()
        .map(|it| (it.kind.name(), it.exchange().or(it.schedule()).unwrap()));
    let all = losses.chain(of_queues.iter().map(|it| (it.kind.name(), it.queue.as_str())));
    all.map(|(kind, name)| format!("{kind} {name}")).collect()
}

async fn until_findings(broker: &Broker, expected: &[&str]) {
    let is_met = || async { (findings(broker).await == expected).then_some(()) };
    wait_for(&format!("{expected:?}"), is_met).await;
}

/// The first label of each series.
fn series(broker: &Broker, name: &str) -> Vec<String> {
    let families = metrics::collect(broker).into_iter();
    let samples = families
        .filter(|it| it.metric.name == name)
        .flat_map(|it| it.samples);
    samples.map(|sample| sample.labels[0].1.clone()).collect()
}

async fn declare_with_target(broker: &Broker, name: &str, target: &str, ttl: Millis) {
    let settings = SettingsPatch {
        dead_letter_queue: Some(Some(queue(target))),
        dead_letter_history: Some(true),
        message_ttl: Some(ttl),
        ..SettingsPatch::default()
    };
    broker.declare_queue(None, queue(name), settings).await.unwrap();
}

async fn send(broker: &Broker, name: &str, ttl: Millis) {
    let message = Publication {
        ttl,
        ..message("x", &[])
    };
    publish(broker, Target::Queue(queue(name)), vec![message])
        .await
        .unwrap();
}

async fn work(broker: &Broker, name: &str, verdict: Verdict) {
    send(broker, name, Millis(0)).await;
    let options = LeaseOptions {
        queue: queue(name),
        count_max: 1,
        lease: None,
        wait: Millis(0),
    };
    let token = broker.lease(None, options).await.unwrap().1.leased[0].token;
    broker
        .settle(None, vec![Settlement { token, verdict }])
        .await
        .unwrap();
}

fn reject() -> Verdict {
    let reason = String::new();
    Verdict::DeadLetter { reason }
}

async fn declare_exchange(broker: &Broker, name: &str, settings: ExchangeSettingsPatch) -> Target {
    let name = ExchangeName::new(name).unwrap();
    let declared = broker.declare_exchange(None, name.clone(), ExchangeKind::Fanout, settings);
    declared.await.unwrap();
    let mandatory = false;
    Target::Exchange { name, mandatory }
}

async fn bind(broker: &Broker, source: &str, destination: Destination) {
    let binding = Binding {
        source: ExchangeName::new(source).unwrap(),
        destination,
        routing_key: String::new(),
        headers: None,
    };
    broker.bind(None, binding).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delay_queue_needs_no_consumer_and_passes_on_live_work() {
    let nodes = Nodes::start(1).await;
    let broker = nodes.leader().await;
    declare(&broker, "work").await;
    declare_with_target(&broker, "by-queue", "work", HOUR).await;
    declare_with_target(&broker, "by-message", "work", Millis(0)).await;
    send(&broker, "by-queue", Millis(0)).await;
    send(&broker, "by-message", HOUR).await;
    assert_eq!(findings(&broker).await, [""; 0]);
    assert_eq!(
        series(&broker, "quorate_queue_needs_no_consumer"),
        ["by-message", "by-queue"]
    );
    let (_, explanation) = broker.explain_queue(&queue("by-queue")).await.unwrap();
    assert!(explanation.findings().map(|it| it.kind).eq(["delayed"]));

    send(&broker, "by-queue", Millis(1)).await;
    until_findings(&broker, &["no-consumer work"]).await;
    broker
        .delete_queue(None, queue("by-queue"), false, false)
        .await
        .unwrap();
    assert_eq!(findings(&broker).await, ["no-consumer work"]);
    broker
        .delete_queue(None, queue("work"), false, false)
        .await
        .unwrap();
    assert_eq!(
        findings(&broker).await,
        ["no-consumer by-message"],
        "it leads nowhere"
    );
    assert_eq!(series(&broker, "quorate_queue_needs_no_consumer"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_is_back_from_a_retry_queue_is_no_dead_letter() {
    let nodes = Nodes::start(1).await;
    let broker = nodes.leader().await;
    for (name, retry, ttl) in [("slow", "slow-retry", HOUR), ("fast", "fast-retry", Millis(1))] {
        declare(&broker, name).await;
        declare_with_target(&broker, retry, name, ttl).await;
        let settings = SettingsPatch {
            dead_letter_queue: Some(Some(queue(retry))),
            dead_letter_history: Some(true),
            ..SettingsPatch::default()
        };
        broker.update_queue(None, queue(name), settings).await.unwrap();
        work(&broker, name, reject()).await;
    }
    until_findings(&broker, &["no-consumer fast"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_work_queue_with_a_ttl_needs_a_consumer_and_its_expired_messages_have_failed() {
    let nodes = Nodes::start(1).await;
    let broker = nodes.leader().await;
    declare(&broker, "failed").await;
    declare_with_target(&broker, "work", "failed", HOUR).await;
    work(&broker, "work", Verdict::Ack).await;
    send(&broker, "work", Millis(0)).await;
    send(&broker, "work", Millis(1)).await;
    until_findings(&broker, &["no-consumer work", "dead-letters failed"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_work_behind_a_dead_letter_and_unread_replies_are_no_dead_letters() {
    let nodes = Nodes::start(1).await;
    let broker = nodes.leader().await;
    declare(&broker, "slow-lane").await;
    declare_with_target(&broker, "fast-lane", "slow-lane", Millis(0)).await;
    work(&broker, "fast-lane", reject()).await;
    let temporary = SettingsPatch {
        auto_delete: Some(true),
        idle_ttl: Some(HOUR),
        ..SettingsPatch::default()
    };
    broker
        .declare_queue(None, queue("replies"), temporary)
        .await
        .unwrap();
    send(&broker, "replies", Millis(0)).await;
    assert_eq!(findings(&broker).await, ["dead-letters slow-lane"]);
    assert_eq!(series(&broker, "quorate_queue_needs_no_consumer"), ["replies"]);
    send(&broker, "slow-lane", Millis(0)).await;
    assert_eq!(findings(&broker).await, ["no-consumer slow-lane"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exchange_is_named_while_it_drops_messages() {
    let nodes = Nodes::start(1).await;
    let broker = nodes.leader().await;
    declare(&broker, "rest").await;
    broker.pause_queue(None, queue("rest"), true).await.unwrap();
    let plain = ExchangeSettingsPatch::default;
    let exchange = |name| ExchangeName::new(name).unwrap();
    let orders = declare_exchange(&broker, "orders", plain()).await;
    let gone = declare_exchange(&broker, "gone", plain()).await;
    declare_exchange(&broker, "inner", plain()).await;
    bind(&broker, "orders", Destination::Exchange(exchange("inner"))).await;
    declare_exchange(&broker, "fallback", plain()).await;
    bind(&broker, "fallback", Destination::Queue(queue("rest"))).await;
    let with_alternate = ExchangeSettingsPatch {
        alternate: Some(Some(exchange("fallback"))),
        ..plain()
    };
    let caught = declare_exchange(&broker, "caught", with_alternate).await;
    for (target, count) in [(&orders, 9), (&gone, 10), (&caught, 20)] {
        let messages = vec![message("x", &[]); count];
        publish(&broker, target.clone(), messages).await.unwrap();
    }
    until_findings(&broker, &["unroutable gone", "paused rest"]).await;

    broker
        .delete_exchange(None, exchange("gone"), false)
        .await
        .unwrap();
    publish(&broker, orders, vec![message("x", &[])]).await.unwrap();
    until_findings(&broker, &["unroutable orders", "paused rest"]).await;
    assert_eq!(series(&broker, "quorate_exchange_finding"), ["orders"]);
    bind(&broker, "inner", Destination::Queue(queue("rest"))).await;
    assert_eq!(findings(&broker).await, ["paused rest"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_without_a_route_are_named_in_their_queue_until_they_have_one() {
    let nodes = Nodes::start(1).await;
    let broker = nodes.leader().await;
    declare_exchange(&broker, "failed", ExchangeSettingsPatch::default()).await;
    let settings = SettingsPatch {
        dead_letter_exchange: Some(Some(ExchangeName::new("failed").unwrap())),
        discard_dead_letters: Some(true),
        ..SettingsPatch::default()
    };
    broker.declare_queue(None, queue("work"), settings).await.unwrap();
    for _ in 0..10 {
        work(&broker, "work", reject()).await;
    }
    until_findings(&broker, &["dead-letters work"]).await;
    declare(&broker, "parked").await;
    bind(&broker, "failed", Destination::Queue(queue("parked"))).await;
    until_findings(&broker, &["dead-letters parked"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_is_named_until_an_occurrence_arrives_or_it_is_paused() {
    let nodes = Nodes::start(1).await;
    let broker = nodes.leader().await;
    declare(&broker, "reports").await;
    let unbound = declare_exchange(&broker, "unbound", ExchangeSettingsPatch::default()).await;
    let [poll, digest] = ["poll", "digest"].map(|name| ScheduleName::new(name).unwrap());
    for (name, target, every) in [
        (&poll, Target::Queue(queue("reports")), Millis(100)),
        (&digest, unbound, HOUR),
    ] {
        let schedule = NewSchedule {
            name: name.clone(),
            timing: Timing::Every(every),
            target,
            message: message("x", &[]),
            skip_if_pending: false,
        };
        broker.set_schedule(None, schedule, false).await.unwrap();
    }
    broker
        .delete_queue(None, queue("reports"), false, false)
        .await
        .unwrap();
    broker.run_schedule(None, &digest).await.unwrap();
    until_findings(&broker, &["schedule-refused poll", "schedule-unroutable digest"]).await;
    assert_eq!(series(&broker, "quorate_schedule_finding"), ["poll", "digest"]);

    broker.pause_schedule(None, &digest, true).await.unwrap();
    declare(&broker, "reports").await;
    until_findings(&broker, &["no-consumer reports"]).await;
}
