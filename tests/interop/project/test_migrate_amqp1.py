"""`quorate migrate` moves each message as it was published, over either version of AMQP."""

import signal
import uuid
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pika
import pytest
from amqp1_client import Client, data
from migration import (
    OVERSIZED,
    PORT,
    QUORUM,
    STREAM,
    Arguments,
    Brokers,
    limit_of,
    numbered,
    ready,
    running_brokers,
    take_all,
)
from proton import Message

from harness import rabbitmq
from harness.process import wait_for, wait_for_count

TENANT = uuid.UUID(int=7)
# RabbitMQ drops this header for a consumer of 1.0.
BASIC = pika.BasicProperties(headers={"limits": [1, {"soft": 2}]}, delivery_mode=2)
# And it ends the session at this one.
PRICED = pika.BasicProperties(headers={"price": Decimal("1.5")}, delivery_mode=2)
FIRST: dict[str, Any] = {"rabbitmq:stream-offset-spec": "first"}


@pytest.fixture(scope="module")
def both() -> Iterator[Brokers]:
    with running_brokers("amqp1", rabbitmq.install()) as brokers:
        yield brokers


@pytest.fixture
def brokers(both: Brokers, request: pytest.FixtureRequest) -> Brokers:
    return both.in_vhost_of(request)


@pytest.mark.parametrize(
    ("queue", "arguments"),
    [
        ("classic", {}),
        ("quorum", QUORUM | limit_of(4)),
        ("unlimited", QUORUM | limit_of(-1)),
        ("single", QUORUM | {"x-single-active-consumer": True}),
    ],
)
def test_a_mixed_queue_keeps_its_order(brokers: Brokers, queue: str, arguments: Arguments) -> None:
    brokers.fill(queue, [], arguments)
    is_native = [number % 7 in (0, 1, 4) for number in range(200)]
    with brokers.there() as channel, client(brokers, PORT) as there:
        channel.confirm_delivery()
        sender = there.sender(f"/queues/{queue}")
        for number, body in enumerate(numbered(range(200))):
            if is_native[number]:
                sender.publish(native(body))
            else:
                channel.basic_publish("", queue, body, BASIC)
    # A quorum queue keeps returned messages in a list of their own.
    with client(brokers, PORT) as there:
        assert len(there.receiver(f"/queues/{queue}").drain(50)) == 50

    assert "may have converted" not in brokers.migrate(f"--queue={queue}")
    with brokers.here() as channel, client(brokers) as here:
        receiver = here.receiver(f"/queues/{queue}")
        for number, body in enumerate(numbered(range(200))):
            if is_native[number]:
                (received,) = receiver.drain(1)
                assert bare(received.encoded) == bare(native(body).encode())
                assert "x-delivery-count" not in received.message.annotations
            else:
                assert channel.basic_get(queue)[1:] == (BASIC, body)


def test_a_binary_that_is_utf_8_stays_a_binary_and_a_text_a_text(brokers: Brokers) -> None:
    brokers.fill("jobs", [], QUORUM)
    values: dict[str, Any] = {"binary": b"abc", "text": "abc"}
    with client(brokers, PORT) as there:
        there.sender("/queues/jobs").publish(data(b"job", properties=values))
    brokers.migrate()
    with client(brokers) as here:
        assert here.receiver("/queues/jobs").receive().message.properties == values


def test_a_message_whose_version_no_read_tells_stays(brokers: Brokers) -> None:
    brokers.fill("jobs", [], QUORUM)
    with brokers.there() as channel, client(brokers, PORT) as there:
        channel.confirm_delivery()
        typed = pika.BasicProperties(type="amqp-1.0", headers=BASIC.headers, delivery_mode=2)
        channel.basic_publish("", "jobs", b"\0\x53\x77\xa1\x02hi", typed)
        channel.basic_publish("", "jobs", b"basic", BASIC)
        # Only its first delivery shows that its publisher has set this annotation.
        there.sender("/queues/jobs").publish(data(b"annotated", {"x-tenant": TENANT}))
    assert "no read tells" in brokers.migrate(code=1)
    assert brokers.bodies_here("jobs") == [b"basic", b"annotated"]
    brokers.migrate("--published-over=0-9-1")
    with brokers.here() as channel:
        assert [properties.headers for _, properties, _ in take_all(channel, "jobs")] == [BASIC.headers]


def test_a_stream_keeps_the_properties_of_amqp_1(brokers: Brokers) -> None:
    brokers.fill("events", [b"basic"], STREAM)
    messages = [native(b"data"), Message("value", subject="text")]
    for message in messages:
        with client(brokers, PORT) as there:
            there.sender("/queues/events").publish(message)
        brokers.migrate()
    assert "moved 0 messages" in brokers.migrate()
    with client(brokers) as here:
        receiver = here.receiver("/queues/events", filters=FIRST)
        assert receiver.receive().body == b"basic"
        assert [bare(receiver.receive().encoded) for _ in messages] == [bare(it.encode()) for it in messages]


def test_more_rounds_than_rabbitmq_has_handles(brokers: Brokers) -> None:
    brokers.fill("jobs", [])
    with client(brokers, PORT) as there:
        bodies = numbered(range(600))
        there.sender("/queues/jobs").publish(*(native(it) if int(it) % 2 else data(it) for it in bodies))
    brokers.migrate()
    assert brokers.bodies_here("jobs") == bodies


@pytest.mark.parametrize("queue", ["decimal", "typed", "reply"])
def test_what_rabbitmq_cannot_convert_stops_its_queue(brokers: Brokers, queue: str) -> None:
    not_text: Any = b"caf\xe9"
    odd = {
        "decimal": PRICED,
        "typed": pika.BasicProperties(type="amqp-1.0", delivery_mode=2),
        "reply": pika.BasicProperties(reply_to=not_text, delivery_mode=2),
    }[queue]
    expected = [(odd if number % 9 == 4 else BASIC, b"%d" % number) for number in range(100)]
    brokers.fill(queue, [], QUORUM | limit_of(3))
    with brokers.there() as channel:
        channel.confirm_delivery()
        for properties, body in expected:
            channel.basic_publish("", queue, body, properties)
    assert "--published-over 0-9-1" in brokers.migrate(f"--queue={queue}", code=1)
    brokers.migrate(f"--queue={queue}", "--published-over=0-9-1")
    with brokers.here() as channel:
        assert [(properties, body) for _, properties, body in take_all(channel, queue)] == expected


@pytest.mark.parametrize(("queue", "used"), [("few", 1), ("none", 3)])
def test_a_message_that_is_short_of_attempts_stops_its_queue(brokers: Brokers, queue: str, used: int) -> None:
    brokers.fill(queue, numbered(range(5)), QUORUM | limit_of(3))
    use_attempts(brokers, queue, used)
    output = brokers.migrate(f"--queue={queue}", code=1)
    assert "too few attempts left" in output
    assert ("1 message had no attempt left" in output) == (queue == "none")
    brokers.migrate(f"--queue={queue}", "--published-over=0-9-1")
    assert brokers.bodies_here(queue) == numbered(range(5))


def test_a_message_that_a_failed_conversion_drops_fails_the_run(brokers: Brokers) -> None:
    brokers.fill("jobs", [], QUORUM | limit_of(2))
    with brokers.there() as channel:
        channel.confirm_delivery()
        channel.basic_publish("", "jobs", b"priced", PRICED)
    brokers.fill("jobs", numbered(range(5)), QUORUM | limit_of(2))
    use_attempts(brokers, "jobs", 2)
    assert "may have dropped" in brokers.migrate(code=3)


def test_a_message_that_stays_stops_a_single_active_consumer(brokers: Brokers) -> None:
    brokers.fill("jobs", [], QUORUM | {"x-single-active-consumer": True})
    with client(brokers, PORT) as there:
        there.sender("/queues/jobs").publish(native(OVERSIZED), data(b"behind"))
    assert "the messages behind one of AMQP 1.0" in brokers.migrate(code=1)
    with client(brokers, PORT) as there:
        assert [it.message.first_acquirer for it in there.receiver("/queues/jobs").drain()] == [False, True]


def test_an_oversized_message_stays_as_it_was_published(brokers: Brokers) -> None:
    brokers.fill("jobs", [], QUORUM | limit_of(3))
    with brokers.there() as channel, client(brokers, PORT) as there:
        channel.confirm_delivery()
        channel.basic_publish("", "jobs", OVERSIZED, BASIC)
        there.sender("/queues/jobs").publish(native(OVERSIZED), native(b"behind"))
    for _ in range(4):
        assert "left on RabbitMQ: 2" in brokers.migrate(code=1)
    assert brokers.bodies_here("jobs") == [b"behind"]
    with client(brokers, PORT) as there:
        subjects = [it.message.subject for it in there.receiver("/queues/jobs").drain()]
    assert sorted(subjects, key=bool) == [None, "order.created"]


@pytest.mark.parametrize("queue", ["unreturnable", "temporary"])
def test_a_queue_that_cannot_be_read_twice_needs_its_version(brokers: Brokers, queue: str) -> None:
    is_temporary = queue == "temporary"
    brokers.fill(queue, [b"job"], {} if is_temporary else QUORUM | limit_of(1), auto_delete=is_temporary)
    assert "--published-over" in brokers.migrate(f"--queue={queue}", "--dry-run", code=1)
    output = brokers.migrate(f"--queue={queue}", code=1)
    assert "--published-over" in output and "left on RabbitMQ: 1" in output
    brokers.migrate(f"--queue={queue}", "--published-over=0-9-1")
    assert brokers.bodies_here(queue) == [b"job"]


def test_the_wrong_version_uses_one_attempt(brokers: Brokers) -> None:
    brokers.fill("jobs", [], QUORUM | limit_of(1))
    with client(brokers, PORT) as there:
        there.sender("/queues/jobs").publish(native(b"job"))
    with brokers.start("--follow", "--published-over=0-9-1") as process:
        wait_for("the failure", lambda: "is given up" in process.output())
        brokers.fill("later", [b""])
        wait_for("a later listing", lambda: brokers.count_here("later") == 1)
        process.stop(signal.SIGINT, grace_s=60)
        assert process.status() == 1
    with brokers.there() as channel:
        assert ready(channel, "jobs") == 1
    brokers.migrate("--published-over=1.0")
    assert brokers.bodies_here("jobs") == [b"job"]


def test_a_queue_is_left_to_its_consumers_until_they_stop(brokers: Brokers) -> None:
    brokers.fill("jobs", numbered(range(100)), QUORUM)
    with brokers.there() as channel:
        channel.basic_qos(prefetch_count=5)
        channel.basic_consume("jobs", lambda *_: None)
        with brokers.start("--follow") as process:
            wait_for("the notice", lambda: "is left to its consumers" in process.output())
            assert brokers.count_here("jobs") == 0
            channel.close()
            wait_for("the move", lambda: brokers.count_here("jobs") == 100)
    assert brokers.bodies_here("jobs") == numbered(range(100))


def test_only_follow_moves_a_quorum_queue_that_lacks_room(brokers: Brokers) -> None:
    brokers.fill("jobs", numbered(range(30)), QUORUM | limit_of(4))
    with client(brokers, PORT) as there:
        there.receiver("/queues/jobs").drain()
    brokers.migrate("--no-messages")
    brokers.quorate("queue", "update", "jobs", "--max-length=5")
    assert "it has room for 5 of 30" in brokers.migrate("--no-definitions", code=1)
    moved: list[bytes] = []
    with brokers.start("--follow", "--no-definitions") as process:
        while len(moved) < 30:
            wait_for("more", lambda: brokers.count_here("jobs"))
            moved += brokers.bodies_here("jobs")
        process.stop(signal.SIGINT, grace_s=60)
        assert "may have converted" not in process.output()
    assert moved == numbered(range(30))


def test_a_queue_that_follow_finds_keeps_counting_nacks(brokers: Brokers) -> None:
    with brokers.start("--follow") as process:
        wait_for("the start", lambda: "following" in process.output())
        brokers.fill("jobs", [b""], QUORUM)
        wait_for("the move", lambda: brokers.count_here("jobs") == 1)
    with brokers.here() as channel:
        channel.basic_get("jobs")
        channel.basic_nack(1)
        wait_for("its return", lambda: ready(channel, "jobs"))
        _, properties, _ = channel.basic_get("jobs")
        assert properties and (properties.headers or {})["x-delivery-count"] == 1


def test_a_stream_keeps_an_id_that_is_not_text(brokers: Brokers) -> None:
    not_text: Any = b"\xff\xfe"
    brokers.fill("events", [b"first"], STREAM)
    with brokers.there() as channel:
        channel.confirm_delivery()
        channel.basic_publish("", "events", b"odd", pika.BasicProperties(correlation_id=not_text))
    assert "moved 2 messages" in brokers.migrate()
    with brokers.here() as channel:
        channel.basic_qos(prefetch_count=1)
        _, properties, _ = next(channel.consume("events", arguments={"x-stream-offset": 1}))
        assert properties and properties.correlation_id == not_text


def test_a_large_backlog_of_amqp_1_is_read_once(brokers: Brokers) -> None:
    # A second read would stop such a queue.
    brokers.fill("jobs", [], QUORUM | limit_of(2))
    with client(brokers, PORT) as there:
        sender = there.sender("/queues/jobs")
        for body in numbered(range(2999)):
            sender.send(native(body))
        sender.publish(native(b"02999"))
    brokers.migrate()
    assert brokers.bodies_here("jobs") == numbered(range(3000))


def use_attempts(brokers: Brokers, queue: str, count: int) -> None:
    """Of the queue's first message."""
    for _ in range(count):
        with brokers.there() as channel:
            backlog = ready(channel, queue)
            channel.basic_get(queue)
            channel.basic_reject(1)
            wait_for_count("its return", lambda: ready(channel, queue), backlog)


def client(brokers: Brokers, port: int | None = None) -> Client:
    return Client(port or brokers.cluster.nodes[0].amqp_port, hostname=f"vhost:{brokers.vhost}")


def native(body: bytes) -> Message:
    return data(body, subject="order.created", group_sequence=3, properties={"tenant": TENANT})


def bare(encoded: bytes) -> bytes:
    """The sections from the properties on."""
    return encoded[encoded.index(b"\0\x53\x73") :]
