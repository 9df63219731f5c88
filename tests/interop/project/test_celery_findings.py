"""A healthy Celery application has no finding and no alert, and one without workers has the right one."""

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from celery import Celery
from errands import configure
from test_monitoring import active_alerts, running_prometheus, values, wait_for_alerts

from harness.cluster import Cluster
from harness.process import Process, wait_for

WORKER = [sys.executable, "-m", "celery", "--app=errands", "worker", "--concurrency=2", "--loglevel=INFO"]
RETRIED = 12
# Longer than a queue's default lease and two samples.
LONG_TASK_S = 45


@pytest.mark.parametrize("queue_type", ["classic", "quorum"])
def test_only_stopped_workers_are_a_finding(
    cluster: Cluster, logs: Path, tmp_path: Path, queue_type: str
) -> None:
    env = {"AMQP_URL": cluster.nodes[0].url, "QUEUE_TYPE": queue_type}
    release = tmp_path / "release"

    def findings() -> list[tuple[str, str]]:
        found = json.loads(cluster.cli("cluster", "status", "--json"))["findings"]
        return [(finding["kind"], finding["queue"]) for finding in found]

    def stays_healthy_until(what: str, condition: Callable[[], object]) -> None:
        def check() -> object:
            assert (findings(), active_alerts()) == ([], set())
            return condition()

        wait_for(what, check)

    def count(name: str) -> int:
        return int(json.loads(cluster.cli("queue", "show", "errands", "--json"))["counts"][name])

    with Celery() as app, running_prometheus(cluster, logs, tmp_path):
        configure(app, env["AMQP_URL"], queue_type)
        with Process(WORKER, logs / "worker.log", env, Path(__file__).parent) as worker:

            def results(pattern: str) -> int:
                return len(re.findall(rf"succeeded in \S+ '{pattern}'", worker.output()))

            wait_for("the worker", lambda: " ready." in worker.output())
            app.send_task("flake", (-1,), countdown=3600)
            for number in range(RETRIED):
                app.send_task("flake", (number,), countdown=1)
            stays_healthy_until("the retries", lambda: results(r"errand \d+") == RETRIED)
            assert app.control.ping(limit=1, timeout=30)

            # Two run, and the others wait for them.
            for _ in range(5):
                app.send_task("hold", (str(release),))
            waited = f'quorate:queue_oldest_ready_age_seconds{{queue="errands"}} > {LONG_TASK_S}'
            stays_healthy_until("a backlog behind long tasks", lambda: values(waited))
            release.touch()
            stays_healthy_until("the long tasks", lambda: results("held") == 5)
            # Only this keeps the alerts on old messages and on dead letters quiet in the long run.
            old = 'quorate:queue_oldest_ready_age_seconds{queue!="errands"}'
            assert values(old)
            assert not values(f"{old} unless quorate:queue_needs_no_consumer")

        wait_for("the worker's connection to end", lambda: count("consumers") == 0)
        app.send_task("flake", (0,), countdown=1)
        wait_for("the finding", lambda: findings() == [("no-consumer", "errands")])
        wait_for_alerts({"QuorateNoConsumer"})
