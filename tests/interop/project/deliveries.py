"""The Celery app of test_celery_scale_out.py. Each run of a task appends a line to the file `RUNS`."""

import os
from pathlib import Path

from celery import Celery, Task
from errands import configure


def deliver(task: "Task[[str, int], None]", parcel: str, retries: int) -> None:
    with Path(os.environ["RUNS"]).open("a") as runs:
        runs.write(f"{parcel}/{task.request.retries}\n")
    if task.request.retries < retries:
        raise task.retry(countdown=1)


app = Celery("deliveries", set_as_current=False)
app.task(name="deliver", bind=True, ignore_result=True)(deliver)
configure(app, os.environ["AMQP_URL"], os.environ["QUEUE_TYPE"])
