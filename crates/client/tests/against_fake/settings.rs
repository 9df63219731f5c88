//! Queue settings that a node does not know. The fake reports none, like an older node.

use quorate_client::{ExchangeKind, QUEUE_SETTINGS, Reason, SettingValue, SettingValues};
use quorate_proto::v1;

use crate::fake::{Node, Replicated, client};

#[tokio::test]
async fn a_setting_is_not_sent_to_a_node_that_would_ignore_it() {
    let node = Node::start(&Replicated::default()).await.node;
    let client = client(&[&node.address]);
    let declare = client.declare_queue("jobs").max_priority(3).send().await;
    let update = client.update_queue("jobs").max_ready(None).send().await;
    let queue = client.declare_queue("jobs").placement("shop").send().await;
    let exchange = client
        .declare_exchange("x", ExchangeKind::Direct)
        .placement("shop")
        .send()
        .await;
    for (error, name) in [
        (queue.unwrap_err(), "placement"),
        (exchange.unwrap_err(), "placement"),
        (declare.unwrap_err(), "max_priority"),
        (update.unwrap_err(), "max_ready"),
    ] {
        assert_eq!(error.reason(), Some(Reason::UpgradePending));
        assert!(error.to_string().contains(name), "{error}");
    }
    assert!(node.heard::<v1::DeclareQueueRequest>().is_empty());
    assert!(node.heard::<v1::UpdateQueueRequest>().is_empty());
    assert!(node.heard::<v1::DeclareExchangeRequest>().is_empty());

    client.declare_queue("jobs").max_length(3).send().await.unwrap();
    assert_eq!(node.heard::<v1::DeclareQueueRequest>().len(), 1);
}

#[test]
fn a_value_that_does_not_fit_is_refused() {
    let setting = QUEUE_SETTINGS
        .iter()
        .find(|setting| setting.name == "max_deliveries")
        .unwrap();
    let mut values = SettingValues::default();
    assert!(values.set(setting, SettingValue::Number(1 << 32)).is_err());
    assert!(values.set(setting, SettingValue::Flag(true)).is_err());
    values.set(setting, SettingValue::Number(7)).unwrap();
    assert_eq!(values.max_deliveries(), Some(7));
}
