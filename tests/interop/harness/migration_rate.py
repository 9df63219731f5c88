"""Compares `quorate migrate` with RabbitMQ's shovel: `just bench-migrate`."""

import json
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pika

from . import rabbitmq
from .broker import HOST, amqp_url, management_port
from .cluster import Cluster, running_cluster
from .management import Management
from .paths import CACHE
from .process import wait_for

PORT = 5772
MESSAGES = 100_000
BODY = bytes(1024)
RUNS = 3


def seconds(cluster: Cluster, tool: str, queue_type: str, queue: str) -> float:
    """From the start of the tool until Quorate has the backlog. The shovel publishes to the leader."""
    api, leader = Management(PORT), cluster.leader()
    with (
        pika.BlockingConnection(pika.URLParameters(f"{amqp_url(PORT)}/?heartbeat=0")) as there,
        pika.BlockingConnection(pika.URLParameters(f"{leader.url}/?heartbeat=0")) as here,
        ThreadPoolExecutor() as background,
    ):
        source, target = there.channel(), here.channel()
        for channel in (source, target):
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": queue_type})
        for _ in range(MESSAGES):
            source.basic_publish("", queue, BODY, pika.BasicProperties(delivery_mode=2))
        wait_for("the backlog", lambda: source.queue_declare(queue, True).method.message_count == MESSAGES)
        began = time.monotonic()
        if tool == "migrate":
            source_url = f"--from={HOST}:{management_port(PORT)}"
            options = [source_url, f"--queue={queue}", "--published-over=0-9-1"]
            run = background.submit(cluster.cli, "migrate", *options)
        else:
            ends = {"src-uri": "amqp://", "src-queue": queue, "dest-uri": leader.url, "dest-queue": queue}
            api.put(f"parameters/shovel/%2F/{queue}", value={**ends, "dest-predeclared": True})
        wait_for("the move", lambda: target.queue_declare(queue, True).method.message_count == MESSAGES, 600)
        took = time.monotonic() - began
        if tool == "migrate":
            run.result()
        else:
            api.delete(f"parameters/shovel/%2F/{queue}")
        for channel in (source, target):
            channel.queue_delete(queue)
    return took


def main() -> None:
    prefix, plugins = rabbitmq.install(), [rabbitmq.MANAGEMENT_PLUGIN, "rabbitmq_shovel"]
    with (
        tempfile.TemporaryDirectory(dir=CACHE) as logs,
        rabbitmq.running_rabbitmq(prefix, Path(logs), PORT, plugins),
        running_cluster(Path(logs), has_secret=True) as cluster,
    ):
        for queue_type in ("quorum", "classic"):
            times: dict[str, list[float]] = {"migrate": [], "shovel": []}
            for run in range(RUNS):
                for tool, taken in times.items():
                    taken.append(round(seconds(cluster, tool, queue_type, f"{tool}-{queue_type}-{run}"), 2))
            ratio = statistics.median(times["shovel"]) / statistics.median(times["migrate"])
            print(f"{queue_type}: seconds {json.dumps(times)}; migrate is {ratio:.2f} times as fast")


if __name__ == "__main__":
    main()
