"""Runs one cluster for hours, and checks that memory, file descriptors and disk use level off.

Run it with `just soak-resources MINUTES [SEED]`. Five voters and a standby have TLS and a placement. Bursts
of load check that nothing is lost, while connections and queues come and go, and one node after another has a
fault. A restart would hide a leak, so the first two nodes and the standby are only ever frozen, and theirs
are the figures that count.
"""

import csv
import itertools
import os
import random
import signal
import ssl
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pika
from pika.adapters.utils.connection_workflow import AMQPConnectorException

from . import namespace
from .broker import HOST
from .cluster import Cluster, Node, binary, running_cluster
from .paths import CACHE
from .process import HarnessError, call

SAMPLE_EVERY_S = 5
FAULT_EVERY_S = 40
# Steady load on six nodes would take two cores.
LOAD_EVERY_S = 25
# Small, so that the log and the journal reach their limits in the first half of a run.
LIMITS = ["snapshot-log-bytes=16MiB", "log-keep-bytes=8MiB", "journal-bytes=8MiB"]
# A quarter's level is this percentile of its samples. The peak of descriptors is left out: after a
# freeze, a node accepts about 100 connections from its listen backlog, and closes them within seconds.
LEVEL_PERCENTILE = {"memory, MiB": 100, "descriptors": 95, "disk, MiB": 100}
# The level of the last quarter may exceed that of the second by this factor, plus the resource's slack.
GROWTH_MAX = 1.1
SLACK = {"memory, MiB": 8, "descriptors": 8, "disk, MiB": 16}


def load(cluster: Cluster, queue: str, done: threading.Event) -> int:
    """Returns the rounds. `bench` fails if it loses a message."""
    rounds, endpoints = 0, ",".join(node.address for node in cluster.nodes)
    while not done.wait(LOAD_EVERY_S):
        cluster.cli(
            "bench",
            f"--endpoint={endpoints}",
            f"--queue={queue}",
            "--rate=1000",
            "--size=1KiB",
            "--duration=4s",
        )
        rounds += 1
    return rounds


def churn(cluster: Cluster, ca: Path, done: threading.Event) -> int:
    """Returns the connections that have used a queue of their own. Every other one leaves without closing."""
    options, count = pika.SSLOptions(ssl.create_default_context(cafile=ca), HOST), 0
    for turn, node in enumerate(itertools.cycle(cluster.nodes[:5])):
        if done.wait(0.4):
            break
        parameters = pika.ConnectionParameters(HOST, node.amqp_port, ssl_options=options, heartbeat=5)
        # Its node may have a fault.
        with suppress(pika.exceptions.AMQPError, AMQPConnectorException, OSError):
            connection = pika.BlockingConnection(parameters)
            channel = connection.channel()
            channel.confirm_delivery()
            arguments = {"x-placement": "placed" if turn % 3 else "root"}
            queue = str(channel.queue_declare("", exclusive=True, arguments=arguments).method.queue)
            channel.basic_publish("", queue, b"churn")
            next(channel.consume(queue, inactivity_timeout=5))
            if turn % 2:
                connection.close()
            count += 1
    return count


def inject_faults(cluster: Cluster, chance: random.Random, done: threading.Event) -> int:
    count = 0
    while not done.wait(FAULT_EVERY_S):
        node = chance.choice(cluster.nodes)
        fault = chance.choice(
            [signal.SIGKILL, signal.SIGTERM] if node in cluster.nodes[2:5] else [signal.SIGSTOP]
        )
        if fault == signal.SIGSTOP:
            node.send(fault)
            time.sleep(chance.uniform(1, 12))
            node.send(signal.SIGCONT)
        else:
            node.stop(fault)
            time.sleep(chance.uniform(0, 12))
            cluster.start(node, until_ready=False)
        count += 1
    return count


def sample(node: Node) -> list[int]:
    """In the order of `SLACK`."""
    assert node.process, "the node runs"
    disk, descriptors = 0, len(list(Path(f"/proc/{node.process.pid}/fd").iterdir()))
    # Unlike `rglob`, this skips a directory that the node deletes meanwhile.
    for directory, _, files in os.walk(node.data):
        for file in files:
            with suppress(FileNotFoundError):
                disk += Path(directory, file).stat().st_blocks * 512
    return [node.resident_bytes() >> 20, descriptors, disk >> 20]


def levels_off(node: Node, samples: list[list[int]]) -> bool:
    """Prints the level and the peak of each resource in each quarter of the run."""
    is_level, quarter = True, len(samples) // 4
    for (resource, slack), values in zip(SLACK.items(), zip(*samples, strict=True), strict=True):
        quarters = [sorted(values[start * quarter : (start + 1) * quarter]) for start in range(4)]
        levels = [ranked[(quarter - 1) * LEVEL_PERCENTILE[resource] // 100] for ranked in quarters]
        peaks = [ranked[-1] for ranked in quarters]
        grows = levels[3] > levels[1] * GROWTH_MAX + slack
        print(f"{node.name} {resource}: levels {levels}, peaks {peaks}{' GROWS' if grows else ''}")
        is_level &= not grows
    return is_level


def soak(cluster: Cluster, ca: Path, logs: Path, minutes: float, seed: int) -> bool:
    watched = {node: list[list[int]]() for node in (*cluster.nodes[:2], cluster.nodes[5])}
    done, end = threading.Event(), time.monotonic() + 60 * minutes
    with ThreadPoolExecutor(4) as pool:
        work = {
            "rounds of load in the root": pool.submit(load, cluster, "root", done),
            "rounds of placed load": pool.submit(load, cluster, "placed", done),
            "connections": pool.submit(churn, cluster, ca, done),
            "faults": pool.submit(inject_faults, cluster, random.Random(seed), done),
        }
        try:
            while time.monotonic() < end and not any(task.done() for task in work.values()):
                for node, samples in watched.items():
                    node.check()
                    samples.append(sample(node))
                time.sleep(SAMPLE_EVERY_S)
        finally:
            done.set()
            for node, samples in watched.items():
                with (logs / f"{node.name}.csv").open("w", newline="") as file:
                    csv.writer(file).writerows([list(SLACK), *samples])
        print(", ".join(f"{task.result()} {name}" for name, task in work.items()))
    verdicts = [levels_off(node, samples) for node, samples in watched.items()]
    return all(verdicts)


def main() -> None:
    namespace.enter()
    minutes, seed = float(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else random.getrandbits(32)
    logs = Path(tempfile.mkdtemp(prefix="soak-", dir=CACHE))
    print(f"seed {seed}, logs in {logs}")
    call([binary(), "tls", "init", HOST, "--dir", logs])
    ca = logs / "ca.pem"
    os.environ["QUORATE_TLS_CA"] = str(ca)
    flags = [*LIMITS, f"tls-cert={logs / HOST}.pem", f"tls-key={logs / HOST}.key"]
    with running_cluster(logs, flags=flags) as cluster:
        for role in ([], [], ["--standby"]):
            cluster.cli("cluster", "add", f"{HOST}:{cluster.start_spare(*flags).peer_port}", *role)
        cluster.cli("placement", "create", "placed", "--partitions=3")
        for queue in ("root", "placed"):
            cluster.cli("queue", "declare", queue, f"--placement={queue}", "--max-deliveries=0")
        if not soak(cluster, ca, logs, minutes, seed):
            raise HarnessError("a resource does not level off")


if __name__ == "__main__":
    main()
