"""Flower reads queue lengths from the management API."""

import sys
from pathlib import Path

import requests
from celery import Celery

from harness.broker import HOST, is_listening
from harness.cluster import Cluster
from harness.process import Process, wait_for

PORT = 5555


def test_flower_shows_the_waiting_tasks(cluster: Cluster, logs: Path) -> None:
    node = cluster.nodes[0]
    with Celery(broker=node.url, broker_transport_options={"confirm_publish": True}) as app:
        for _ in range(3):
            app.send_task("resize")
    api = f"http://guest:guest@{HOST}:{node.port('web')}/api/"
    command = [sys.executable, "-m", "celery", f"--broker={node.url}", "flower", f"--broker-api={api}"]
    with Process([*command, f"--port={PORT}"], logs / "flower.log", {"FLOWER_UNAUTHENTICATED_API": "true"}):
        wait_for("Flower", lambda: is_listening(PORT))
        answer = requests.get(f"http://{HOST}:{PORT}/api/queues/length", timeout=60).json()
        assert [(queue["name"], queue["messages"]) for queue in answer["active_queues"]] == [("celery", 3)]
        assert "celery" in requests.get(f"http://{HOST}:{PORT}/broker", timeout=60).text
