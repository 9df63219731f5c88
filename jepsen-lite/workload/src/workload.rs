//! The interface that every workload implements.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::BoxFuture;
use jepsen_lite_core::verdict::Finding;
use jepsen_lite_core::view::Settings;

use crate::access::Access;
use crate::crew::Post;
use crate::participant::Participant;

/// What clients do to a cluster during a run. [`Load`](crate::load::Load) brings it to life.
pub trait Workload: fmt::Debug + Send + Sync + 'static {
    /// Its queues, each after those that it sends its dead letters to. All are declared before the load begins,
    /// and emptied at the end.
    fn queues(&self) -> Vec<(String, Settings)>;

    /// Who takes part.
    fn posts(&self) -> Vec<Post>;

    /// What one of them does, until it is told to end.
    fn work(&self, participant: Participant) -> BoxFuture<'static, ()>;

    /// Creates what its queues depend on.
    fn before_queues<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        let _ = caretaker;
        Box::pin(async { Ok(()) })
    }

    /// What has to be there besides the queues.
    fn prepare<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        let _ = caretaker;
        Box::pin(async { Ok(()) })
    }

    /// Ends what [`prepare`](Self::prepare) started, after the participants have ended and before the drain.
    fn finish<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        let _ = caretaker;
        Box::pin(async { Ok(()) })
    }

    /// A last check of the healed and drained cluster, which has `limit` to pass it.
    fn check_end<'a>(&'a self, access: &'a Access, limit: Duration) -> BoxFuture<'a, Vec<Finding>> {
        let _ = (access, limit);
        Box::pin(async { Vec::new() })
    }

    /// Whether it is started again for the runbooks that follow the run and may lose entries. Its checks must allow for that.
    fn runs_through_restores(&self) -> bool {
        false
    }

    /// Where that goes in the end what is left in a queue; `None` = it is acked and gone.
    fn onward(&self, queue: &str) -> Option<&str> {
        let _ = queue;
        None
    }
}
