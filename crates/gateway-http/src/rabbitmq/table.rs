//! The metrics of RabbitMQ that have a counterpart here. `docs/metrics.md` lists them.

use quorate_node::Broker;
use quorate_node::activity::{Count, Counted};
use quorate_node::broker::QueueGauges;
use quorate_node::connection::{ChannelInfo, ConnectionInfo};
use quorate_node::monitoring::Resources;
use quorate_node::types::{Partial, QueueCounts, QueueView};

/// Metrics of one kind of object that have the same labels.
pub(super) struct Group<T: 'static> {
    /// The values of the parameter `family` that select it in `/metrics/detailed`.
    pub(super) families: &'static [&'static str],
    pub(super) metrics: &'static [Metric<T>],
}

/// A name without `rabbitmq_`, and its value if that is known. A name that ends with `_total` is that of a counter.
type Metric<T> = (&'static str, fn(&T) -> Option<f64>);

/// How many objects a node has.
#[derive(Default)]
pub(super) struct Objects {
    /// None unless this node is the leader.
    pub(super) queues: Option<u64>,
    pub(super) connections: u64,
    pub(super) channels: u64,
    pub(super) consumers: u64,
    pub(super) amqp_consumers: u64,
    /// Channels that have published.
    pub(super) publishers: u64,
}

pub(super) struct Queue {
    pub(super) view: QueueView,
    pub(super) gauges: Option<QueueGauges>,
    pub(super) capacity: Option<f64>,
}

impl Queue {
    /// None if a partition has never answered.
    fn counts(&self) -> Option<&QueueCounts> {
        (self.view.partial != Some(Partial::Incomplete)).then_some(&self.view.counts)
    }

    pub(super) fn published(&self) -> Option<u64> {
        Some(self.counts()?.published)
    }
}

fn known(value: u64) -> Option<f64> {
    Some(value as f64)
}

/// A resource that cannot be measured is 0.
fn measured(value: u64) -> Option<f64> {
    known(value).filter(|_| value > 0)
}

/// A group whose metrics are each the sum of some counts.
macro_rules! counted {
    ($families:expr; $($name:literal = $($count:ident)|+,)*) => {
        Group::<Counted> {
            families: &$families,
            metrics: &[$(($name, |it| known([$(it.total(Count::$count)),+].iter().sum())),)*],
        }
    };
}

pub(super) const RESOURCES: &[Group<Resources>] = &[
    Group {
        families: &["node_coarse_metrics"],
        metrics: &[
            ("process_open_fds", |it| measured(it.open_files as u64)),
            ("process_resident_memory_bytes", |it| {
                measured(it.levels.resident_bytes)
            }),
            ("disk_space_available_bytes", |it| {
                known(it.levels.disk_free_bytes).filter(|_| it.levels.is_disk_known)
            }),
        ],
    },
    Group {
        families: &["node_metrics"],
        metrics: &[
            ("process_max_fds", |it| known(it.open_files_max?)),
            ("resident_memory_limit_bytes", |it| {
                known(it.levels.memory_max_bytes?)
            }),
            ("disk_space_available_limit_bytes", |it| {
                known(it.levels.disk_free_min_bytes).filter(|_| it.levels.is_disk_known)
            }),
        ],
    },
    Group {
        families: &[],
        metrics: &[
            ("alarms_memory_used_watermark", |it| {
                known(it.levels.has_memory_alarm.into())
            }),
            ("alarms_free_disk_space_watermark", |it| {
                known(it.levels.has_disk_alarm.into())
                    .filter(|_| it.levels.is_disk_known || it.levels.has_disk_alarm)
            }),
        ],
    },
];

pub(super) const NODE: &[Group<Broker>] = &[
    Group {
        families: &["node_metrics"],
        metrics: &[("erlang_uptime_seconds", |it| {
            Some(it.status().uptime.as_secs_f64())
        })],
    },
    Group {
        families: &[],
        metrics: &[("unreachable_cluster_peers_count", |it| {
            known(it.unreachable_members()?.len() as u64)
        })],
    },
];

pub(super) const OBJECTS: Group<Objects> = Group {
    families: &[],
    metrics: &[
        ("queues", |it| known(it.queues?)),
        ("connections", |it| known(it.connections)),
        ("channels", |it| known(it.channels)),
        ("consumers", |it| known(it.consumers)),
    ],
};

pub(super) const AMQP_CLIENTS: Group<Objects> = Group {
    families: &[],
    metrics: &[
        ("global_publishers", |it| known(it.publishers)),
        ("global_consumers", |it| known(it.amqp_consumers)),
    ],
};

pub(super) const QUEUE: &[Group<Queue>] = &[
    Group {
        families: &["queue_coarse_metrics"],
        metrics: &[
            ("queue_messages", |it| {
                it.counts()
                    .and_then(|it| known(it.ready + it.leased + it.delayed))
            }),
            ("queue_messages_ready", |it| known(it.counts()?.ready)),
            ("queue_messages_unacked", |it| known(it.counts()?.leased)),
        ],
    },
    Group {
        families: &["queue_consumer_count", "queue_metrics"],
        metrics: &[("queue_consumers", |it| known(it.view.counts.consumers))],
    },
    Group {
        families: &["queue_metrics"],
        metrics: &[
            ("queue_consumer_utilisation", |it| it.capacity),
            ("queue_messages_bytes", |it| {
                it.gauges.and_then(|it| known(it.ready_bytes + it.leased_bytes))
            }),
            ("queue_messages_ready_bytes", |it| known(it.gauges?.ready_bytes)),
            ("queue_messages_unacked_bytes", |it| {
                known(it.gauges?.leased_bytes)
            }),
            ("queue_process_memory_bytes", |it| known(it.gauges?.memory_bytes)),
        ],
    },
];

/// It has no sum.
pub(super) const QUEUE_HEAD: Group<Queue> = Group {
    families: &["queue_metrics"],
    metrics: &[("queue_head_message_timestamp", |it| {
        known(it.gauges?.head_timestamp?)
    })],
};

pub(super) const QUEUE_INFO: Group<()> = Group {
    families: &["queue_coarse_metrics", "queue_consumer_count", "queue_metrics"],
    metrics: &[("queue_info", |()| known(1))],
};

/// Of the messages that entered queues. Each has the name of its label for the vhost.
pub(super) const QUEUE_PUBLISHES: [(&str, Group<Option<u64>>); 2] = [
    (
        "queue_vhost",
        Group {
            families: &["channel_queue_exchange_metrics"],
            metrics: &[("queue_messages_published_total", |count| known((*count)?))],
        },
    ),
    (
        "vhost",
        Group {
            families: &["queue_exchange_metrics"],
            metrics: &[("queue_exchange_messages_published_total", |count| {
                known((*count)?)
            })],
        },
    ),
];

pub(super) const QUEUE_DELIVERIES: Group<Counted> = counted! {
    ["queue_delivery_metrics"];
    "queue_messages_delivered_ack_total" = Delivered,
    "queue_messages_delivered_total" = DeliveredNoAck,
    "queue_get_ack_total" = Got,
    "queue_get_total" = GotNoAck,
    "queue_get_empty_total" = GotEmpty,
    "queue_messages_redelivered_total" = Redelivered,
    "queue_messages_acked_total" = Acked,
};

pub(super) const EXCHANGE: Group<Counted> = counted! {
    ["exchange_metrics"];
    "exchange_messages_published_total" = Published,
    "exchange_messages_unroutable_dropped_total" = Dropped,
    "exchange_messages_unroutable_returned_total" = Returned,
};

pub(super) const LOGINS: Group<Counted> = counted! {
    ["auth_attempt_metrics"];
    "auth_attempts_total" = LoginsAccepted | LoginsRefused,
    "auth_attempts_succeeded_total" = LoginsAccepted,
    "auth_attempts_failed_total" = LoginsRefused,
};

pub(super) const PUBLISHES: Group<Counted> = counted! {
    [];
    "global_messages_received_total" = Received,
    "global_messages_received_confirm_total" = ReceivedForConfirm,
    "global_messages_confirmed_total" = Confirmed,
    "global_messages_routed_total" = Routed,
    "global_messages_unroutable_dropped_total" = Dropped,
    "global_messages_unroutable_returned_total" = Returned,
};

/// By the type of the queue.
pub(super) const DELIVERIES: Group<Counted> = counted! {
    [];
    "global_messages_delivered_total" = Delivered | DeliveredNoAck | Got | GotNoAck,
    "global_messages_delivered_consume_manual_ack_total" = Delivered,
    "global_messages_delivered_consume_auto_ack_total" = DeliveredNoAck,
    "global_messages_delivered_get_manual_ack_total" = Got,
    "global_messages_delivered_get_auto_ack_total" = GotNoAck,
    "global_messages_get_empty_total" = GotEmpty,
    "global_messages_redelivered_total" = Redelivered,
    "global_messages_acknowledged_total" = Acked,
};

/// Without labels on every endpoint: no channel has counters of its own.
pub(super) const TOTALS: &[Group<Counted>] = &[
    counted! {
        ["connection_churn_metrics"];
        "connections_opened_total" = ConnectionsOpened,
        "connections_closed_total" = ConnectionsClosed,
        "channels_opened_total" = ChannelsOpened,
        "channels_closed_total" = ChannelsClosed,
        "queues_declared_total" = QueuesDeclared,
        "queues_created_total" = QueuesCreated,
        "queues_deleted_total" = QueuesDeleted,
    },
    counted! {
        ["channel_exchange_metrics"];
        "channel_messages_published_total" = Received,
        "channel_messages_confirmed_total" = Confirmed,
        "channel_messages_unroutable_dropped_total" = Dropped,
        "channel_messages_unroutable_returned_total" = Returned,
    },
    counted! {
        ["channel_queue_metrics"];
        "channel_messages_delivered_ack_total" = Delivered,
        "channel_messages_delivered_total" = DeliveredNoAck,
        "channel_get_ack_total" = Got,
        "channel_get_total" = GotNoAck,
        "channel_get_empty_total" = GotEmpty,
        "channel_messages_redelivered_total" = Redelivered,
        "channel_messages_acked_total" = Acked,
    },
];

pub(super) const CHANNEL: Group<ChannelInfo> = Group {
    families: &["channel_metrics"],
    metrics: &[
        ("channel_consumers", |it| known(it.setup.consumers.len() as u64)),
        ("channel_messages_unacked", |it| known(it.unacked)),
        ("channel_messages_unconfirmed", |it| known(it.unconfirmed)),
        ("consumer_prefetch", |it| known(it.setup.prefetch.into())),
    ],
};

pub(super) const CONNECTION: &[Group<ConnectionInfo>] = &[
    Group {
        families: &["connection_coarse_metrics"],
        metrics: &[
            ("connection_incoming_bytes_total", |it| {
                known(it.socket.received_bytes as u64)
            }),
            ("connection_outgoing_bytes_total", |it| {
                known(it.socket.sent_bytes as u64)
            }),
        ],
    },
    Group {
        families: &["connection_metrics"],
        metrics: &[("connection_channels", |it| known(it.channels as u64))],
    },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn names<T>(groups: &[Group<T>]) -> Vec<&'static str> {
        groups
            .iter()
            .flat_map(|group| group.metrics)
            .map(|(name, _)| *name)
            .collect()
    }

    #[test]
    fn the_page_lists_what_the_table_has() {
        let table = [
            vec!["identity_info", "build_info"],
            names(RESOURCES),
            names(NODE),
            names(&[OBJECTS, AMQP_CLIENTS]),
            names(QUEUE),
            names(&[QUEUE_HEAD]),
            names(&[QUEUE_INFO]),
            names(&QUEUE_PUBLISHES.map(|(_, group)| group)),
            names(&[QUEUE_DELIVERIES, EXCHANGE, LOGINS, PUBLISHES, DELIVERIES]),
            names(TOTALS),
            names(&[CHANNEL]),
            names(CONNECTION),
        ];
        let page = include_str!("../../../../docs/metrics.md");
        let (_, section) = page
            .split_once("| after `rabbitmq_` |")
            .expect("the page has the table");
        let rows = section.lines().skip(2).take_while(|line| line.starts_with('|'));
        let cells = rows.filter_map(|row| row.split('|').nth(1));
        let listed = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
        assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from_iter(table.concat()));
    }
}
