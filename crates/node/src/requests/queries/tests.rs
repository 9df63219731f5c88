use quorate_core::HeldLeases;

use super::*;
use crate::groups::wire::{self, Frame};
use crate::groups::{NodeReport, Room};

/// Nodes of two releases exchange these payloads during an upgrade, so a line is never changed. Each line has a type,
/// a list of its values in JSON, and that list on the wire.
#[test]
fn the_payloads_of_the_last_release_are_read_and_written() {
    for line in include_str!("../samples/payloads_v6.tsv").lines() {
        let [name, json, hex] = Vec::from_iter(line.split('\t'))[..] else {
            panic!("not three columns: {line}");
        };
        let check = match name {
            "Request" => check_requests,
            "RequestWithGrant" => check_requests,
            "Chunks" => check::<Option<StoredSlice>>,
            "Backlogs" => check::<Option<Vec<Backlog>>>,
            "Refusal" => check::<SettlementCheck>,
            "Room" => check::<Room>,
            "Response" => check::<Result<Bytes, Refusal>>,
            "NodeReport" => check::<NodeReport>,
            "Frame" => check::<Frame>,
            "Summary" => check::<floor::Summary>,
            "Obstacles" => check::<Vec<Obstacle>>,
            "Consumers" => {
                check::<(
                    Vec<(SessionId, ConsumerView)>,
                    Vec<((SessionId, ConsumerId), HeldLeases)>,
                )>
            }
            "Page" => check::<Page>,
            "Redrive" => check::<Redriven>,
            "Undo" => check::<Undone>,
            _ => panic!("no type {name}"),
        };
        check(json, hex);
    }
}

#[test]
fn a_named_payload_may_have_fields_that_this_release_does_not_know() {
    let later = serde_json::json!({ "can_deliver": true, "backlog": [1, 2], "is_known": false });
    let demand: Demand = Encoding::Named.decode(&Encoding::Named.encode(&later)).unwrap();
    assert_eq!((demand.is_known, demand.can_deliver), (false, true));
}

/// The JSON has a caller as a struct with an optional user. Its bytes must be those of the enum that a caller is encoded with.
/// It also has a query's only argument without a list around it.
fn check_requests(json: &str, hex: &str) {
    let mut requests: Vec<serde_json::Value> = serde_json::from_str(json).expect(json);
    for request in &mut requests {
        for arguments in request["query"].as_object_mut().unwrap().values_mut() {
            if !arguments.is_array() {
                *arguments = serde_json::json!([arguments.take()]);
            }
        }
        if request["caller"].is_array() {
            continue;
        }
        let user = match request["caller"]["user"].take() {
            serde_json::Value::Null => serde_json::json!("Anonymous"),
            user => serde_json::json!({ "Stored": user }),
        };
        let session = request["caller"]["session"].take();
        request["caller"] = serde_json::json!([user, session]);
    }
    check::<Request>(&serde_json::Value::from(requests).to_string(), hex);
}

/// The JSON has the details of a lease or a dead letter as a struct with an optional history. Its bytes must be those of the enum that a
/// history is encoded with, together with annotations.
fn encode_histories(value: &mut serde_json::Value) {
    use serde_json::{Value, json};
    match value {
        Value::Array(items) => items.iter_mut().for_each(encode_histories),
        Value::Object(fields)
            if fields.contains_key("is_durable")
                || fields.contains_key("dead_letter") && fields.len() == 2 =>
        {
            let history = match &fields["history"] {
                Value::Null => json!("Neither"),
                history => json!({ "History": history }),
            };
            let before = ["dead_letter", "deliveries", "is_durable"]
                .iter()
                .filter_map(|name| fields.get(*name).cloned());
            *value = before.chain([history]).collect();
        }
        Value::Object(fields) => fields.values_mut().for_each(encode_histories),
        _ => {}
    }
}

fn check<T: Serialize + DeserializeOwned>(json: &str, hex: &str) {
    let mut values = serde_json::from_str(json).expect(json);
    encode_histories(&mut values);
    let values: Vec<T> = serde_json::from_str(&values.to_string()).expect(json);
    let bytes = wire::encode(&values);
    assert_eq!(format!("{bytes:x}"), hex, "{json}");
    let decoded: Vec<T> = wire::decode(&bytes).unwrap();
    assert_eq!(wire::encode(&decoded), bytes, "{json}");
    let named: Vec<T> = (Encoding::Named.decode(&Encoding::Named.encode(&values))).expect(json);
    assert_eq!(wire::encode(&named), bytes, "with named fields: {json}");
}
