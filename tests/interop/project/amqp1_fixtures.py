"""The fixtures of the suite `amqp1`, as a pytest plugin. Its tests share one broker, and use new queues."""

import os
from collections.abc import Iterator
from pathlib import Path

import pika
import pytest
from amqp1_client import Client
from amqp1_management import ManagementLinks
from pika.adapters.blocking_connection import BlockingChannel

from harness.broker import amqp_url
from harness.cluster import Cluster
from harness.quorate import running_quorate
from harness.rabbitmq import MANAGEMENT_PLUGIN, running_rabbitmq


@pytest.fixture(scope="session", autouse=True)
def broker() -> Iterator[Cluster | None]:
    """A cluster whose first node is a follower, or None while RabbitMQ runs instead."""
    logs = Path(os.environ["INTEROP_LOGS"])
    if prefix := os.environ.get("INTEROP_RABBITMQ"):
        with running_rabbitmq(Path(prefix), logs, plugins=[MANAGEMENT_PLUGIN]):
            yield None
    else:
        with running_quorate("follower", logs, management=True) as quorate:
            yield quorate.cluster


@pytest.fixture
def quorate(broker: Cluster | None) -> Iterator[Cluster]:
    """Skips the test on RabbitMQ. Nodes that the test has killed start again after it."""
    if broker is None:
        pytest.skip("only on Quorate")
    yield broker
    if killed := [node for node in broker.nodes if not node.process]:
        broker.start(*killed)
        broker.make_follower(broker.nodes[0])


@pytest.fixture
def client() -> Iterator[Client]:
    with Client() as client:
        yield client


@pytest.fixture
def manage() -> Iterator[ManagementLinks]:
    """On a connection of its own."""
    with Client() as client:
        yield ManagementLinks(client)


@pytest.fixture
def channel() -> Iterator[BlockingChannel]:
    """An AMQP 0-9-1 channel with confirms."""
    with pika.BlockingConnection(pika.URLParameters(amqp_url())) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel
