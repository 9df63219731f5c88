"""Makes a program in which some queues are streams, so that one channel holds deliveries of both kinds."""

from . import values
from .generator import Generator
from .program import Program
from .values import Choice
from .wire import Fields, Typed

# RabbitMQ removes whole segments of 500 MB, so no limit is reached.
ARGUMENTS = {
    "x-max-age": Choice(["1h", "7D", "1Y"], ["7d", "0s", "1", "01s", "1h30m", 5]),
    "x-max-length-bytes": Choice([10**9], [-1, 2**63 - 1, Typed("I", 10**9)]),
    "x-stream-max-segment-size-bytes": Choice([10**8], [-1, 3 * 10**9 + 1]),
    "x-stream-filter-size-bytes": Choice([16, 255], [15, 256]),
    "x-initial-cluster-size": Choice([1, 3], [0, -1]),
    "x-queue-leader-locator": Choice(["client-local", "balanced"], ["other"]),
    "x-unknown": values.QUEUE_ARGUMENTS["x-unknown"],
}
OFFSET = Choice(
    ["first", "first", "last", "next", 0, 1, 2, 5, "1h", Typed("T", 1), Typed("T", 2**32)],
    [-1, 2**63 - 1, "1d", "1", "", "FIRST", True, values.VOID, *(Typed(kind, 1) for kind in "bBsuIid")],
)
FILTERS = {
    "x-stream-filter": Choice(["a", "b", ["a", "b"]], ["", 1, [], ["a", 1], values.VOID]),
    "x-stream-match-unfiltered": Choice([True, False], [1, "true"]),
}


def generate_streams(seed: int) -> Program:
    return _StreamGenerator(seed).program()


class _StreamGenerator(Generator):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._streams = self._queues[: self._random.randint(1, len(self._queues))]
        self._has_filters = self._chance(0.5)

    def _declare_queue(self, name: str) -> None:
        if (name in self._streams) == self._chance(self._oddness / 3):
            super()._declare_queue(name)
            return
        others = self._table(values.QUEUE_ARGUMENTS | values.CLASSIC_ARGUMENTS) if self._is_odd() else {}
        arguments = {**others, **self._table(ARGUMENTS), "x-queue-type": "stream"}
        odd_flags = self._flags(durable=0.7, exclusive=0.3, auto_delete=0.3)
        flags = odd_flags if self._is_odd() else {"durable": True}
        self._add("queue.declare", queue=name, **flags, arguments=arguments)

    def _publish(self, exchange: str | None = None, more_headers: Fields | None = None) -> None:
        headers = dict(more_headers or {})
        if self._has_filters and self._chance(0.7):
            headers["x-stream-filter-value"] = self._pick(Choice(["a", "b", "c"], [""]))
        if self._chance(0.1):
            headers["x-stream-offset"] = 7
        super()._publish(exchange, headers)

    def _consume(self) -> None:
        queue = self._queue()
        if (queue in self._streams) == self._chance(0.1):
            super()._consume()
            return
        if self._chance(0.9):
            self._add("basic.qos", prefetch_count=self._random.randint(1, 3))
        arguments = self._table(values.CONSUMER_ARGUMENTS) if self._is_odd() else {}
        if self._chance(0.85):
            arguments["x-stream-offset"] = self._pick(OFFSET)
        if self._has_filters:
            arguments |= {name: self._pick(choice) for name, choice in FILTERS.items() if self._chance(0.6)}
        flags = self._flags(no_ack=0.03, exclusive=0.1, nowait=0.05)
        self._add(
            "basic.consume", queue=queue, consumer_tag=f"c{len(self._steps)}", **flags, arguments=arguments
        )

    def _get(self) -> None:
        """A get from a stream closes the connection, so it is rare."""
        (super()._get if self._chance(0.3) else self._consume)()

    def _get_and_settle(self) -> None:
        (super()._get_and_settle if self._chance(0.3) else self._settle)()

    def _consume_rest(self, queue: str) -> None:
        if queue not in self._streams:
            super()._consume_rest(queue)
            return
        self._add("basic.qos", prefetch_count=1000)
        self._add("basic.consume", queue=queue, consumer_tag=queue, arguments={"x-stream-offset": "first"})
