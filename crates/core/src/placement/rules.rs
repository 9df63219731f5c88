//! The root's rules for placed queues and exchanges.
//!
//! A placement is chosen by the first declare and never changes. Links stay within one placement. What several
//! partitions could only approximate is refused.

use super::ROOT;
use crate::broker::Broker;
use crate::command::{
    Binding, DEFAULT_EXCHANGE, Destination, ExchangeSettings, PUBSUB_EXCHANGE, REPLY_TO, Settings,
};
use crate::exchange::{ExchangeId, Head as ExchangeHead, Node};
use crate::ids::{ExchangeName, PlacementName, QueueId, QueueName};
use crate::outcome::Rejection;
use crate::policy::{Policies, Policy};
use crate::queue::invalid;
use crate::version::MachineVersion;

impl Policy {
    /// The placements that it gives to new queues and exchanges.
    pub(crate) fn placements(&self) -> impl Iterator<Item = &PlacementName> {
        let named = self.queue.placement.iter().chain(&self.exchange.placement);
        named.filter(|name| name.as_str() != ROOT)
    }
}

impl Broker {
    /// Chooses the placement of a new queue, whose settings include its policies.
    pub(crate) fn place_queue(&self, name: &QueueName, settings: &mut Settings) -> Result<(), Rejection> {
        let asked = settings.placement.take();
        if asked.is_some() || !self.placements.by_name.is_empty() && !name.as_str().starts_with(REPLY_TO) {
            let policies = self.policies.applied(name.vhost(), settings);
            let asked = asked.or_else(|| by_policy(&policies, |policy| &policy.queue.placement));
            settings.placement = self.choose_placement(name.vhost(), asked)?;
        }
        self.check_queue_placement(name, settings)
    }

    /// Chooses the placement of a new exchange, whose settings include its policies.
    pub(crate) fn place_exchange(
        &self,
        name: &ExchangeName,
        settings: &mut ExchangeSettings,
    ) -> Result<(), Rejection> {
        let asked = settings.placement.take();
        if ![DEFAULT_EXCHANGE, PUBSUB_EXCHANGE].contains(&name.as_str()) {
            let policies = self.policies.applied(name.vhost(), settings);
            let asked = asked.or_else(|| by_policy(&policies, |policy| &policy.exchange.placement));
            settings.placement = self.choose_placement(name.vhost(), asked)?;
        } else if asked.is_some_and(|asked| asked.as_str() != ROOT) {
            return Err(invalid("placement", format!("{name} cannot have one")));
        }
        if self.placements.by_name.is_empty() {
            return Ok(());
        }
        self.check_alternate(name, settings)?;
        let heads = self.exchanges.by_id.values().map(|exchange| &exchange.head);
        heads
            .filter(|head| head.settings.alternate.as_ref() == Some(name))
            .try_for_each(
                |ExchangeHead {
                     name: from,
                     settings: of,
                     ..
                 }| {
                    check_link(
                        ("exchange", from, &of.placement),
                        ("its alternate", name, &settings.placement),
                    )
                },
            )
    }

    fn choose_placement(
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

    /// Checks the settings of a queue against its placement. A dead-letter target that is declared later in another
    /// placement is not refused: its dead letters wait in the dead set.
    pub(crate) fn check_queue_placement(
        &self,
        name: &QueueName,
        settings: &Settings,
    ) -> Result<(), Rejection> {
        if self.placements.by_name.is_empty() {
            return Ok(());
        }
        let own = ("queue", name, &settings.placement);
        if let Some(target) = settings.fixed_dead_letter_queue()
            && let Some(of) = self.settings(&target)
        {
            check_link(own, ("its dead-letter queue", &target, &of.placement))?;
        } else if let Some(target) = &settings.dead_letter_exchange
            && let Some((_, of)) = self.exchange_settings(target)
            && target.as_str() != DEFAULT_EXCHANGE
        {
            check_link(own, ("its dead-letter exchange", target, &of.placement))?;
        }
        self.check_partitions(name, settings)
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
            if self.version < MachineVersion::V4 {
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
        let alternate = settings.alternate.as_ref();
        match alternate.and_then(|target| Some((target, self.exchange_settings(target)?.1))) {
            Some((target, of)) => check_link(
                ("exchange", name, &settings.placement),
                ("its alternate", target, &of.placement),
            ),
            None => Ok(()),
        }
    }

    /// Returns the placement of both ends of a binding, which must exist.
    pub(crate) fn placement_of_binding(&self, binding: &Binding) -> Result<Option<PlacementName>, Rejection> {
        let of_exchange = |name| {
            self.exchange_settings(name)
                .and_then(|(_, of)| of.placement.clone())
        };
        let placement = of_exchange(&binding.source);
        let source = ("exchange", &binding.source, &placement);
        match &binding.destination {
            Destination::Queue(name) => {
                if binding.source.as_str() == PUBSUB_EXCHANGE {
                    self.check_unplaced(
                        self.queue_id(name)?,
                        "cannot be bound to amq.pubsub; use a queue without a placement",
                    )?;
                }
                let other = self.settings(name).and_then(|of| of.placement.clone());
                check_link(source, ("queue", name, &other))?;
            }
            Destination::Exchange(name) => check_link(source, ("exchange", name, &of_exchange(name)))?,
        }
        Ok(placement)
    }

    /// Refuses `what` for the root's copy of a placed queue, which never holds a message.
    #[inline]
    pub(crate) fn check_unplaced(&self, queue: QueueId, what: &str) -> Result<(), Rejection> {
        let head = &self.held(queue).head;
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

impl Settings {
    /// The queue that all dead letters go to, directly or through the default exchange.
    pub(super) fn fixed_dead_letter_queue(&self) -> Option<QueueName> {
        self.dead_letter_queue.clone().or_else(|| {
            let exchange = self.dead_letter_exchange.as_ref()?;
            let key = self
                .dead_letter_routing_key
                .as_ref()
                .filter(|_| exchange.as_str() == DEFAULT_EXCHANGE)?;
            QueueName::join(exchange.vhost(), key).ok()
        })
    }
}

/// `placement: is X, asked Y`, if a declare or an update asks for another one.
pub(crate) fn differing(is: Option<&PlacementName>, asked: Option<&PlacementName>) -> Option<String> {
    let (is, asked) = (is.map_or(ROOT, PlacementName::as_str), asked?.as_str());
    (is != asked).then(|| format!("placement: is {is}, asked {asked}"))
}

/// Refuses an update that names another placement.
pub(crate) fn check_unchanged(
    is: Option<&PlacementName>,
    asked: Option<&PlacementName>,
) -> Result<(), Rejection> {
    let problem = "only the first declare sets it; drain, delete and declare again";
    differing(is, asked).map_or(Ok(()), |_| Err(invalid("placement", problem.to_owned())))
}

fn by_policy(policies: &Policies, of: fn(&Policy) -> &Option<PlacementName>) -> Option<PlacementName> {
    let mut policies = policies.operator.iter().chain(&policies.regular);
    policies.find_map(|policy| of(policy).clone())
}

/// Each end is a kind, a name and a placement.
fn check_link(
    from: (&str, &impl ToString, &Option<PlacementName>),
    to: (&str, &impl ToString, &Option<PlacementName>),
) -> Result<(), Rejection> {
    if from.2 == to.2 {
        return Ok(());
    }
    let describe = |kind: &str, name: String, placement: &Option<PlacementName>| match placement {
        Some(placement) => format!("{kind} {name} is in placement {placement}"),
        None => format!("{kind} {name} has no placement"),
    };
    Err(Rejection::CrossPlacement(format!(
        "{}, and {}; declare both in the same placement",
        describe(from.0, from.1.to_string(), from.2),
        describe(to.0, to.1.to_string(), to.2),
    )))
}
