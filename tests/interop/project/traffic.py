"""A pika publisher and a pika consumer of consecutive numbers. Neither reconnects or repeats anything."""

import threading
from typing import Any

import pika
from pika.channel import Channel
from pika.connection import Connection
from pika.spec import Basic

# Several publishes are unconfirmed at once, so that a failover could reorder them.
UNCONFIRMED_MAX = 50
# At most this many are published per tick, which leaves the cores to the cluster.
BURST = 5
TICK_S = 0.01


class Client(threading.Thread):
    """One connection with one channel. It runs until `stop`, or until something sets `error`."""

    def __init__(self, url: str) -> None:
        super().__init__(daemon=True)
        self.error: BaseException | None = None
        self.connection = pika.SelectConnection(
            pika.URLParameters(url),
            on_open_callback=self._on_connection,
            on_open_error_callback=self._on_closed,
            on_close_callback=self._on_closed,
        )

    def run(self) -> None:
        try:
            self.connection.ioloop.start()
        except Exception as error:
            self.error = error

    def stop(self) -> None:
        self.connection.ioloop.add_callback_threadsafe(self.connection.ioloop.stop)
        self.join()

    def begin(self, channel: Channel) -> None:
        raise NotImplementedError

    def _on_connection(self, connection: Connection) -> None:
        channel = connection.channel(on_open_callback=self.begin)
        channel.add_on_close_callback(self._on_closed)

    def _on_closed(self, _: object, reason: BaseException) -> None:
        self.error = self.error or reason


class Publisher(Client):
    def __init__(self, url: str, exchange: str) -> None:
        super().__init__(url)
        self.published_count = 0
        self.confirmed_count = 0
        self._exchange = exchange
        self._unconfirmed: set[int] = set()
        self._finishing = threading.Event()
        self._finished = threading.Event()

    def finish(self) -> bool:
        """Ends publishing. True once everything published is confirmed."""
        self._finishing.set()
        return self._finished.is_set() and self.confirmed_count == self.published_count

    def begin(self, channel: Channel) -> None:
        channel.confirm_delivery(self._on_confirm, callback=lambda _: self._tick(channel))

    def _tick(self, channel: Channel) -> None:
        if self._finishing.is_set():
            self._finished.set()
            return
        for _ in range(min(BURST, UNCONFIRMED_MAX - len(self._unconfirmed))):
            body = str(self.published_count).encode()
            channel.basic_publish(self._exchange, "", body, pika.BasicProperties(delivery_mode=2))
            self.published_count += 1
            self._unconfirmed.add(self.published_count)
        self.connection.ioloop.call_later(TICK_S, lambda: self._tick(channel))

    def _on_confirm(self, frame: "pika.frame.Method[Any]") -> None:
        ack = frame.method
        assert isinstance(ack, Basic.Ack), f"the broker sent {ack}"
        assert ack.delivery_tag in self._unconfirmed, f"{ack} confirms no outstanding publish"
        tags = {tag for tag in self._unconfirmed if ack.multiple and tag < ack.delivery_tag}
        self._unconfirmed -= tags | {ack.delivery_tag}
        self.confirmed_count = self.published_count - len(self._unconfirmed)


class Consumer(Client):
    """Expects 0, 1, 2 and so on. A number may come again only if it is marked as redelivered."""

    def __init__(self, url: str, queue: str) -> None:
        super().__init__(url)
        self.received_count = 0
        self._queue = queue

    def begin(self, channel: Channel) -> None:
        channel.basic_qos(prefetch_count=100)
        channel.add_on_cancel_callback(self._on_cancel)
        channel.basic_consume(self._queue, self._on_message)

    def _on_message(self, channel: Channel, delivery: Basic.Deliver, _: object, body: bytes) -> None:
        number = int(body)
        if number == self.received_count:
            self.received_count += 1
        else:
            is_repeat = number < self.received_count and delivery.redelivered
            assert is_repeat, f"expected {self.received_count}, got {number} in {delivery}"
        assert delivery.delivery_tag
        channel.basic_ack(delivery.delivery_tag)

    def _on_cancel(self, _: object) -> None:
        raise AssertionError("the broker cancelled the consumer")
