//! Maps errors to gRPC status codes and `ErrorDetail`.

use quorate_node::access::without_tokens;
use quorate_node::types::{LeaderInfo, MembershipError, Rejection};
use quorate_node::{BrokerError, Class};
use quorate_proto::v1::{ErrorDetail, NodeAddress, Reason};
use tonic::{Code, Status};

use crate::addresses::Addresses;

/// The detail of an error.
pub(crate) fn detail(error: &BrokerError, addresses: &Addresses) -> ErrorDetail {
    let reason = wire_reason(error.reason());
    let (leader, message) = match error {
        BrokerError::NotLeader(leader) => {
            let address = address(leader, addresses);
            // The message has the address too.
            let mut leader = leader.clone();
            leader.client_address.clone_from(&address.client_address);
            (Some(address), BrokerError::NotLeader(leader).to_string())
        }
        _ => (None, without_tokens(&error.to_string())),
    };
    ErrorDetail {
        reason: reason.into(),
        message,
        retryable: error.is_retryable(),
        may_have_applied: error.may_have_applied(),
        leader,
        retry_after_ms: error
            .retry_after()
            .map_or(0, |after| u64::try_from(after.as_millis()).unwrap_or(u64::MAX)),
        context: error.context(),
    }
}

/// The detail of a refused settlement.
pub(crate) fn rejection(rejection: Rejection) -> ErrorDetail {
    detail(&BrokerError::Rejected(rejection), &Addresses::default())
}

/// The status of an error, with its detail.
pub(crate) fn status(error: &BrokerError, addresses: &Addresses) -> Status {
    with_detail(code(error.reason()), detail(error, addresses))
}

/// A malformed field.
pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> BrokerError {
    BrokerError::Invalid {
        field,
        problem: problem.into(),
    }
}

/// The status of a membership change that failed.
pub(crate) fn membership(error: &MembershipError, addresses: &Addresses) -> Status {
    let (code, reason, may_have_applied) = match error {
        MembershipError::NotLeader { leader: Some(leader) } => {
            return status(&BrokerError::NotLeader(leader.clone()), addresses);
        }
        MembershipError::NotLeader { leader: None } => return status(&BrokerError::NoLeader, addresses),
        MembershipError::Unknown(_) => (Code::Unknown, Reason::UnknownOutcome, true),
        // The node stopped while the change was in flight.
        MembershipError::Fatal(_) => (Code::Internal, Reason::Internal, true),
        MembershipError::Refused(_) | MembershipError::Unreachable(_) => {
            (Code::FailedPrecondition, Reason::InvalidArgument, false)
        }
    };
    let detail = ErrorDetail {
        reason: reason.into(),
        message: without_tokens(&error.to_string()),
        retryable: may_have_applied,
        may_have_applied,
        ..ErrorDetail::default()
    };
    with_detail(code, detail)
}

/// Maximum characters of an error message and of each context value. Both are sent twice in HTTP/2 headers,
/// and large headers may make a client drop the connection.
const TEXT_CHARS_MAX: usize = 512;

fn with_detail(code: Code, mut detail: ErrorDetail) -> Status {
    for text in detail.context.values_mut().chain([&mut detail.message]) {
        if let Some((end, _)) = text.char_indices().nth(TEXT_CHARS_MAX) {
            text.truncate(end);
        }
    }
    detail.to_status(code)
}

fn code(reason: quorate_node::Reason) -> Code {
    match reason.class() {
        // Clients do not retry it by themselves.
        Class::Unavailable if reason == quorate_node::Reason::UpgradePending => Code::FailedPrecondition,
        Class::Invalid => Code::InvalidArgument,
        Class::Unauthenticated => Code::Unauthenticated,
        Class::Denied => Code::PermissionDenied,
        Class::NotFound => Code::NotFound,
        Class::Exists => Code::AlreadyExists,
        Class::Conflict => Code::FailedPrecondition,
        Class::Exhausted => Code::ResourceExhausted,
        Class::Unavailable => Code::Unavailable,
        Class::Unknown => Code::Unknown,
        Class::Internal => Code::Internal,
    }
}

/// The API spells reasons as the node does.
fn wire_reason(reason: quorate_node::Reason) -> Reason {
    Reason::from_str_name(&format!("REASON_{}", reason.name())).unwrap_or_default()
}

pub(crate) fn address(leader: &LeaderInfo, addresses: &Addresses) -> NodeAddress {
    NodeAddress {
        node_id: leader.node_id.0,
        client_address: addresses.translate(&leader.client_address),
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::types::{MessageId, MessageState, QueueName, Selector};

    use super::*;

    #[test]
    fn the_api_has_every_reason_of_the_node() {
        for reason in quorate_node::Reason::ALL
            .iter()
            .filter(|it| **it != quorate_node::Reason::Other)
        {
            assert_ne!(wire_reason(*reason), Reason::Unspecified, "{reason:?}");
        }
    }

    fn full() -> Rejection {
        Rejection::QueueFull {
            queue: QueueName::new("jobs").unwrap(),
            limit: "max_length 10".to_owned(),
        }
    }

    fn transaction(cause: Rejection) -> ErrorDetail {
        rejection(Rejection::TransactionRefused {
            part: "publish 1".to_owned(),
            cause: Box::new(cause),
        })
    }

    #[test]
    fn a_refused_transaction_tells_its_part_and_the_reason_of_that() {
        let detail = transaction(full());
        assert_eq!(detail.reason(), Reason::TransactionRefused);
        let context: Vec<_> = detail
            .context
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        let expected = [
            ("limit", "max_length 10"),
            ("part", "publish 1"),
            ("queue", "jobs"),
            ("reason", "QUEUE_FULL"),
        ];
        assert_eq!(context, expected);
    }

    #[test]
    fn a_transaction_can_be_tried_again_if_its_part_can() {
        let for_room = transaction(full());
        assert!(for_room.retryable && for_room.retry_after_ms > 0 && !for_room.may_have_applied);
        let stale = transaction(Rejection::StaleLease);
        assert!(!stale.retryable && stale.retry_after_ms == 0 && !stale.may_have_applied);
    }

    #[test]
    fn a_wrong_state_is_named_as_everywhere_else() {
        let detail = rejection(Rejection::WrongState {
            message: MessageId { index: 7, number: 1 },
            state: MessageState::Leased,
            problem: "it is held".to_owned(),
        });
        assert_eq!(detail.reason(), Reason::WrongState);
        assert_eq!(detail.context["state"], "leased");
        assert_eq!(detail.context["message"], "7-1");
        assert_eq!(detail.message, "message 7-1 is leased: it is held");
    }

    #[test]
    fn a_missing_message_is_named_as_it_was_asked_for() {
        let missing = |message| {
            let queue = QueueName::new("jobs").unwrap();
            rejection(Rejection::MessageNotFound { queue, message })
        };
        let by_id = missing(Selector::Message(MessageId { index: 7, number: 1 }));
        assert_eq!(by_id.message, "queue jobs holds no message 7-1");
        assert_eq!(by_id.context["message"], "7-1");
        let by_dedup_id = missing(Selector::DedupId("order-9".to_owned()));
        assert_eq!(
            by_dedup_id.message,
            "queue jobs holds no message with dedup id order-9"
        );
        assert_eq!(by_dedup_id.context["dedup_id"], "order-9");
    }
}
