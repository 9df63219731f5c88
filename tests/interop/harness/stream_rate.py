"""Compares the rates of a stream over AMQP with RabbitMQ's: `just bench-streams [MESSAGES [RUNS]]`."""

import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from . import rabbitmq
from .broker import amqp_url
from .cluster import binary, running_cluster
from .paths import CACHE

PORT = 5772
RATES = ("publish_rate", "one_reader_rate", "named_reader_rate", "ten_readers_rate")


def measure(urls: list[str], messages: int) -> dict[str, int]:
    options = [f"--amqp={','.join(urls)}", f"--stream={messages}", "--size=256", "--json"]
    report = json.loads(subprocess.check_output([str(binary()), "bench", *options]))
    return {name: report[name] for name in RATES}


def main(messages: int = 100_000, runs: int = 1) -> None:
    """The runs alternate between one RabbitMQ node and three Quorate nodes, whose leader comes first."""
    with (
        tempfile.TemporaryDirectory(dir=CACHE) as logs,
        rabbitmq.running_rabbitmq(rabbitmq.install(), Path(logs), PORT, uses_all_cores=True),
        running_cluster(Path(logs)) as cluster,
    ):
        cluster.make_leader(cluster.nodes[0])
        brokers = {"RabbitMQ": [amqp_url(PORT)], "Quorate": [node.url for node in cluster.nodes]}
        reports: dict[str, list[dict[str, int]]] = {broker: [] for broker in brokers}
        for _ in range(runs):
            for broker, urls in brokers.items():
                reports[broker].append(measure(urls, messages))
    for name in RATES:
        theirs, ours = ([report[name] for report in reports[broker]] for broker in brokers)
        ratio = statistics.median(ours) / statistics.median(theirs)
        print(f"{name}: RabbitMQ {theirs}, Quorate {ours}; Quorate is {ratio:.2f} times as fast")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
