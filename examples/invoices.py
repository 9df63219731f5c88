"""A Celery app that sends invoices, with retries and ETAs, at a rate that all workers share.

Start `celery --app invoices worker` a few times, then `python invoices.py 100`. A schedule in the
broker triggers `send_reminders`; README.md has the command.
"""

import os
import random
import sys
import time
from datetime import UTC, datetime, timedelta

from celery import Celery, Task
from kombu import Queue

# What the mail server allows. Celery's own `rate_limit` would hold per worker.
LIMITS = {"x-rate-limit": os.environ.get("MAIL_RATE", "20/s"), "x-rate-burst": 5}

# With several URLs separated by `;`, Celery moves to the next node when its own fails.
app = Celery("invoices", broker=os.environ.get("AMQP_URL", "amqp://guest:guest@localhost:5672"))
app.conf.update(
    # A task is submitted when the broker has confirmed it. Until then, keep trying.
    broker_transport_options={"confirm_publish": True},
    task_publish_retry_policy={"max_retries": None, "interval_start": 0.2, "interval_max": 1},
    # A task leaves the queue after it ran, so it can run twice but cannot be lost.
    task_acks_late=True,
    task_queues=[Queue("invoices", routing_key="invoices", queue_arguments=LIMITS)],
    task_default_queue="invoices",
    # The broker limits deliveries, so a worker should not collect tasks before it runs them.
    worker_prefetch_multiplier=1,
)


@app.task(autoretry_for=(TimeoutError,), max_retries=None, default_retry_delay=1)
def send_invoice(number: int) -> str:
    time.sleep(0.05)  # Stands for a mail server, which fails one time in ten.
    if random.random() < 0.1:
        raise TimeoutError("the mail server did not answer")
    return f"sent invoice {number}"


@app.task(bind=True)
def send_reminders(self: "Task[[], str]") -> str:
    # Every occurrence has the same task id. Its planned time tells it from the others.
    headers = self.request.headers or {}
    return f"sent the reminders of {headers['x-scheduled-at']}"


def submit(count: int) -> None:
    for number in range(count):
        # Every tenth invoice is due in five seconds.
        if number % 10 == 0:
            send_invoice.apply_async((number,), eta=datetime.now(UTC) + timedelta(seconds=5))
        else:
            send_invoice.delay(number)
    print(f"submitted {count} invoices")


if __name__ == "__main__":
    submit(int(sys.argv[1]))
