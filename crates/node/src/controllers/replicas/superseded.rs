//! Keeps the directories that a recovery has superseded, because they may have confirmed messages that their shard lacks.

use quorate_core::sites::SiteChange;

use super::{PROPOSE_WITHIN, Replicas};
use crate::controllers::sites::site_command;
use crate::groups::{Dir, Member, SUPERSEDED_PREFIX};

impl Replicas {
    /// Tells the root where a recovered replica's log has forked. None if that has failed.
    pub(super) async fn record_forks_of(&self, replica: &Member) -> Option<()> {
        let root = self.groups.root();
        let mut forks = replica.consensus().with_state(|state| state.forks().all.clone());
        (root.consensus).with_state(|state| forks.retain(|fork| state.forks().of(fork.cluster).is_none()));
        for fork in forks {
            let record = site_command(SiteChange::RecordFork(fork));
            root.consensus.hears_leader().then_some(())?;
            root.propose_own(record, PROPOSE_WITHIN).await?;
        }
        Some(())
    }

    /// Whether an obsolete directory may have entries that its shard lacks. One that cannot be read may.
    pub(super) async fn is_superseded(&mut self, dir: Dir) -> bool {
        self.read_log_end(dir).await;
        let end = self.dirs().logs.get(&dir).and_then(|log| log.end());
        end.is_none_or(|end| self.groups.is_superseded(dir.shard, end))
    }

    /// Renames a directory, so that no replica runs in it again. The root's `index` makes the name unique.
    pub(super) async fn set_aside(&mut self, dir: Dir, prefix: &str, index: u64) {
        if !self.has_resources {
            // The simulator reads no such directory.
            return self.delete(dir).await;
        }
        let (disk, name) = (self.disk.clone(), format!("{prefix}{}-at-{index}", dir.name()));
        let path = disk.path(&name);
        match tokio::task::spawn_blocking(move || disk.rename(&dir.name(), &name)).await {
            Ok(Ok(())) => {
                tracing::warn!(path = %path.display(), "a replica is set aside; run `quorate salvage` on it, and delete it");
                self.copies.remove(&dir);
                self.dirs().logs.remove(&dir);
                self.list_superseded().await;
            }
            Ok(Err(error)) => tracing::warn!(shard = %dir.shard, %error, "set a replica aside"),
            Err(_shutdown) => {}
        }
    }

    /// Updates this node's finding.
    pub(super) async fn list_superseded(&mut self) {
        let disk = self.disk.clone();
        if let Ok(Ok(mut names)) = tokio::task::spawn_blocking(move || disk.names()).await {
            names.retain(|name| name.starts_with(SUPERSEDED_PREFIX));
            *self.groups.superseded().own.lock() = names.iter().map(|name| self.disk.path(name)).collect();
        }
    }
}
