"""What a third-party suite needs from the broker under test."""

import socket
from typing import Protocol

HOST = "127.0.0.1"
# The Java suite has this port built in, so all suites use it.
PORT = 5672


class Broker(Protocol):
    """A running broker that accepts guest/guest at HOST and PORT."""

    def restart(self) -> None:
        """Stops the node at PORT cleanly and starts it again with its data."""

    def rabbitmqctl(self, arguments: list[str]) -> None:
        """Applies a `rabbitmqctl` command that a test asks for."""


def amqp_url(port: int = PORT) -> str:
    return f"amqp://guest:guest@{HOST}:{port}"


def management_port(amqp_port: int) -> int:
    """The Rust suites have 15672 built in."""
    return amqp_port + 10_000


def metrics_port(amqp_port: int) -> int:
    """That of the metrics under RabbitMQ's names. 15692 is the management port of the third node."""
    return amqp_port + 11_000


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0
