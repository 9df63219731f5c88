"""Starts three nodes of a broker with its default settings, on loopback or across zones."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from .. import rabbitmq
from ..broker import amqp_url
from ..cluster import peer_port, running_cluster
from . import zones

QUORATE = "Quorate"
RABBITMQ = "RabbitMQ"
BASELINE = "baseline"
WITH_SECRET = "with a secret"
LOOPBACK = "loopback"
ZONES = "zones"


@dataclass(frozen=True)
class Nodes:
    """The first node leads Quorate's cluster, and each RabbitMQ queue that `quorate bench` declares."""

    urls: list[str]
    pids: list[int]


@contextmanager
def running(broker: str, installation: Path, setting: str, logs: Path) -> Iterator[Nodes]:
    """`installation` is RabbitMQ's prefix or a Quorate binary."""
    if broker == RABBITMQ:
        with (
            _delays(setting, rabbitmq.PEER_PORTS) as env,
            rabbitmq.running_rabbitmq_cluster(installation, logs, env) as nodes,
        ):
            yield Nodes([amqp_url(port) for port in rabbitmq.CLUSTER_PORTS], [node.pid() for node in nodes])
    else:
        # Without a secret, nodes on loopback speak plain text.
        with (
            _delays(setting, [peer_port(index) for index in range(3)]) as env,
            running_cluster(logs, program=installation, env=env, has_secret=broker == WITH_SECRET) as cluster,
        ):
            cluster.make_leader(cluster.nodes[0])
            pids = [node.process.pid for node in cluster.nodes if node.process]
            yield Nodes([node.url for node in cluster.nodes], pids)


def _delays(setting: str, peer_ports: Sequence[int]) -> AbstractContextManager[dict[str, str]]:
    return zones.simulated(peer_ports) if setting == ZONES else nullcontext({})
