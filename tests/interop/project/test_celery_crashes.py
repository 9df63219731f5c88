"""A Celery worker holds a task with a countdown until it is due. That must not stop the next worker."""

import json
import re
import sys
from pathlib import Path

import pytest
from celery import Celery
from kombu import Queue

from harness.cluster import Cluster
from harness.process import Process, wait_for

KILLS = 3
NEW_TASKS = 10


@pytest.mark.parametrize("arguments", [{}, {"x-delivery-limit": 10}], ids=["no_limit", "delivery_limit"])
def test_new_tasks_run_after_the_worker_was_killed(
    cluster: Cluster, logs: Path, arguments: dict[str, int]
) -> None:
    follower = cluster.nodes[0]
    env = {"AMQP_URL": follower.url, "QUEUE_ARGUMENTS": json.dumps(arguments)}
    worker_command = [
        sys.executable,
        "-m",
        "celery",
        "--app=reminders",
        "worker",
        "--concurrency=1",
        "--loglevel=INFO",
    ]
    with Celery(broker=follower.url, broker_transport_options={"confirm_publish": True}) as app:
        app.conf.task_queues = [Queue("celery", queue_arguments=arguments)]
        held = [app.send_task("remind", (-1,), countdown=3600).id for _ in range(2)]

        for life in range(KILLS + 1):
            # Leaving the block sends SIGKILL to the worker's processes.
            with Process(worker_command, logs / f"worker-{life}.log", env, Path(__file__).parent) as worker:
                wait_until_logged(worker, r"Task remind\[(\S+)\] received", set(held))
                if life == 1:
                    cluster.start(cluster.kill_leader(spare=follower))
                numbers = range(life * NEW_TASKS, (life + 1) * NEW_TASKS)
                for number in numbers:
                    app.send_task("remind", (number,), countdown=1 if number % 2 else None)
                wait_until_logged(worker, r"succeeded in \S+ 'reminder (\d+)'", set(map(str, numbers)))


def wait_until_logged(worker: Process, pattern: str, expected: set[str]) -> None:
    def is_logged() -> bool:
        assert worker.status() is None, worker.output()
        return expected <= set(re.findall(pattern, worker.output()))

    wait_for(f"`{pattern}` for {len(expected)} tasks in {worker.log.name}", is_logged)
