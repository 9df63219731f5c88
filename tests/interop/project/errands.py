"""The Celery app of test_celery_findings.py."""

import os
import time
from pathlib import Path

from celery import Celery, Task
from kombu import Exchange, Queue


def configure(app: Celery, url: str, queue_type: str) -> None:
    """With a quorum queue, countdowns wait in delay queues. With a classic one, the worker holds them."""
    exchange = Exchange("errands", type="topic")
    app.conf.update(
        broker_url=url,
        broker_transport_options={"confirm_publish": True},
        result_backend="rpc://",
        task_acks_late=True,
        task_default_queue="errands",
        task_queues=[Queue("errands", exchange, "errands", queue_arguments={"x-queue-type": queue_type})],
        worker_prefetch_multiplier=1,
        worker_send_task_events=True,
    )


def hold(release: str) -> str:
    """Runs until that file exists."""
    while not Path(release).exists():
        time.sleep(0.1)
    return "held"


def flake(task: "Task[[int], str]", number: int) -> str:
    if task.request.retries < 2:
        raise task.retry(countdown=3)
    return f"errand {number}"


app = Celery("errands", set_as_current=False)
app.task(name="hold")(hold)
app.task(name="flake", bind=True)(flake)
if "AMQP_URL" in os.environ:
    configure(app, os.environ["AMQP_URL"], os.environ["QUEUE_TYPE"])
