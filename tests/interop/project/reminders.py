"""The Celery app of test_celery_crashes.py. `QUEUE_ARGUMENTS` is JSON."""

import json
import os

from celery import Celery
from kombu import Queue

app = Celery("reminders", broker=os.environ["AMQP_URL"])
app.conf.update(
    broker_transport_options={"confirm_publish": True},
    task_acks_late=True,
    task_queues=[Queue("celery", queue_arguments=json.loads(os.environ["QUEUE_ARGUMENTS"]))],
)


@app.task(name="remind")
def remind(number: int) -> str:
    return f"reminder {number}"
