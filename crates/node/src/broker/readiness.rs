//! What an operator or an orchestrator waits for after a step: whether this node has caught up in all its Raft groups. Every
//! probe, health check and command uses this rule.

use std::sync::atomic::Ordering;

use quorate_mutants::mutant;

use super::Broker;

impl Broker {
    /// Ok if the node [can serve](Self::can_serve) and has [caught up](Self::caught_up); otherwise why not.
    pub fn ready(&self) -> Result<(), String> {
        self.can_serve()?;
        self.caught_up()?;
        match self.is_starting() {
            true => Err("is checking its logins, or setting up its first user or its definitions".to_owned()),
            false => Ok(()),
        }
    }

    /// A node is not ready while its program keeps clients waiting.
    pub fn set_starting(&self, is_starting: bool) {
        self.services.is_starting.store(is_starting, Ordering::Relaxed);
    }

    /// See [`set_starting`](Self::set_starting).
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.services.is_starting.load(Ordering::Relaxed)
    }

    /// Ok if this node can serve requests, or redirect them, and is not stalled; otherwise why not.
    pub fn can_serve(&self) -> Result<(), String> {
        self.requester.member().can_serve()
    }

    /// Ok once this node, since its start, has been a caught-up voter in the root and in all its shards, while no shard was
    /// waiting for a lost replica to be replaced. A shard that cannot elect a leader is not waited for, because nothing can
    /// catch up with it. The result does not change back, so moving replicas takes no node out of service.
    pub fn caught_up(&self) -> Result<(), String> {
        if !self.services.has_caught_up.load(Ordering::Relaxed) {
            self.requester.member().serves_as_voter()?;
            // A node that hears the leader may still be unable to reach it.
            if !*self.root().announced.borrow() {
                return Err("has committed no command of its own yet".to_owned());
            }
            self.services.sites.check_zone_is_recorded()?;
            if !mutant!("ready-ignores-shards") {
                self.services.placements.replicas_caught_up()?;
            }
            self.services.has_caught_up.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}
