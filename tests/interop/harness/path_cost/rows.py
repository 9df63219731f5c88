"""The paths that are measured. The first of each table is its plain path."""

from collections.abc import Callable
from functools import partial
from typing import Any

from pika import spec

from ..process import HarnessError, wait_for
from . import interfaces
from .amqp import Amqp
from .interfaces import Fields, no_fields
from .load import QUEUE, Load

Row = Callable[[Load], None]

BINDING_COUNT = 2_000
GROUP_COUNT = 100
# The bytes of a backlog, which are several times those of the log's cache.
BACKLOG_BYTES = 100 << 20


def publishing(publish: Row) -> Row:
    def run(load: Load) -> None:
        load.measure(lambda: publish(load))
        if (count := load.count("published")) != load.size.count:
            raise HarnessError(f"{count} of {load.size.count} messages were published")

    return run


def routing(kind: str, binding: Callable[[int], dict[str, Any]], headers: Fields = no_fields) -> Row:
    """Every binding leads to the same queue."""

    def run(load: Load) -> None:
        bindings = (binding(number) for number in range(BINDING_COUNT))
        Amqp(load.node.amqp_port).call(
            spec.Exchange.Declare(exchange="router", type=kind),
            *(spec.Queue.Bind(queue=QUEUE, exchange="router", **fields) for fields in bindings),
        )
        publishing(partial(interfaces.publish_amqp, headers=headers, exchange="router"))(load)

    return run


def consuming(consume: Row, fill: Row = interfaces.publish_http) -> Row:
    def run(load: Load) -> None:
        def work() -> None:
            consume(load)
            wait_for("the acks", lambda: load.count("acked") == load.size.count)

        fill(load)
        load.measure(work)

    return run


def with_fields(fields: Fields) -> Row:
    return publishing(partial(interfaces.publish_http, fields=fields))


def backlog(group_of: Callable[[int, int], int]) -> Row:
    """`group_of` takes the number of a message and the number of all."""

    def fill(load: Load) -> None:
        count = BACKLOG_BYTES // load.size.body_bytes
        interfaces.publish_http(load, lambda number: {"group": str(group_of(number, count))}, count)

    return consuming(interfaces.consume_http, fill)


def celery_headers(_: int) -> dict[str, Any]:
    return {f"header_{number}": f"value-{number:030}" for number in range(19)}


publish_celery: Row = partial(interfaces.publish_amqp, headers=celery_headers)

TABLES: dict[str, dict[str, Row]] = {
    "publish": {
        "AMQP": publishing(interfaces.publish_amqp),
        "AMQP, 19 headers": publishing(publish_celery),
        "AMQP, topic bindings": routing(
            "topic", lambda number: {"routing_key": f"{number}.*" if number else QUEUE}
        ),
        "AMQP, header bindings": routing(
            "headers",
            lambda number: {"arguments": {"x-match": "all", "app": "shop", "tenant": str(number)}},
            lambda number: {"app": "shop", "tenant": str(number % BINDING_COUNT)},
        ),
        "AMQP, hash bindings": routing("x-consistent-hash", lambda number: {"routing_key": str(number + 1)}),
        "HTTP": with_fields(no_fields),
        "HTTP, groups": with_fields(lambda number: {"group": str(number % GROUP_COUNT)}),
        "HTTP, dedup ids": with_fields(lambda number: {"dedup_id": str(number)}),
        "HTTP, delays": with_fields(lambda number: {"delay_ms": 600_000 + number}),
        "HTTP, TTLs": with_fields(lambda number: {"ttl_ms": 600_000 + number}),
        "WebSocket": publishing(interfaces.publish_websocket),
        "line protocol": publishing(interfaces.publish_line),
        "publish --lines": publishing(interfaces.publish_lines),
    },
    "deliver and ack": {
        "AMQP": consuming(interfaces.consume_amqp),
        "AMQP, 19 headers": consuming(interfaces.consume_amqp, publish_celery),
        "HTTP": consuming(interfaces.consume_http),
        "HTTP, groups in log order": backlog(lambda number, _: number % GROUP_COUNT),
        "HTTP, groups after bursts": backlog(lambda number, count: number * GROUP_COUNT // count),
        "server-sent events": consuming(interfaces.consume_events),
        "management API": consuming(interfaces.consume_management),
        "WebSocket": consuming(interfaces.consume_websocket),
        "line protocol": consuming(interfaces.consume_line),
        "consume into a file": consuming(interfaces.consume_into_file),
        "consume into a pipe": consuming(interfaces.consume_into_pipe),
    },
}
