"""A Quorate cluster as the broker of a suite: the node at port 5672 is the leader or a follower."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .cluster import Cluster, running_cluster


class Quorate:
    def __init__(self, cluster: Cluster, role: str) -> None:
        self.cluster = cluster
        self._node = cluster.nodes[0]
        self._role = role

    def assign_role(self) -> None:
        if self._role == "leader":
            self.cluster.make_leader(self._node)
        else:
            self.cluster.make_follower(self._node)

    def has_role(self) -> bool:
        return (self.cluster.leader() is self._node) == (self._role == "leader")

    def restart(self) -> None:
        self._node.stop(signal.SIGTERM)
        self.cluster.start(self._node)
        self.assign_role()

    def rabbitmqctl(self, arguments: list[str]) -> None:
        """Does nothing. A test that depends on the command's effect fails on its own assertion."""


def partitions_in_force(partitions: int) -> int:
    return partitions or int(os.environ.get("QUORATE_PARTITIONS") or 0)


@contextmanager
def running_quorate(
    role: str, logs: Path, management: bool = False, partitions: int = 0
) -> Iterator[Quorate]:
    """With `partitions`, or else QUORATE_PARTITIONS, every queue of the vhost `/` is in a placement."""
    # A suite of the management API may import users.
    with running_cluster(logs, management, has_secret=management) as cluster:
        if partitions := partitions_in_force(partitions):
            cluster.cli("placement", "create", "all", "--partitions", str(partitions))
            cluster.cli("placement", "default", "all")
        broker = Quorate(cluster, role)
        broker.assign_role()
        yield broker
        if not broker.has_role():
            print(f"  note: an election took place, and the node under test is no longer a {role}")
