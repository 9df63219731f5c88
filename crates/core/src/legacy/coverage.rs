//! Every old rule is reached by a recorded log, whose hashes then guard it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::OldRule;
use crate::batch::Batch;
use crate::machine::state_machine::StateMachine;
use crate::version::MachineVersion;

/// The rules that no recorded log reaches, in their order, each with the test in `tests/it` that covers it.
const COVERED_ELSEWHERE: &[(OldRule, &str)] = &[
    (OldRule::EarlyLettersDropped, "early_letters_dropped"),
    (OldRule::BacklogEndsWithQueue, "backlog_ends_with_queue"),
    (
        OldRule::AssignmentUnlimited,
        "a_deep_queue_is_delivered_or_trimmed_over_several_entries_also_after_a_restore",
    ),
    (OldRule::PartialRevisionForgotten, "partial_revision_forgotten"),
    (
        OldRule::PropertiesCountAsBody,
        "the_limit_on_ready_bytes_counts_bodies_also_of_earlier_messages",
    ),
    (OldRule::DelayQueueForgetsCancels, "delay_queue_forgets_cancels"),
    (OldRule::StreamCountsBeyondLimit, "stream_counts_beyond_limit"),
    (
        OldRule::SetupRecordWithinLimit,
        "the_record_of_the_set_up_has_room_beyond_the_parameters_of_clients",
    ),
    (
        OldRule::DelayHidesUnroutable,
        "a_delay_does_not_hide_that_a_mandatory_message_has_no_route",
    ),
    (
        OldRule::EarlierAnnotationsErased,
        "a_merge_above_the_limit_keeps_the_short_earlier_ones_and_says_so_from_version_7_on",
    ),
    (
        OldRule::NoDeferrals,
        "a_token_from_before_version_7_claims_nothing",
    ),
];

/// The logs of each released version, from version 1 on.
const LOGS: [&[u8]; MachineVersion::FLOOR.0 as usize] = [
    include_bytes!("../../tests/samples/logs-v1.bin"),
    include_bytes!("../../tests/samples/logs-v2.bin"),
    include_bytes!("../../tests/samples/logs-v3.bin"),
    include_bytes!("../../tests/samples/logs-v4.bin"),
    include_bytes!("../../tests/samples/logs-v5.bin"),
    include_bytes!("../../tests/samples/logs-v6.bin"),
];
const EXAMPLES: &[u8] = include_bytes!("../../tests/samples/examples-v1-to-v5.bin");

/// The shapes that `tests/it/recorded_logs.rs` declares.
type Log = (String, Vec<(u64, Bytes, Vec<u32>, Bytes, u64)>);
type Example = (MachineVersion, Log, Vec<(u64, Bytes)>);

thread_local! {
    static REACHED: RefCell<BTreeSet<OldRule>> = const { RefCell::new(BTreeSet::new()) };
}

/// Records that apply has asked for a rule. Returns whether it is in force.
pub(super) fn note(rule: OldRule, is_in_force: bool) -> bool {
    if is_in_force {
        REACHED.with_borrow_mut(|reached| reached.insert(rule));
    }
    is_in_force
}

#[test]
fn a_recorded_log_reaches_each_old_rule() {
    for (version, logs) in (1..).map(MachineVersion).zip(LOGS) {
        decode(logs).for_each(|log| replay(version, log));
    }
    decode::<Example>(EXAMPLES).for_each(|(version, log, _)| replay(version, log));

    let reached = REACHED.take();
    let unreached = OldRule::ALL.iter().filter(|rule| !reached.contains(rule));
    let listed = COVERED_ELSEWHERE.iter().map(|(rule, _)| rule);
    assert_eq!(Vec::from_iter(unreached), Vec::from_iter(listed));
}

fn decode<T: DeserializeOwned>(file: &[u8]) -> impl Iterator<Item = T> {
    postcard::from_bytes::<Vec<T>>(file).unwrap().into_iter()
}

fn replay(version: MachineVersion, (_, entries): Log) {
    let mut broker = StateMachine::at(version);
    for (index, batch, content_lengths, ..) in entries {
        let batch = Batch::decode(batch).unwrap();
        broker.apply(batch.meta(index), &batch.requests, &content_lengths);
    }
}
