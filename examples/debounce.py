"""Reindexes an article once after a burst of edits, with pika.

Start `python debounce.py work`, then `python debounce.py edit article-7 5`.
"""

import os
import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel

URL = os.environ.get("AMQP_URL", "amqp://guest:guest@localhost:5672")
QUEUE = "debounce.reindex"
QUIET_MS = 2_000
# An article that is edited without a pause is still reindexed this often.
LONGEST_WAIT_MS = 30_000


def work(channel: BlockingChannel) -> None:
    channel.basic_qos(prefetch_count=1)
    for delivery, _, body in channel.consume(QUEUE):
        assert delivery and delivery.delivery_tag and body
        print(f"reindexed {body.decode()}", flush=True)
        channel.basic_ack(delivery.delivery_tag)


def edit(channel: BlockingChannel, article: str, count: int) -> None:
    # Each message replaces the waiting one with its id, and starts the delay again.
    properties = pika.BasicProperties(headers={"x-dedup-id": article, "x-delay": QUIET_MS})
    for number in range(1, count + 1):
        channel.basic_publish("", QUEUE, f"{article} after edit {number}".encode(), properties)


def cancel(channel: BlockingChannel, article: str) -> None:
    properties = pika.BasicProperties(headers={"x-dedup-id": article, "x-dedup-cancel": True})
    channel.basic_publish("", QUEUE, b"", properties)


def main() -> None:
    with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
        channel = connection.channel()
        channel.queue_declare(
            QUEUE, durable=True, arguments={"x-dedup-mode": "replace", "x-dedup-delay-max": LONGEST_WAIT_MS}
        )
        channel.confirm_delivery()
        match sys.argv[1:]:
            case ["work"]:
                work(channel)
            case ["edit", article, count] if count.isdecimal():
                edit(channel, article, int(count))
            case ["cancel", article]:
                cancel(channel, article)
            case _:
                sys.exit("usage: debounce.py (work | edit ARTICLE COUNT | cancel ARTICLE)")


if __name__ == "__main__":
    main()
