"""Measures a standby beside three voters: its lag, its effect on confirms, an outage, and its promotion.

Run it with `just bench-standby`. The ports are fixed. For a distant site, delay the packets of the
standby's peer port, 7431.
"""

import json
import signal
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from .broker import HOST
from .cluster import Cluster, Node, binary, running_cluster
from .process import call, wait_for

ROUNDS = 3
BACKLOG = 100_000
MIB = 1 << 20


def bench(cluster: Cluster, *options: str, meanwhile: Callable[[], object] = lambda: None) -> float:
    """Confirms per second. It calls `meanwhile` five times a second."""
    endpoints = ",".join(node.address for node in cluster.nodes[:3])
    command = [str(binary()), "bench", "--json", f"--endpoint={endpoints}", "--size=1KiB", *options]
    with ThreadPoolExecutor() as pool:
        report = pool.submit(call, command)
        while not report.done():
            meanwhile()
            time.sleep(0.2)
        phase = next(phase for phase in json.loads(report.result())["phases"] if phase["name"] == "steady")
        return float(phase["confirmed"] / phase["seconds"])


def leader_status(cluster: Cluster) -> dict[str, Any]:
    nodes: list[dict[str, Any]] = json.loads(cluster.cli("cluster", "status", "--json"))["nodes"]
    return next(node for node in nodes if node.get("role") == "leader")


def lag_ms(cluster: Cluster) -> int | None:
    standby = leader_status(cluster)["standbys"][0]
    return standby["behind_ms"] if standby["up"] else None


def add(cluster: Cluster, standby: Node) -> None:
    cluster.cli("cluster", "add", f"{HOST}:{standby.peer_port}", "--standby")


def measure_lag(cluster: Cluster) -> None:
    lags: list[int | None] = []
    rate = bench(cluster, "--rate=5000", "--duration=30s", meanwhile=lambda: lags.append(lag_ms(cluster)))
    known = [lag for lag in lags if lag is not None]
    median, unknown = statistics.median(known), lags.count(None)
    print(f"lag at {rate:.0f}/s: median {median} ms, at most {max(known)} ms, {unknown} samples unknown")


def measure_outage(cluster: Cluster, standby: Node) -> None:
    standby.send(signal.SIGSTOP)
    bench(cluster, "--rate=1000", "--duration=60s")
    cluster.cli("cluster", "snapshot", *(node.address for node in cluster.nodes[:3]))
    installed = standby.log.read_text().count("state restored from a snapshot")
    standby.send(signal.SIGCONT)
    began = time.monotonic()
    wait_for("the standby", lambda: lag_ms(cluster) == 0)
    installed = standby.log.read_text().count("state restored from a snapshot") - installed
    print(f"after 60 s at 1,000/s: caught up in {time.monotonic() - began:.1f} s, with {installed} snapshots")


def measure_confirms(cluster: Cluster, standby: Node) -> None:
    def slow() -> None:
        standby.send(signal.SIGCONT)
        time.sleep(0.01)
        standby.send(signal.SIGSTOP)

    rates: dict[str, list[float]] = {"slow": [], "frozen": [], "down": [], "none": []}
    log_bytes = 0
    for _ in range(ROUNDS):
        rates["slow"].append(bench(cluster, "--duration=5s", meanwhile=slow))
        rates["frozen"].append(bench(cluster, "--duration=5s"))
        standby.stop(signal.SIGKILL)
        rates["down"].append(bench(cluster, "--duration=5s"))
        log_bytes = max(log_bytes, leader_status(cluster)["log_bytes"])
        cluster.cli("cluster", "remove", standby.name)
        rates["none"].append(bench(cluster, "--duration=5s"))
        call(["rm", "-r", standby.data])
        cluster.start(standby, until_ready=False)
        add(cluster, standby)
    for state, measured in rates.items():
        print(f"confirms/s, standby {state}: {statistics.median(measured):.0f}")
    print(f"the leader's log: at most {log_bytes // MIB} MiB")


def measure_promotion(cluster: Cluster, standby: Node) -> None:
    cluster.cli(
        "bench", f"--endpoint={cluster.nodes[0].address}", f"--fill={BACKLOG}", "--size=1KiB", "--queue=kept"
    )
    wait_for("the standby", lambda: lag_ms(cluster) == 0)
    for node in cluster.nodes:
        node.stop(signal.SIGKILL)
    began = time.monotonic()
    standby.flags.append("force-new-cluster")
    cluster.start(standby)
    cluster.cli("publish", "kept", "--body=new")
    print(f"promotion with {BACKLOG} messages: first confirm after {time.monotonic() - began:.1f} s")


def main() -> None:
    with tempfile.TemporaryDirectory() as logs, running_cluster(Path(logs)) as cluster:
        standby = cluster.start_spare()
        add(cluster, standby)
        measure_lag(cluster)
        measure_outage(cluster, standby)
        measure_confirms(cluster, standby)
        measure_promotion(cluster, standby)


if __name__ == "__main__":
    main()
