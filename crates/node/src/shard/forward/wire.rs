//! Converts submissions and the leader's decisions to and from the messages of the peer port.

use std::sync::Arc;

use quorate_core::access::Secret;
use quorate_core::ids::{SessionId, Timestamp, UserName};
use quorate_core::{MachineVersion, Repeated, batch};
use quorate_proto::internal::forward_refusal::Why;
use quorate_proto::internal::forward_response::Result as Forwarded;
use quorate_proto::internal::{
    Envelope, ForwardCaller, ForwardCommitted, ForwardRefusal, ForwardRefused, ForwardRepeated,
    ForwardRequest, ForwardUnknown, ForwardUser,
};

use super::{Decided, Submission};
use crate::common::caller::{Caller, Principal};
use crate::common::error::BrokerError;
use crate::shard::batcher::{Committed, Proposal};

pub(super) fn request(
    envelope: Envelope,
    version: MachineVersion,
    submission: &Submission,
) -> ForwardRequest {
    let Proposal { requests, contents } = &submission.proposal;
    let runs = submission.callers.chunk_by(PartialEq::eq);
    let run = |run: &[Option<Arc<Caller>>]| ForwardCaller {
        requests: u32::try_from(run.len()).expect("a batch is bounded"),
        is_client: run[0].is_some(),
        session: run[0]
            .as_ref()
            .and_then(|caller| caller.session)
            .map(|session| session.0),
        user: run[0]
            .as_ref()
            .and_then(|caller| caller.user.as_ref())
            .map(|user| ForwardUser {
                name: user.name.to_string(),
                key: user.key.0.to_vec().into(),
                token_digest: user.token.map(|digest| digest.0.to_vec().into()),
                password_digest: user.password.map(|digest| digest.0.to_vec().into()),
                grant: (user.grant.as_ref()).map(|grant| postcard::to_vec(grant).expect("it encodes").into()),
            }),
    };
    ForwardRequest {
        envelope: Some(envelope),
        batch: batch::encode(version, Timestamp(0), requests, contents),
        callers: runs.map(run).collect(),
        works: submission.works.clone(),
        ..ForwardRequest::default()
    }
}

pub(crate) fn submission(request: ForwardRequest) -> Result<Submission, String> {
    let batch::Batch {
        requests, contents, ..
    } = batch::Batch::decode(request.batch).map_err(|error| error.to_string())?;
    let mut callers = Vec::with_capacity(requests.len());
    for run in request.callers {
        let user = run
            .user
            .map(|user| principal(user).ok_or("a user is malformed"))
            .transpose()?;
        let session = run.session.map(SessionId);
        let caller = run.is_client.then(|| Arc::new(Caller { user, session }));
        callers.resize(requests.len().min(callers.len() + run.requests as usize), caller);
    }
    // A request without a caller would count as the node's own, which needs no permission.
    if callers.len() != requests.len() {
        return Err("a request has no caller".to_owned());
    }
    let proposal = Proposal { requests, contents };
    Ok(Submission {
        proposal,
        callers,
        works: request.works,
    })
}

fn principal(user: ForwardUser) -> Option<Principal> {
    let secret = |bytes: bytes::Bytes| bytes[..].try_into().map(Secret);
    Some(Principal {
        name: UserName::new(&user.name).ok()?,
        key: secret(user.key).ok()?,
        token: user.token_digest.map(secret).transpose().ok()?,
        password: user.password_digest.map(secret).transpose().ok()?,
        grant: user
            .grant
            .map(|grant| postcard::from_bytes(&grant))
            .transpose()
            .ok()?,
    })
}

pub(crate) fn response(result: Result<Decided, BrokerError>) -> Forwarded {
    let repeated = |repeated: &Repeated| ForwardRepeated {
        ordinal: repeated.ordinal,
        log_index: repeated.index,
        cluster_time_ms: repeated.at.0,
    };
    let refusal = |(ordinal, error): (u32, BrokerError)| ForwardRefusal {
        ordinal,
        why: Some(match error.for_other_node() {
            BrokerError::LoginRefused(why) => Why::Login(why.into_owned()),
            BrokerError::ResourcesLow(why) => Why::Resources(why),
            BrokerError::Rejected(rejection) => Why::Rejection(batch::encode_outcomes(&[Err(rejection)])),
            error => Why::Access(error.to_string()),
        }),
    };
    match result {
        Ok(Decided { committed, refused }) => Forwarded::Committed(ForwardCommitted {
            log_index: committed.index,
            term: committed.term,
            cluster_time_ms: committed.at.0,
            outcomes: batch::encode_outcomes(&committed.outcomes),
            repeats: committed.repeated.iter().map(repeated).collect(),
            refusals: refused.into_iter().map(refusal).collect(),
        }),
        Err(error) if error.may_have_applied() => Forwarded::Unknown(ForwardUnknown {
            why: error.to_string(),
        }),
        Err(error) => Forwarded::Refused(ForwardRefused {
            why: error.to_string(),
            is_overloaded: matches!(error, BrokerError::Overloaded),
        }),
    }
}

pub(super) fn decided(response: Option<Forwarded>) -> Result<Decided, BrokerError> {
    let committed = match response {
        Some(Forwarded::Committed(committed)) => committed,
        Some(Forwarded::Refused(refused)) if refused.is_overloaded => return Err(BrokerError::Overloaded),
        Some(Forwarded::Refused(_)) => return Err(BrokerError::NoLeader),
        Some(Forwarded::Unknown(unknown)) => return Err(BrokerError::Unknown(unknown.why)),
        None => {
            return Err(BrokerError::Unknown(
                "forwarding: the response is empty".to_owned(),
            ));
        }
    };
    let repeated = |repeated: &ForwardRepeated| Repeated {
        ordinal: repeated.ordinal,
        index: repeated.log_index,
        at: Timestamp(repeated.cluster_time_ms),
    };
    let refusal = |refusal: ForwardRefusal| {
        let error = match refusal.why {
            Some(Why::Login(why)) => Some(BrokerError::LoginRefused(why.into())),
            Some(Why::Access(why)) => Some(BrokerError::AccessRefused(why)),
            Some(Why::Resources(why)) => Some(BrokerError::ResourcesLow(why)),
            Some(Why::Rejection(bytes)) => batch::decode_outcomes(&bytes)
                .ok()
                .and_then(|mut outcomes| Some(outcomes.pop()?.err()?.into())),
            None => None,
        };
        let unnamed = || BrokerError::AccessRefused("the leader has refused the request".to_owned());
        (refusal.ordinal, error.unwrap_or_else(unnamed))
    };
    Ok(Decided {
        committed: Committed {
            index: committed.log_index,
            term: committed.term,
            at: Timestamp(committed.cluster_time_ms),
            outcomes: batch::decode_outcomes(&committed.outcomes)
                .map_err(|error| BrokerError::Internal(format!("forwarding: {error}")))?,
            repeated: committed.repeats.iter().map(repeated).collect(),
        },
        refused: committed.refusals.into_iter().map(refusal).collect(),
    })
}

#[cfg(test)]
mod tests {
    use quorate_core::command::{Command, Request};
    use quorate_core::ids::QueueName;
    use quorate_core::outcome::{Rejection, Reply};

    use super::*;

    #[test]
    fn each_request_keeps_its_caller() {
        let user = Principal {
            token: Some(Secret([2; 32])),
            ..Principal::new(UserName::new("ann").unwrap(), Secret([1; 32]))
        };
        let ann = Some(Arc::new(Caller {
            user: Some(user),
            session: Some(SessionId(7)),
        }));
        let callers = vec![ann.clone(), ann.clone(), None, Some(Arc::default()), ann];
        let tick = Request {
            id: None,
            command: Command::Tick,
        };
        let proposal = Proposal {
            requests: vec![tick; callers.len()],
            contents: Vec::new(),
        };
        let sent = Submission {
            proposal,
            callers,
            works: vec![0, 9],
        };
        let wire = request(Envelope::default(), MachineVersion::NEWEST, &sent);
        assert_eq!(wire.callers.len(), 4);
        let mut incomplete = wire.clone();
        incomplete.callers.pop();
        assert_eq!(submission(incomplete).err().unwrap(), "a request has no caller");
        let received = submission(wire).unwrap();
        assert_eq!((received.callers, received.works), (sent.callers, sent.works));
    }

    #[test]
    fn refusals_and_outcomes_return_in_request_order() {
        let locked = Rejection::QueueLocked(QueueName::new("q").unwrap());
        let sent = Decided {
            committed: Committed {
                outcomes: vec![Ok(Reply::Done), Err(Rejection::StaleLease)],
                ..Committed::empty(9)
            },
            refused: vec![
                (0, BrokerError::LoginRefused("revoked".into())),
                (2, locked.into()),
                (
                    4,
                    BrokerError::Invalid {
                        field: "messages",
                        problem: "too much work".to_owned(),
                    },
                ),
            ],
        };
        let answers = decided(Some(response(Ok(sent)))).unwrap().into_answers();
        let reasons: Vec<_> = answers
            .map(|answer| answer.err().map(|error| error.reason().name()))
            .collect();
        assert_eq!(
            reasons,
            [
                Some("LOGIN_REFUSED"),
                None,
                Some("QUEUE_LOCKED"),
                Some("STALE_LEASE"),
                Some("INVALID_ARGUMENT"),
            ]
        );
    }
}
