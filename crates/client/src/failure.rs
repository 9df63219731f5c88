//! Classifies gRPC errors: whether to retry, and whether the attempt may have been applied.

use std::time::Duration;

use quorate_proto::status::{causes, is_connect_error};
use quorate_proto::v1;
use tonic::{Code, Status};

use crate::error::Refusal;
use crate::reason::Reason;

/// The classification of a failed attempt.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The broker refused the call, and an immediate retry would be refused too.
    Final(Refusal),
    /// The broker has discarded the outcomes of requests this old.
    Forgotten(Refusal),
    /// The session of a consumer is gone.
    SessionLost(Refusal),
    /// Another attempt can succeed.
    Retryable(RetryHint),
}

/// Retry hint for a failed attempt.
#[derive(Clone, Debug)]
pub(crate) struct RetryHint {
    /// The failed attempt may have been applied.
    pub(crate) maybe: bool,
    /// Look for the leader before the next attempt.
    pub(crate) moved: bool,
    /// The leader's address, if the response named one.
    pub(crate) leader: Option<String>,
    /// Wait at least this long.
    pub(crate) after: Duration,
    /// For the error that is reported if no attempt succeeds.
    pub(crate) cause: String,
    /// Set if the node refused the call only because it is overloaded.
    pub(crate) overload: Option<Refusal>,
}

impl Failure {
    /// Classifies an error detail from a status or a stream message.
    pub(crate) fn from_detail(detail: v1::ErrorDetail) -> Self {
        let reason = Reason::from_wire(detail.reason());
        let moved = matches!(
            reason,
            Reason::NotLeader | Reason::NoLeader | Reason::ShuttingDown
        );
        let retry = moved
            || matches!(reason, Reason::Overloaded | Reason::UnknownOutcome)
            || (reason == Reason::Internal && detail.retryable);
        let after = Duration::from_millis(detail.retry_after_ms);
        let leader = detail
            .leader
            .map(|node| node.client_address)
            .filter(|address| !address.is_empty());
        let refusal = Refusal {
            reason,
            message: detail.message,
            retryable: detail.retryable,
            retry_after: (!after.is_zero()).then_some(after),
            context: detail.context,
            request_id: None,
        };
        match reason {
            Reason::RequestForgotten => Failure::Forgotten(refusal),
            Reason::SessionLost => Failure::SessionLost(refusal),
            _ if retry || detail.may_have_applied => Failure::Retryable(RetryHint {
                maybe: detail.may_have_applied || reason == Reason::UnknownOutcome,
                moved,
                leader,
                after,
                cause: refusal.to_string(),
                overload: (reason == Reason::Overloaded).then_some(refusal),
            }),
            _ => Failure::Final(refusal),
        }
    }

    /// Classifies the status that ended a call or a stream.
    pub(crate) fn from_status(status: &Status) -> Self {
        if let Some(detail) = v1::ErrorDetail::from_status(status) {
            return Self::from_detail(detail);
        }
        match status.code() {
            Code::Unavailable
            | Code::Unknown
            | Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Internal
            | Code::Aborted
            | Code::DataLoss
            | Code::Ok => Self::lost(describe(status), !is_connect_error(status)),
            // The request was rejected before the broker's own checks: by the frame size limit, as an unknown
            // method, or by a proxy.
            code => Failure::Final(Refusal::of(
                match code {
                    Code::InvalidArgument | Code::OutOfRange => Reason::InvalidArgument,
                    _ => Reason::Other,
                },
                match code {
                    Code::Unimplemented => {
                        "the node runs an older release, which lacks this operation; upgrade it".to_owned()
                    }
                    _ => describe(status),
                },
            )),
        }
    }

    /// Accounts for earlier attempts: a refusal that comes before the request id is looked up does not show
    /// whether one of them was applied.
    pub(crate) fn after_attempt(self, may_have_applied: bool) -> Self {
        match self {
            Self::Final(refusal)
                if may_have_applied
                    && matches!(
                        refusal.reason,
                        Reason::LoginRefused
                            | Reason::AccessRefused
                            | Reason::UpgradePending
                            | Reason::CrossPlacement
                    ) =>
            {
                Self::Forgotten(refusal)
            }
            other => other,
        }
    }

    /// A failure for a connection that broke or timed out.
    pub(crate) fn lost(cause: impl Into<String>, maybe: bool) -> Self {
        Failure::Retryable(RetryHint {
            maybe,
            moved: true,
            leader: None,
            after: Duration::ZERO,
            cause: cause.into(),
            overload: None,
        })
    }
}

/// Formats a status with its source chain. tonic's message is only `transport error`; the cause, such as
/// `connection refused`, is in the sources.
pub(crate) fn describe(status: &Status) -> String {
    let mut text = status.message().to_owned();
    for words in causes(status).map(ToString::to_string) {
        if !text.contains(&words) {
            text = if text.is_empty() {
                words
            } else {
                format!("{text}: {words}")
            };
        }
    }
    if text.is_empty() {
        status.code().description().to_owned()
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_status_without_detail_that_broke_off_may_have_applied() {
        let Failure::Retryable(hint) = Failure::from_status(&Status::unavailable("gone")) else {
            panic!("worth another attempt");
        };
        assert!(hint.maybe && hint.moved);
    }

    #[test]
    fn a_frame_that_is_too_large_is_refused() {
        let failure = Failure::from_status(&Status::out_of_range("too large"));
        assert_matches!(failure, Failure::Final(refusal) if refusal.reason == Reason::InvalidArgument);
    }

    #[test]
    fn a_full_queue_is_the_callers_to_retry() {
        let failure = Failure::from_detail(v1::ErrorDetail {
            reason: v1::Reason::QueueFull.into(),
            retryable: true,
            retry_after_ms: 50,
            ..Default::default()
        });
        let Failure::Final(refusal) = failure else {
            panic!("the outcome is remembered under its id")
        };
        assert!(refusal.retryable);
        assert_eq!(refusal.retry_after, Some(Duration::from_millis(50)));
    }

    #[test]
    fn a_batch_that_a_move_has_spread_may_have_applied_before() {
        let refused = || {
            Failure::from_detail(v1::ErrorDetail {
                reason: v1::Reason::CrossPlacement.into(),
                ..Default::default()
            })
        };
        assert_matches!(refused().after_attempt(false), Failure::Final(_));
        assert_matches!(refused().after_attempt(true), Failure::Forgotten(_));
    }

    #[test]
    fn a_redirect_names_the_leader() {
        let failure = Failure::from_detail(v1::ErrorDetail {
            reason: v1::Reason::NotLeader.into(),
            leader: Some(v1::NodeAddress {
                node_id: 2,
                client_address: "b:1".to_owned(),
            }),
            ..Default::default()
        });
        let Failure::Retryable(hint) = failure else {
            panic!("worth another attempt")
        };
        assert_eq!(hint.leader.as_deref(), Some("b:1"));
        assert!(!hint.maybe);
    }
}
