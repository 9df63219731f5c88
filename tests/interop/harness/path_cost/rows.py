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

FEATURES: dict[str, Fields] = {
    "groups": lambda number: {"group": str(number % GROUP_COUNT)},
    "dedup ids": lambda number: {"dedup_id": str(number)},
    "delays": lambda number: {"delay_ms": 600_000 + number},
    "TTLs": lambda number: {"ttl_ms": 600_000 + number},
}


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


def of_stream(row: Row) -> Row:
    def run(load: Load) -> None:
        load.request("DELETE", f"/api/v1/queues/{QUEUE}")
        load.request("PUT", f"/api/v1/queues/{QUEUE}", {"type": "stream"})
        row(load)

    return run


def reading(read: Row) -> Row:
    def run(load: Load) -> None:
        interfaces.publish_http(load)
        load.measure(lambda: read(load))

    return of_stream(run)


def with_features(interface: str, publish: Callable[..., None]) -> dict[str, Row]:
    """`publish` takes the fields of each message."""
    return {
        interface: publishing(partial(publish, fields=no_fields)),
        **{f"{interface}, {name}": publishing(partial(publish, fields=of)) for name, of in FEATURES.items()},
        f"{interface}, into a stream": of_stream(publishing(partial(publish, fields=no_fields))),
    }


def backlog(group_of: Callable[[int, int], int]) -> Row:
    """`group_of` takes the number of a message and the number of all."""

    def fill(load: Load) -> None:
        count = BACKLOG_BYTES // load.size.body_bytes
        interfaces.publish_http(load, lambda number: {"group": str(group_of(number, count))}, count)

    return consuming(interfaces.consume_http, fill)


def in_log_order(number: int, _: int) -> int:
    return number % GROUP_COUNT


def after_bursts(number: int, count: int) -> int:
    return number * GROUP_COUNT // count


def celery_headers(_: int) -> dict[str, Any]:
    return {f"header_{number}": f"value-{number:030}" for number in range(19)}


publish_celery: Row = partial(interfaces.publish_amqp, headers=celery_headers)

TABLES: dict[str, dict[str, Row]] = {
    "publish": {
        **with_features("AMQP", interfaces.publish_amqp_with),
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
        "AMQP 1.0": publishing(interfaces.publish_amqp1),
        **with_features("HTTP", interfaces.publish_http),
        **with_features("WebSocket", interfaces.publish_websocket),
        "line protocol": publishing(interfaces.publish_line),
        "publish --lines": publishing(interfaces.publish_lines),
    },
    "deliver and ack": {
        "AMQP": consuming(interfaces.consume_amqp),
        "AMQP, 19 headers": consuming(interfaces.consume_amqp, publish_celery),
        "AMQP, from a stream": reading(interfaces.read_amqp),
        "AMQP 1.0": consuming(interfaces.consume_amqp1, interfaces.publish_amqp1),
        "HTTP": consuming(interfaces.consume_http),
        "HTTP, 19 AMQP headers": consuming(interfaces.consume_http, publish_celery),
        "HTTP, groups in log order": backlog(in_log_order),
        "HTTP, groups after bursts": backlog(after_bursts),
        "server-sent events": consuming(interfaces.consume_events),
        "server-sent events, from a stream": reading(interfaces.read_events),
        "management API": consuming(interfaces.consume_management),
        "WebSocket": consuming(interfaces.consume_websocket),
        "line protocol": consuming(interfaces.consume_line),
        "consume into a file": consuming(interfaces.consume_into_file),
        "consume into a pipe": consuming(interfaces.consume_into_pipe),
        "read into a file": reading(interfaces.read_into_file),
    },
}
