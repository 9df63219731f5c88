//! Where queues that replace meet other features. The scripts in `tests/scripts/dedup` have their own rules.

use quorate_core::command::{Command, DedupMode, Publish, SettingsPatch};
use quorate_core::ids::Timestamp;

use crate::log::{Log, message, patch, queue};

#[test]
fn a_salvage_keeps_dedup_ids_and_leaves_out_a_replaced_lease() {
    let mut log = Log::new();
    log.declare("jobs", patch!(dedup_mode: DedupMode::Replace));
    let mut edit = message("", 0);
    edit.routing_fields.get_or_insert_default().dedup_id = "article-7".to_owned();
    let publish = Command::Publish(Publish::to_queue(queue("jobs"), vec![edit]));
    log.run(publish.clone());
    log.get("jobs").unwrap();
    log.run(publish.clone());
    log.run(publish);
    let salvaged = log.broker.messages_after(None);
    assert_eq!(
        Vec::from_iter(salvaged.iter().map(|it| (it.key.index, it.dedup_until))),
        [(log.broker.index(), Some(Timestamp::NEVER))]
    );
}
