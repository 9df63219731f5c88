//! Unary calls and their retry loop.
//!
//! An `async fn` is compiled again in every crate that awaits it. So the generic functions here only convert
//! types, and the work is in non-generic functions that return a boxed future.

use std::time::Duration;

use futures_util::future::{BoxFuture, select_ok};
use quorate_proto::rpc::Retry;
use tokio::time::{Instant, sleep, timeout_at};

use crate::config::{ANSWER_MAX, Config};
use crate::error::{CallTarget, Error, Result};
use crate::failure::{Failure, RetryHint};
use crate::method::{AnyAnswer, Call, Method};
use crate::pool::{Link, Pool};
use crate::request_id::{PendingRequest, RequestId, RequestIds};
use crate::retry_policy::RetryPolicy;
use crate::watchdog::{Needs, Watchdog};

/// State shared by all calls of a client.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) config: Config,
    pub(crate) pool: Pool,
    ids: RequestIds,
    /// A separate client id for long polls. Under the shared id, one pending long poll would force the broker
    /// to retain the outcomes of all later requests.
    waiting_ids: RequestIds,
}

/// Timeouts of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The deadline for all attempts together.
    pub(crate) deadline: Instant,
    /// Whether the deadline is that of a [base timeout](crate::Builder::base_timeout).
    pub(crate) is_extended: bool,
    /// How long an attempt may run past the deadline, for bytes that only the nodes transfer. It is not part of the deadline,
    /// so that a call that finds no leader still fails in time.
    pub(crate) unseen_transfer: Duration,
    /// When the response is late. If the attempt timeout is fixed, the first attempt then ends.
    pub(crate) attempt: Duration,
    /// Whether the call is a long poll.
    pub(crate) waits: bool,
    /// The call's request id, if its caller has chosen one.
    pub(crate) id: Option<RequestId>,
}

impl Caller {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            pool: Pool::new(config.clone()),
            ids: RequestIds::new(config.random.clone()),
            waiting_ids: RequestIds::new(config.random.clone()),
            config,
        }
    }

    /// Calls the leader, retrying until a response arrives or the deadline passes.
    pub(crate) async fn call<C: Call>(&self, call: C, limits: Limits) -> Result<C::Answer> {
        let (answer, _) = self.call_named(call, limits).await?;
        Ok(answer)
    }

    /// Like `call`, but also returns the request id, if there is one.
    pub(crate) async fn call_named<C: Call>(
        &self,
        call: C,
        limits: Limits,
    ) -> Result<(C::Answer, Option<RequestId>)> {
        let (answer, id) = self.on_leader(&call, limits).await?;
        Ok((C::answer(answer), id))
    }

    /// Calls one node, leader or not, with `patience` as the timeout. Only for calls that change no
    /// replicated state.
    pub(crate) async fn call_node<C: Call>(
        &self,
        address: &str,
        call: C,
        patience: Duration,
    ) -> Result<C::Answer> {
        self.call_node_within(address, call, self.limits(patience)).await
    }

    /// Like [`call_node`](Self::call_node), with the deadline of `limits`.
    pub(crate) async fn call_node_within<C: Call>(
        &self,
        address: &str,
        call: C,
        limits: Limits,
    ) -> Result<C::Answer> {
        Ok(C::answer(self.on_node(address, &call, limits).await?))
    }

    /// Tries the known nodes in turn until one responds. For calls that any node can serve.
    pub(crate) async fn call_any<C: Call>(&self, call: C) -> Result<C::Answer> {
        Ok(C::answer(self.on_any_node(&call).await?))
    }

    #[inline(never)]
    fn on_leader<'a>(
        &'a self,
        call: &'a dyn Method,
        mut limits: Limits,
    ) -> BoxFuture<'a, Result<(AnyAnswer, Option<RequestId>)>> {
        Box::pin(async move {
            if limits.is_extended {
                limits.deadline += self.pool.resolve_any().await;
            }
            let mut pending_request = self.pending_request(call.rpc().retry, limits).await?;
            let answer = self.attempts(call, limits, &mut pending_request).await;
            let id = pending_request.map(|pending_request| RequestId::from(pending_request.id()));
            match (answer, id) {
                (Ok(answer), id) => Ok((answer, id)),
                (Err(error), Some(id)) => Err(error.of(id)),
                (Err(error), None) => Err(error),
            }
        })
    }

    async fn pending_request(&self, retry: Retry, limits: Limits) -> Result<Option<PendingRequest>> {
        match retry {
            Retry::WithId if let Some(id) = limits.id => Ok(Some(PendingRequest::chosen(id))),
            Retry::WithId => match timeout_at(limits.deadline, self.ids(limits).begin()).await {
                Ok(pending_request) => Ok(Some(pending_request)),
                Err(_) => {
                    let cause = "this client has too many calls in flight".to_owned();
                    Err(Error::no_leader(cause))
                }
            },
            _ => Ok(None),
        }
    }

    async fn attempts(
        &self,
        call: &dyn Method,
        limits: Limits,
        pending_request: &mut Option<PendingRequest>,
    ) -> Result<AnyAnswer> {
        let mut retry_state = RetryState::new(call, &self.config, limits);
        loop {
            let link = match timeout_at(limits.deadline, self.pool.leader()).await {
                Ok(Ok(link)) => link,
                Ok(Err(cause)) => {
                    retry_state.no_leader(cause).await?;
                    continue;
                }
                Err(_) => return Err(retry_state.out_of_time()),
            };
            let id = pending_request.as_ref().map(PendingRequest::id);
            let (watchdog, send) = (
                Watchdog::new(&self.pool, &link, Needs::Leader),
                call.send(&link, id),
            );
            let answer = if self.config.fixed.attempt.is_some() {
                watchdog
                    .guard(send, retry_state.attempt_ends(&link.address), false)
                    .await
            } else {
                watchdog.expect_within(limits.attempt);
                let deadline = limits.deadline + limits.unseen_transfer;
                watchdog.guard(send, deadline, limits.is_extended).await
            };
            let failure = match answer {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) => link.credentials.retry_if_renewed(Failure::from_status(&status)),
                Err(cause) => Failure::lost(cause, true),
            };
            match failure.after_attempt(retry_state.maybe) {
                Failure::Final(refusal) | Failure::SessionLost(refusal) => return Err(refusal.into()),
                Failure::Forgotten(refusal) => {
                    let Some(known) = pending_request.take_if(|_| !retry_state.maybe) else {
                        retry_state.cause = refusal.to_string();
                        return Err(retry_state.out_of_time());
                    };
                    *pending_request = Some(self.ids(limits).renew(known));
                }
                Failure::Retryable(hint) => retry_state.hint(&self.pool, &link, hint).await?,
            }
        }
    }

    #[inline(never)]
    fn on_node<'a>(
        &'a self,
        address: &'a str,
        call: &'a dyn Method,
        mut limits: Limits,
    ) -> BoxFuture<'a, Result<AnyAnswer>> {
        Box::pin(async move {
            let failed =
                |may_have_run: bool, cause: String| match may_have_run && call.rpc().retry != Retry::Always {
                    true => Error::Unknown {
                        action: call.rpc().action,
                        cause,
                        request_id: None,
                    },
                    false => Error::Unreachable {
                        who: CallTarget::Node(address.to_owned()),
                        cause,
                        request_id: None,
                    },
                };
            let began = Instant::now();
            let connect_within = limits.deadline.saturating_duration_since(began) / 3;
            if limits.is_extended {
                self.config.connector.resolve(address).await;
                limits.deadline += began.elapsed();
            }
            let link = timeout_at(limits.deadline, self.pool.link_within(address, connect_within)).await;
            let link = link.unwrap_or_else(|_| Err("no connection in time".to_owned()));
            let link = link.map_err(|cause| failed(false, cause))?;
            let watchdog = Watchdog::new(&self.pool, &link, Needs::RunningNode);
            match watchdog
                .guard(call.send(&link, None), limits.deadline, limits.is_extended)
                .await
            {
                Ok(Ok(answer)) => Ok(answer),
                Ok(Err(status)) if link.credentials.renew_after(&Failure::from_status(&status)) => {
                    self.on_node(address, call, limits).await
                }
                Ok(Err(status)) => Err(match Failure::from_status(&status) {
                    Failure::Final(refusal) | Failure::Forgotten(refusal) | Failure::SessionLost(refusal) => {
                        refusal.into()
                    }
                    Failure::Retryable(hint) => failed(hint.maybe, hint.cause),
                }),
                Err(_) => Err(failed(true, "no answer in time".to_owned())),
            }
        })
    }

    #[inline(never)]
    fn on_any_node<'a>(&'a self, call: &'a dyn Method) -> BoxFuture<'a, Result<AnyAnswer>> {
        Box::pin(async move {
            let is_extended = self.config.fixed.attempt.is_none();
            let limits = |patience| Limits {
                is_extended,
                ..self.limits(patience)
            };
            let (mut causes, mut late) = (Vec::new(), Vec::new());
            for address in self.pool.addresses() {
                let began = Instant::now();
                // Each node is tried only once, so it gets twice the attempt timeout.
                match self
                    .on_node(&address, call, limits(self.config.attempt_timeout() * 2))
                    .await
                {
                    Ok(answer) => return Ok(answer),
                    Err(Error::Unreachable { cause, .. }) => causes.push(format!("{address}: {cause}")),
                    Err(error) => return Err(error),
                }
                if is_extended && began.elapsed() >= self.config.connect_timeout() {
                    late.push(address);
                }
            }
            // No node is fast, so the slow ones get more time, all at once.
            if !late.is_empty() {
                let limits = limits(self.config.timeout.min(ANSWER_MAX));
                match select_ok(late.iter().map(|address| self.on_node(address, call, limits))).await {
                    Err(Error::Unreachable { .. }) => {}
                    answer => return answer.map(|(answer, _)| answer),
                }
            }
            Err(Error::Unreachable {
                who: CallTarget::Any,
                cause: causes.join("; "),
                request_id: None,
            })
        })
    }

    fn ids(&self, limits: Limits) -> &RequestIds {
        if limits.waits {
            &self.waiting_ids
        } else {
            &self.ids
        }
    }

    /// Returns limits that use the configured attempt timeout.
    pub(crate) fn limits(&self, timeout: Duration) -> Limits {
        Limits {
            deadline: Instant::now() + timeout,
            is_extended: false,
            unseen_transfer: Duration::ZERO,
            attempt: self.config.attempt_timeout(),
            waits: false,
            id: None,
        }
    }
}

/// Retry state of one call.
struct RetryState {
    action: &'static str,
    retry: Retry,
    limits: Limits,
    retry_policy: RetryPolicy,
    /// Some attempt may have been applied.
    maybe: bool,
    last_address: String,
    attempt: Duration,
    cause: String,
    overload: Option<Error>,
}

impl RetryState {
    fn new(call: &dyn Method, config: &Config, limits: Limits) -> Self {
        Self {
            action: call.rpc().action,
            retry: call.rpc().retry,
            limits,
            retry_policy: RetryPolicy::new(config),
            maybe: false,
            last_address: String::new(),
            attempt: limits.attempt,
            cause: "no attempt was made".to_owned(),
            overload: None,
        }
    }

    /// Returns the deadline of the next attempt. The timeout doubles with each consecutive attempt on the
    /// same node, which is then slow rather than down.
    fn attempt_ends(&mut self, address: &str) -> Instant {
        if self.last_address == address {
            self.attempt = self.attempt.saturating_mul(2);
        } else {
            self.attempt = self.limits.attempt;
            address.clone_into(&mut self.last_address);
        }
        let now = Instant::now();
        let left = self.limits.deadline.saturating_duration_since(now);
        now + self.attempt.min(left)
    }

    /// Prepares the next attempt, or returns the final error if the call cannot be retried.
    async fn hint(&mut self, pool: &Pool, link: &Link, hint: RetryHint) -> Result<()> {
        self.maybe |= hint.maybe && self.retry != Retry::Always;
        if hint.maybe && self.retry == Retry::Never {
            self.cause = hint.cause;
            return Err(self.out_of_time());
        }
        self.overload = hint.overload.clone().map(Error::from);
        let pause = self.retry_policy.turn(pool, &link.address, &hint);
        self.wait(pause, hint.cause).await
    }

    /// Backs off after no leader was found, or returns the final error if the deadline would pass.
    async fn no_leader(&mut self, cause: String) -> Result<()> {
        let pause = self.retry_policy.pause();
        self.wait(pause, cause).await
    }

    async fn wait(&mut self, pause: Duration, cause: String) -> Result<()> {
        self.cause = cause;
        if Instant::now() + pause >= self.limits.deadline {
            return Err(self.out_of_time());
        }
        sleep(pause).await;
        Ok(())
    }

    fn out_of_time(&mut self) -> Error {
        let cause = std::mem::take(&mut self.cause);
        match (self.maybe, self.overload.take()) {
            (true, _) => Error::Unknown {
                action: self.action,
                cause,
                request_id: None,
            },
            (false, Some(overload)) => overload,
            (false, None) => Error::no_leader(cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;

    use super::*;
    use crate::client::Client;

    #[tokio::test]
    async fn an_attempt_that_is_often_repeated_ends_by_the_deadline() {
        let client = Client::builder().endpoint("nobody:1").connect_lazy().unwrap();
        let limits = client.caller.limits(Duration::from_secs(3_600));
        let mut retry_state = RetryState::new(&v1::StatusRequest {}, &client.caller.config, limits);
        assert!(retry_state.attempt_ends("nobody:1") < limits.deadline);
        let last = (0..200).map(|_| retry_state.attempt_ends("nobody:1")).last();
        assert_eq!(last, Some(limits.deadline));
    }
}
