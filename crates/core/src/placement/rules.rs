//! The root's rules for placed queues and exchanges.
//!
//! A placement is chosen by the first declare, and only a [move](super::moves) changes it. [Links](super::links) stay within one
//! placement. What several partitions could only approximate is refused.

use std::cmp::Reverse;

use super::links::Link;
use super::{PlacedBy, ROOT};
use crate::command::{Binding, DEFAULT_EXCHANGE, Destination, ExchangeSettings, PUBSUB_EXCHANGE, Settings};
use crate::exchange::{ExchangeId, Node};
use crate::ids::{ExchangeName, PlacementName, QueueId, QueueName};
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::policy::{Policies, Policy};
use crate::queue::invalid;

impl Policy {
    /// The placements that it gives to new queues and exchanges.
    pub(crate) fn placements(&self) -> impl Iterator<Item = &PlacementName> {
        let named = self.queue.placement.iter().chain(&self.exchange.placement);
        named.filter(|name| name.as_str() != ROOT)
    }
}

impl StateMachine {
    /// Chooses the placement of a new queue, whose settings include its policies.
    pub(crate) fn place_queue(&self, name: &QueueName, settings: &mut Settings) -> Result<(), Rejection> {
        if settings.placement.is_none() && self.placements.by_name.is_empty() {
            return Ok(());
        }
        let own = Destination::Queue(name.clone());
        let policies = self.policies.applied(name.vhost(), settings);
        let by_policy = by_policy(&policies, |policy| &policy.queue.placement);
        let link = self.dead_letter_link(settings);
        (settings.placement, settings.placed_by) =
            self.place(&own, settings.placement.take(), by_policy, link)?;
        self.check_partitions(name, settings)
    }

    /// Chooses the placement of a new exchange, whose settings include its policies.
    pub(crate) fn place_exchange(
        &self,
        name: &ExchangeName,
        settings: &mut ExchangeSettings,
    ) -> Result<(), Rejection> {
        let (own, asked) = (Destination::Exchange(name.clone()), settings.placement.take());
        if own.is_fixed_in_root() && asked.as_ref().is_some_and(|asked| asked.as_str() != ROOT) {
            return Err(invalid("placement", format!("{name} cannot have one")));
        }
        if asked.is_none() && self.placements.by_name.is_empty() {
            return Ok(());
        }
        let policies = self.policies.applied(name.vhost(), settings);
        let by_policy = by_policy(&policies, |policy| &policy.exchange.placement);
        (settings.placement, settings.placed_by) =
            self.place(&own, asked, by_policy, self.alternate_link(settings))?;
        Ok(())
    }

    /// The placement that a declare asks for, or else that of what is linked to it, of its policy, or of its vhost.
    fn place(
        &self,
        own: &Destination,
        asked: Option<PlacementName>,
        by_policy: Option<PlacementName>,
        link: Option<Link>,
    ) -> Result<(Option<PlacementName>, Option<PlacedBy>), Rejection> {
        // The link exists only once the policy has been applied, and then nothing checks it.
        if !self.rules.has(OldRule::DeclareIgnoresSweep) && self.is_target_of_unapplied_policy(own) {
            return Err(Rejection::REROUTE);
        }
        let links = Vec::from_iter(link.into_iter().chain(self.links_to(own)));
        let is_free = asked.is_none() && !own.is_fixed_in_root();
        let follows = is_free && !self.rules.has(OldRule::PlacementIgnoresLinks);
        let mut placed_by = follows.then_some(PlacedBy::Default);
        let placement = match links.first().map(|link| link.other) {
            Some(other) if follows => self.placement_of_node(other).cloned(),
            _ if asked.is_none() && !is_free => None,
            Some(other) if !own.is_fixed_in_root() && self.has_left(other, asked.as_ref()) => {
                placed_by = self.placed_by(other);
                self.placement_of_node(other).cloned()
            }
            _ => self.choose_placement(own.vhost(), asked.or(by_policy))?,
        };
        (links.iter()).try_for_each(|link| self.check_link(own, placement.as_ref(), link))?;
        Ok((placement, placed_by))
    }

    pub(super) fn choose_placement(
        &self,
        vhost: &str,
        asked: Option<PlacementName>,
    ) -> Result<Option<PlacementName>, Rejection> {
        let name = asked.or_else(|| self.placements.defaults.get(vhost).cloned());
        let Some(name) = name.filter(|name| name.as_str() != ROOT) else {
            return Ok(None);
        };
        let mut shards = self.placements.get(&name)?.shards.iter();
        match shards.find(|shard| !self.placements.shards[shard].is_ready) {
            None => Ok(Some(name)),
            Some(shard) => Err(Rejection::PlacementConflict {
                placement: name,
                problem: format!(
                    "is not ready, because shard {shard} lacks replicas; check that all nodes run"
                ),
            }),
        }
    }

    /// Checks the changed settings of a queue against its placement.
    pub(crate) fn check_queue_placement(
        &self,
        name: &QueueName,
        settings: &Settings,
    ) -> Result<(), Rejection> {
        self.check_dead_letter_link(name, settings)?;
        self.check_partitions(name, settings)
    }

    pub(crate) fn check_dead_letter_link(
        &self,
        name: &QueueName,
        settings: &Settings,
    ) -> Result<(), Rejection> {
        self.dead_letter_link(settings).map_or(Ok(()), |link| {
            self.check_link(
                &Destination::Queue(name.clone()),
                settings.placement.as_ref(),
                &link,
            )
        })
    }

    /// Refuses the settings that cannot be divided among the partitions. Clearing one policy can put another in force, so a
    /// new consumer is checked too.
    pub(crate) fn check_partitions(&self, name: &QueueName, settings: &Settings) -> Result<(), Rejection> {
        let placement = settings
            .placement
            .as_ref()
            .and_then(|name| self.placements.by_name.get(name));
        let Some(count) = placement
            .map(|it| it.shards.len() as u64)
            .filter(|count| *count > 1)
        else {
            return Ok(());
        };
        let if_divided = |limit| {
            if self.rules.has(OldRule::LengthLimitsDivided) {
                limit
            } else {
                0
            }
        };
        let limits = [
            ("max_length", if_divided(settings.length_max)),
            ("max_ready", if_divided(settings.ready_max.unwrap_or(0))),
            ("max_leased", settings.leased_max.into()),
            (
                "rate_burst",
                settings.queue_limit().map_or(0, |limit| limit.burst),
            ),
        ];
        let problem = match limits.into_iter().find(|(_, limit)| (1..count).contains(limit)) {
            _ if settings.is_stream() => {
                return Err(Rejection::CrossPlacement(format!(
                    "stream {name} cannot have {count} partitions, because they would have no common offsets; give it the \
                     placement {ROOT}, or one with one partition"
                )));
            }
            _ if settings.single_active_consumer => {
                "cannot have a single active consumer; turn that off".to_owned()
            }
            Some((setting, limit)) => {
                format!("each needs a share of {setting}, which is only {limit}; set it to {count} or more")
            }
            None => return Ok(()),
        };
        Err(Rejection::CrossPlacement(format!(
            "queue {name} has {count} partitions, and {problem}, in the queue or its policy, or use a placement with one partition"
        )))
    }

    pub(crate) fn check_alternate(
        &self,
        name: &ExchangeName,
        settings: &ExchangeSettings,
    ) -> Result<(), Rejection> {
        self.alternate_link(settings).map_or(Ok(()), |link| {
            self.check_link(
                &Destination::Exchange(name.clone()),
                settings.placement.as_ref(),
                &link,
            )
        })
    }

    /// Returns the placement of both ends of a new binding, to which one of them may [move](Self::follow_binding).
    pub(crate) fn place_binding(
        &mut self,
        binding: &Binding,
        source: ExchangeId,
        to: Node,
    ) -> Result<Option<PlacementName>, Rejection> {
        self.follow_binding(binding, Node::Exchange(source), to)?;
        if let (Node::Queue(queue), PUBSUB_EXCHANGE) = (to, binding.source.as_str()) {
            self.check_unplaced(
                queue,
                "cannot be bound to amq.pubsub; use a queue without a placement",
            )?;
        }
        let placement = self.placement_of_node(Node::Exchange(source));
        let source = Destination::Exchange(binding.source.clone());
        self.check_link(&source, placement, &Link::binding_to(to))?;
        Ok(placement.cloned())
    }

    /// Refuses `what` for the root's copy of a placed queue, which never holds a message.
    #[inline]
    pub(crate) fn check_unplaced(&self, queue: QueueId, what: &str) -> Result<(), Rejection> {
        let head = &self.existing_queue(queue).head;
        match &head.settings.placement {
            None => Ok(()),
            Some(placement) => Err(Rejection::CrossPlacement(format!(
                "queue {} is in placement {placement}, and {what}",
                head.name
            ))),
        }
    }

    /// Every shard has a copy of the default exchanges, so they concern all placements.
    pub(crate) fn revise_for_exchange(
        &mut self,
        id: ExchangeId,
        name: &ExchangeName,
        placement: Option<&PlacementName>,
    ) {
        self.revise(placement, Node::Exchange(id));
        if name.as_str() == DEFAULT_EXCHANGE {
            for name in Vec::from_iter(self.placements.by_name.keys().cloned()) {
                self.revise(Some(&name), Node::Exchange(id));
            }
        }
    }
}

/// `placement: is X, asked Y`, if a declare or an update asks for another one. An application may go on naming the one from
/// which an operator has moved it.
pub(crate) fn differing(
    (is, placed_by): (Option<&PlacementName>, Option<PlacedBy>),
    asked: Option<&PlacementName>,
) -> Option<String> {
    let (is, asked) = (is.map_or(ROOT, PlacementName::as_str), asked?.as_str());
    (is != asked && !matches!(placed_by, Some(PlacedBy::Move(_))))
        .then(|| format!("placement: is {is}, asked {asked}"))
}

/// Refuses an update that names another placement.
pub(crate) fn check_unchanged(
    is: Option<&PlacementName>,
    asked: Option<&PlacementName>,
) -> Result<(), Rejection> {
    let problem = "only the first declare sets it; change it with `quorate placement move`";
    differing((is, None), asked).map_or(Ok(()), |_| Err(invalid("placement", problem.to_owned())))
}

fn by_policy(policies: &Policies, of: fn(&Policy) -> &Option<PlacementName>) -> Option<PlacementName> {
    let placing = policies.iter().filter(|policy| of(policy).is_some());
    of(placing.min_by_key(|policy| (Reverse(policy.id.kind), policy.rank()))?).clone()
}
