//! The parts of a node that all handles share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use quorate_core::command::Target;
use quorate_core::ids::ZoneName;

use super::gauges::HeadTimestamps;
use super::imports::ImportLocks;
use super::pacing::Pauses;
use crate::controllers::moves::Mover;
use crate::controllers::placed::PlacementController;
use crate::controllers::sites::SiteController;
use crate::controllers::summaries::Summaries;
use crate::controllers::watermarks::Levels;
use crate::groups::RaftGroups;
use crate::services::admin::Turns;
use crate::services::channels::{Peers, Subscriptions};
use crate::services::events::EventLog;
use crate::services::readers::Readers;
use crate::services::registry::Registry;
use crate::services::relay::Relays;

/// The controllers and the caches of a node.
pub(crate) struct Services {
    pub(crate) groups: RaftGroups,
    pub(crate) summaries: Arc<Summaries>,
    pub(crate) placements: Arc<PlacementController>,
    pub(crate) mover: Mover,
    pub(crate) sites: SiteController,
    /// As the watermarks last measured them.
    pub(crate) levels: Arc<Mutex<Levels>>,
    pub(crate) events: Arc<EventLog>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) readers: Arc<Readers>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) peers: Peers,
    pub(crate) relays: Relays,
    /// With fewer voters, the cluster lacks the redundancy that this node was set up for.
    pub(crate) voters_wanted: usize,
    pub(super) turns: Turns,
    pub(super) pauses: Pauses,
    pub(super) head_timestamps: HeadTimestamps,
    /// See [`Broker::caught_up`](super::Broker::caught_up).
    pub(super) has_caught_up: AtomicBool,
    /// See [`Broker::set_starting`](super::Broker::set_starting).
    pub(super) is_starting: AtomicBool,
    /// See [`Broker::refuse_recovery`](super::Broker::refuse_recovery).
    pub(super) recovery_refusal: Mutex<Option<String>>,
    /// Held during a salvage. It has the target that has refused the last one.
    pub(super) salvaging: tokio::sync::Mutex<Option<Target>>,
    pub(super) import_locks: ImportLocks,
}

impl Services {
    /// `zone` is from the node's settings.
    pub(crate) fn new(
        groups: RaftGroups,
        subscriptions: Arc<Subscriptions>,
        zone: Option<ZoneName>,
        voters_wanted: usize,
    ) -> Self {
        let summaries = Arc::new(Summaries::new(&groups));
        let placements = Arc::new(PlacementController::new(groups.clone()));
        let events = Arc::<EventLog>::default();
        Self {
            mover: Mover::new(&groups, summaries.clone()),
            sites: SiteController::new(placements.clone(), zone),
            registry: Arc::new(Registry::new(groups.clone(), events.clone())),
            relays: Relays::new(groups.clone()),
            groups,
            summaries,
            placements,
            events,
            subscriptions,
            voters_wanted,
            readers: Arc::default(),
            levels: Arc::default(),
            peers: Peers::default(),
            turns: Turns::default(),
            pauses: Pauses::default(),
            head_timestamps: HeadTimestamps::default(),
            is_starting: AtomicBool::new(false),
            has_caught_up: AtomicBool::new(false),
            recovery_refusal: Mutex::default(),
            salvaging: tokio::sync::Mutex::default(),
            import_locks: ImportLocks::default(),
        }
    }
}
