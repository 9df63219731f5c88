"""The parts of the differential test, without a broker."""

from harness import docs
from harness.differential import allowed, wire
from harness.differential.bursts import generate_bursts
from harness.differential.difference import Difference
from harness.differential.generator import generate
from harness.differential.program import Program, Step
from harness.differential.runner import Facts, Path
from harness.differential.shrinker import shrink
from harness.differential.values import BINARY, EVERY_TYPE

DECLARE = Step(0, 1, "queue.declare", {"queue": "q"})
PUBLISH = Step(0, 1, "basic.publish", {"routing_key": "q", "body": "m"})
GET = Step(0, 1, "basic.get", {"queue": "q"})
ERROR: Path = ("0.1", "error")
READY: Path = ("queue", "q", "messages")
MESSAGE: Path = ("0.1", "deliver", "get", 0)


def fails(program: Program, theirs: Facts, ours: Facts) -> bool:
    difference = allowed.without_ignored(Difference.between(program, theirs, ours))
    return bool(difference.paths) and not allowed.explaining(difference)


def test_the_table_in_the_docs_is_the_allow_list() -> None:
    is_current = docs.PAGE.read_text() == docs.page_with("differences", allowed.table())
    assert is_current, "run `tests/interop/run --write-differences`"


def test_a_refusal_fails_and_leniency_does_not() -> None:
    assert fails([DECLARE], {}, {ERROR: 406})
    assert fails([DECLARE], {ERROR: 406}, {ERROR: 541})
    assert not fails([DECLARE], {ERROR: 406}, {})
    # Using a locked queue, or deleting one that is not empty, is not leniency.
    assert fails([DECLARE, GET], {ERROR: 405}, {})
    assert fails([DECLARE, Step(0, 1, "queue.delete", {"queue": "q", "if_empty": True})], {ERROR: 406}, {})


def test_a_burst_fails_if_one_of_its_channels_differs() -> None:
    burst = [Step(0, channel, "queue.declare", {"queue": "q"}, burst=1) for channel in (1, 2)]
    other: Path = ("0.2", "error")
    assert not fails(burst, {ERROR: 404, other: 406}, {other: 406, ERROR: 404})
    assert fails(burst, {ERROR: 404, other: 406}, {ERROR: 404})
    assert fails(burst, {ERROR: 404, other: 406}, {ERROR: 406, other: 404})


def test_a_lost_extra_or_changed_message_fails() -> None:
    body, header = (*MESSAGE, "body"), (*MESSAGE, "properties", "headers", "h")
    assert not fails([DECLARE, PUBLISH], {READY: 1}, {READY: 1})
    assert fails([DECLARE, PUBLISH], {READY: 1}, {READY: 0})
    assert fails([DECLARE, PUBLISH], {READY: 1}, {READY: 2})
    assert fails([DECLARE, PUBLISH, GET], {body: "m"}, {})
    assert fails([DECLARE, PUBLISH, GET], {header: 1}, {header: True})
    assert fails(
        [DECLARE, PUBLISH, GET], {(*MESSAGE, "redelivered"): False}, {(*MESSAGE, "redelivered"): True}
    )


def test_a_hash_exchange_may_choose_another_queue_but_not_none() -> None:
    program = [
        Step(0, 1, "exchange.declare", {"exchange": "x", "type": "x-modulus-hash"}),
        *(Step(0, 1, "queue.bind", {"queue": queue, "exchange": "x"}) for queue in "qr"),
        Step(0, 1, "basic.publish", {"exchange": "x", "body": "m"}),
    ]
    other: Path = ("queue", "r", "messages")
    assert not fails(program, {READY: 1, other: 0}, {READY: 0, other: 1})
    assert fails(program, {READY: 1, other: 0}, {READY: 0, other: 0})


def test_shrinking_leaves_only_the_cause() -> None:
    def has_cause(program: Program) -> bool:
        return GET in program and any(
            "h" in step.properties.get("headers", {}) for step in program[: program.index(GET)]
        )

    properties = {"priority": 1, "headers": {"h": 1, "i": 2}}
    publish = Step(0, 1, "basic.publish", {"body": "m", "mandatory": True, "properties": properties})
    program = [*[DECLARE] * 9, publish, *[PUBLISH] * 9, GET, DECLARE]
    smallest = Step(0, 1, "basic.publish", {"body": "m", "properties": {"headers": {"h": 1}}})
    assert shrink(program, has_cause) == [smallest, GET]


def test_a_seed_determines_its_program() -> None:
    assert generate(7) == generate(7) != generate(8)
    assert generate_bursts(7) == generate_bursts(7) != generate_bursts(8)


def test_properties_of_every_type_survive_encoding() -> None:
    properties = {"correlation_id": BINARY, "headers": {"all": EVERY_TYPE}, "priority": 0}
    frames = b"".join(wire.encode(1, "basic.publish", {"properties": properties}))
    method_frame = b"\1\0\1\0\0\0\x09" + b"\0\x3c\0\x28\0\0\0\0\0" + b"\xce"
    assert frames.startswith(method_frame)
    assert wire.decode_header(frames[len(method_frame) + 7 : -1]) == (0, properties)
