"""Scatters numbers to competing workers and gathers their squares, with pika.

Start `python pipeline.py work` a few times, then `python pipeline.py run 100`.
"""

import os
import sys
import time

import pika
from pika.adapters.blocking_connection import BlockingChannel

URL = os.environ.get("AMQP_URL", "amqp://guest:guest@localhost:5672")
NUMBERS = "pipeline.numbers"


def work(channel: BlockingChannel) -> None:
    # A small prefetch leaves the rest of the queue to the other workers.
    channel.basic_qos(prefetch_count=4)
    for delivery, request, body in channel.consume(NUMBERS):
        assert delivery and delivery.delivery_tag and request and body
        number = int(body)
        time.sleep(0.02)  # Stands for real work.
        reply = pika.BasicProperties(correlation_id=request.correlation_id)
        channel.basic_publish("", str(request.reply_to), str(number * number).encode(), reply)
        # Ack last: if this worker dies earlier, another one gets the number.
        channel.basic_ack(delivery.delivery_tag)
        print(f"squared {number}", flush=True)


def run(channel: BlockingChannel, count: int) -> None:
    replies = str(channel.queue_declare("", exclusive=True).method.queue)
    for number in range(count):
        request = pika.BasicProperties(delivery_mode=2, reply_to=replies, correlation_id=str(number))
        channel.basic_publish("", NUMBERS, str(number).encode(), request, mandatory=True)

    # Delivery is at least once, so a number can be answered twice. The key drops the repeat.
    squares: dict[int, int] = {}
    for _, reply, body in channel.consume(replies, auto_ack=True):
        assert reply and reply.correlation_id and body
        squares[int(reply.correlation_id)] = int(body)
        if len(squares) == count:
            break
    print(f"the sum of {count} squares is {sum(squares.values())}")


def main() -> None:
    with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
        channel = connection.channel()
        channel.queue_declare(NUMBERS, durable=True)
        # From here on, basic_publish returns when the broker has the message.
        channel.confirm_delivery()
        match sys.argv[1:]:
            case ["work"]:
                work(channel)
            case ["run", count] if count.isdecimal() and int(count) > 0:
                run(channel, int(count))
            case _:
                sys.exit("usage: pipeline.py work | pipeline.py run COUNT")


if __name__ == "__main__":
    main()
