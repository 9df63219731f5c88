//! The table of the optional listeners. A new protocol needs a row here, and its port in [`Settings`].

use quorate_gateway_http::RabbitmqMetrics;
use quorate_gateway_zmq::Peers;
use quorate_node::Broker;
use quorate_node::listener::{Listener, Task};
use quorate_node::tls::Port;

use crate::settings::Settings;

/// The protocol of an optional listener, which is enabled by setting its port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Amqp,
    Web,
    Line,
    Redis,
    ZmqIn,
    ZmqOut,
    /// A further listener for the metrics under RabbitMQ's names.
    RabbitmqMetrics,
    /// The web gateway for [the tools](crate::rabbitmq::tools) on this machine.
    Control,
}

pub(crate) struct Row {
    pub(crate) protocol: Protocol,
    /// In the log and in the ready file.
    pub(crate) name: &'static str,
    /// Its kind in `tls-optional`.
    pub(crate) port: Port,
    /// Whether the node's certificates and proxies apply to it.
    pub(crate) is_for_clients: bool,
    /// Its port, and the second one that `quorate dev` may add.
    pub(crate) ports: fn(&Settings) -> [Option<u16>; 2],
    /// In `quorate dev`: the distance from a node's client port, and the text before the address.
    pub(crate) dev: Option<(u16, &'static str)>,
    /// Serves a listener until the task resolves.
    pub(crate) serve: fn(Listener, &GatewaySettings, Broker, Task) -> Task,
}

/// What gateways take from the configuration.
pub(crate) struct GatewaySettings {
    pub(crate) amqp: quorate_gateway_amqp::Config,
    pub(crate) web: quorate_gateway_web::Config,
    pub(crate) rabbitmq_metrics: RabbitmqMetrics,
}

/// The distances of two ports that `quorate dev` also names in URLs.
pub(crate) const DEV_AMQP_OFFSET: u16 = 3;
pub(crate) const DEV_WEB_OFFSET: u16 = 7;

pub(crate) static PROTOCOLS: [Row; 8] = [
    Row {
        protocol: Protocol::Amqp,
        name: "amqp",
        port: Port::Amqp,
        is_for_clients: true,
        ports: |it| [it.amqp_port, it.extra_amqp_port],
        dev: Some((DEV_AMQP_OFFSET, "amqp://")),
        serve: |listener, it, broker, stop| {
            quorate_gateway_amqp::serve(listener, it.amqp.clone(), broker, stop)
        },
    },
    Row {
        protocol: Protocol::Web,
        name: "web",
        port: Port::Web,
        is_for_clients: true,
        ports: |it| [it.web_port, it.extra_web_port],
        dev: Some((DEV_WEB_OFFSET, "dashboard http://")),
        serve: serve_web,
    },
    Row {
        protocol: Protocol::Line,
        name: "line",
        port: Port::Line,
        is_for_clients: true,
        ports: |it| [it.line_port, None],
        dev: Some((2, "line ")),
        serve: |listener, _, broker, stop| quorate_gateway_line::serve(listener, broker, stop),
    },
    Row {
        protocol: Protocol::Redis,
        name: "redis",
        port: Port::Redis,
        is_for_clients: true,
        ports: |it| [it.redis_port, it.extra_redis_port],
        dev: Some((4, "redis://")),
        serve: |listener, _, broker, stop| quorate_gateway_redis::serve(listener, broker, stop),
    },
    Row {
        protocol: Protocol::ZmqIn,
        name: "zmq_in",
        port: Port::Zmq,
        is_for_clients: true,
        ports: |it| [it.zmq_in_port, None],
        dev: Some((5, "zmq-in tcp://")),
        serve: |listener, _, broker, stop| {
            quorate_gateway_zmq::serve(listener, Peers::Publishers, broker, stop)
        },
    },
    Row {
        protocol: Protocol::ZmqOut,
        name: "zmq_out",
        port: Port::Zmq,
        is_for_clients: true,
        ports: |it| [it.zmq_out_port, None],
        dev: Some((6, "zmq-out tcp://")),
        serve: |listener, _, broker, stop| {
            quorate_gateway_zmq::serve(listener, Peers::Subscribers, broker, stop)
        },
    },
    // Only RabbitMQ's configuration opens the last two.
    Row {
        protocol: Protocol::RabbitmqMetrics,
        name: "rabbitmq_metrics",
        port: Port::Web,
        is_for_clients: false,
        ports: |_| [None; 2],
        dev: None,
        serve: |listener, it, broker, stop| {
            quorate_gateway_http::serve_rabbitmq(
                listener,
                it.web.sites.clone(),
                broker,
                it.rabbitmq_metrics,
                stop,
            )
        },
    },
    Row {
        protocol: Protocol::Control,
        name: "control",
        port: Port::Web,
        is_for_clients: false,
        ports: |_| [None; 2],
        dev: None,
        serve: serve_web,
    },
];

impl Protocol {
    pub(crate) fn row(self) -> &'static Row {
        let row = PROTOCOLS.iter().find(|row| row.protocol == self);
        row.expect("every protocol has a row")
    }
}

impl Row {
    /// The name of the setting for its port.
    pub(crate) fn setting(&self) -> String {
        format!("{}-port", self.name.replace('_', "-"))
    }
}

fn serve_web(listener: Listener, settings: &GatewaySettings, broker: Broker, stop: Task) -> Task {
    quorate_gateway_web::serve(listener, settings.web.clone(), broker, stop)
}
