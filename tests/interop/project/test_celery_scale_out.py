"""The example of docs/scaling.md: a Celery application goes from three nodes to six, and nothing restarts."""

import json
import re
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from celery import Celery
from errands import configure
from kombu import pools

from harness.broker import HOST
from harness.cluster import Cluster, Node
from harness.process import Process, wait_for

WORKER = [sys.executable, "-m", "celery", "--app=deliveries", "worker", "--concurrency=2", "--loglevel=INFO"]
SEND_EVERY_S = 0.03
# Several times as long as the move takes.
HELD_S = 20


@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_every_task_runs_once(cluster: Cluster, logs: Path, tmp_path: Path, queue_type: str) -> None:
    runs, expected, stop = tmp_path / "runs", list[str](), threading.Event()
    runs.touch()
    workers = dict[str, Process]()

    def start_worker(name: str, node: Node) -> None:
        env = {"AMQP_URL": node.url, "QUEUE_TYPE": queue_type, "RUNS": str(runs)}
        command = [*WORKER, f"--hostname={name}@shop"]
        worker = Process(command, logs / f"{name}.log", env, Path(__file__).parent)
        workers[f"{name}@shop"] = stack.enter_context(worker)
        wait_for(f"worker {name}", lambda: " ready." in worker.output())

    def send(parcel: str, retries: int = 0, countdown: int | None = None) -> None:
        app.send_task("deliver", (parcel, retries), countdown=countdown, ignore_result=True, retry=False)
        expected.extend(f"{parcel}/{retry}" for retry in range(retries + 1))

    def send_all() -> None:
        while not stop.wait(SEND_EVERY_S):
            number = len(expected)
            send(str(number), retries=2 if number % 5 == 0 else 0, countdown=1 if number % 3 == 0 else None)

    def progress() -> None:
        count = len(expected) + 50
        wait_for("more tasks", lambda: len(runs.read_text().split()) >= count or load.done())
        assert not load.done(), load.exception()

    def connections() -> set[str]:
        listed = json.loads(cluster.cli("connections", "--json"))["connections"]
        return {connection["address"] for connection in listed if connection["protocol"] == "amqp"}

    with ExitStack() as stack:
        # Its pools would keep connections to this cluster for the next test.
        stack.callback(pools.reset)
        app = stack.enter_context(Celery())
        configure(app, cluster.nodes[0].url, queue_type)
        start_worker("first", cluster.nodes[1])
        start_worker("second", cluster.nodes[2])
        load = stack.enter_context(ThreadPoolExecutor()).submit(send_all)
        stack.callback(stop.set)
        progress()
        connected = connections()

        for node in [cluster.start_spare() for _ in range(3)]:
            cluster.cli("cluster", "add", f"{HOST}:{node.peer_port}")
        cluster.cli("placement", "create", "big", "--partitions", "6")
        send("held", countdown=HELD_S)
        progress()
        print(cluster.cli("placement", "move", "--all", "--to", "big", "--dry-run"))
        print(cluster.cli("placement", "move", "--all", "--to", "big"))
        assert "held/0" not in runs.read_text()
        progress()

        start_worker("third", cluster.nodes[5])
        assert set(app.control.inspect(list(workers), timeout=30).ping() or ()) == set(workers)
        wait_for("a task of the new worker", lambda: "succeeded" in workers["third@shop"].output())
        stop.set()
        load.result()
        wait_for("every task", lambda: set(runs.read_text().split()) >= set(expected))

        def queue_if_empty() -> dict[str, dict[str, object]] | None:
            queue = json.loads(cluster.cli("queue", "show", "errands", "--json"))
            return queue if queue["counts"]["bytes"] == 0 else None

        queue = wait_for("the last ack", queue_if_empty)
        assert (queue["settings"]["placement"], queue["counts"]["redelivered"]) == ("big", 0)
        assert Counter(runs.read_text().split()) == Counter(expected)
        assert connected
        assert connected <= connections()
        for worker in workers.values():
            assert worker.status() is None
            assert not re.findall(r".*(?:ERROR|CRITICAL|Traceback).*", worker.output())
            assert worker.output().count("Connected to amqp") == 1
