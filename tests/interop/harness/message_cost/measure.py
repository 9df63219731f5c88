"""Sends messages through one of three nodes, which runs under callgrind, first as a follower, then as leader.

All publishers and consumers connect to that node. Its start and a warm-up are not counted.
"""

import json
import signal
import tempfile
from pathlib import Path

from ..cluster import Cluster, Node, binary, running_cluster
from ..paths import CACHE
from ..process import HarnessError, call
from .callgrind import Callgrind, Counts

MESSAGE_COUNT = 8_000
WARM_UP_MESSAGE_COUNT = 1_000
BODY_BYTES = 1024
LOAD = ["--publishers=4", "--consumers=4", "--window=64", "--prefetch=64", f"--size={BODY_BYTES}"]
# This timeout only ends a hang.
LOAD_TIMEOUT_S = 300

SETTINGS = {
    # The default depends on the machine.
    "QUORATE_THREADS": "1",
    # With the default times, a node as slow as this one could lose its role, and the share of heartbeats
    # in the counts would depend more on the machine's load.
    "QUORATE_HEARTBEAT": "1s",
    "QUORATE_ELECTION_TIMEOUT_MIN": "4s",
    "QUORATE_ELECTION_TIMEOUT_MAX": "5s",
}


def by_role(logs: Path) -> dict[str, Counts]:
    """The counts of MESSAGE_COUNT messages in each role."""
    with (
        tempfile.TemporaryDirectory(prefix="callgrind-", dir=CACHE) as directory,
        running_cluster(logs, env=SETTINGS) as cluster,
    ):
        callgrind = Callgrind(Path(directory))
        leader = cluster.leader()
        node = next(node for node in cluster.nodes if node is not leader)
        node.stop(signal.SIGKILL)
        node.wrapper = callgrind.wrapper()
        cluster.start(node)
        callgrind.instrument()

        cluster.make_follower(node)
        as_follower = _count(cluster, node, "follower", callgrind)
        cluster.make_leader(node)
        return {"leader": _count(cluster, node, "leader", callgrind), "follower": as_follower}


def _count(cluster: Cluster, node: Node, role: str, callgrind: Callgrind) -> Counts:
    _send_messages(node, WARM_UP_MESSAGE_COUNT)
    term = _term_in_role(cluster, node, role)
    callgrind.reset()
    _send_messages(node, MESSAGE_COUNT)
    counts = callgrind.counts()
    # A node cannot lose a role and regain it within one term.
    if _term_in_role(cluster, node, role) != term:
        raise HarnessError(f"there was an election while {node.name} was measured as {role}")
    if counts.allocations.total() < MESSAGE_COUNT:
        raise HarnessError(f"callgrind saw too few allocations: {binary()} needs mimalloc and its symbols")
    if counts.copied_bytes.total() < MESSAGE_COUNT * BODY_BYTES:
        raise HarnessError(f"callgrind saw too few copies: {binary()} must link glibc dynamically")
    return counts


def _send_messages(node: Node, count: int) -> None:
    options = [f"--amqp={node.url}", f"--count={count}", "--json", *LOAD]
    checked = json.loads(call([binary(), "bench", *options], timeout_s=LOAD_TIMEOUT_S))["checked"]
    if any(checked[step] != count for step in ("sent", "confirmed", "delivered", "acked")):
        raise HarnessError(f"not each of {count} messages passed exactly once: {checked}")


def _term_in_role(cluster: Cluster, node: Node, role: str) -> int:
    views = json.loads(cluster.cli("cluster", "status", "--json"))["nodes"]
    actual = next(view for view in views if view["address"] == node.address)
    if actual.get("role") != role:
        raise HarnessError(f"the role of {node.name} is {actual.get('role', 'unknown')}, not {role}")
    return int(actual["term"])
