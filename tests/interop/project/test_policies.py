"""Policies and topic permissions have the same effects on RabbitMQ and on Quorate: each test runs on both."""

import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import ChannelClosedByBroker, NackError

from harness.broker import HOST
from harness.management import Management
from harness.process import HarnessError, wait_for

Keys = Mapping[str, object]
# Of one key: as an argument, in a policy and in an operator policy. None leaves it out.
Values = tuple[object, object, object]
Action = Callable[[BlockingChannel], object]
BODY_BYTES = 1000
SHORT_MS = 100
LONG_MS = 3_600_000
# Above RabbitMQ's default limit of 20, so it stands for "no limit".
DELIVERIES_MAX = 25
OPERATOR = "operator-policies"
KINDS = ("classic", "quorum")
TO_DEAD = {"dead-letter-exchange": "dead"}
both_kinds = pytest.mark.parametrize("kind", KINDS)
each_source_shortest = pytest.mark.parametrize(
    "values",
    [(SHORT_MS, LONG_MS, LONG_MS), (LONG_MS, SHORT_MS, LONG_MS), (LONG_MS, LONG_MS, SHORT_MS)],
    ids=str,
)


class Vhost:
    """A new vhost. The queue under test is `q`, and its messages are numbered."""

    def __init__(self, api: Management) -> None:
        self.api = api
        self.name = uuid.uuid4().hex
        api.put(f"vhosts/{self.name}")
        self.connection = self.connect(api)
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()

    def connect(self, login: Management) -> pika.BlockingConnection:
        url = f"amqp://{login.user}:{login.password}@{HOST}:{login.amqp_port}/{self.name}"
        return pika.BlockingConnection(pika.URLParameters(url))

    def policy(self, keys: Keys, path: str = "policies", name: str = "p", **fields: object) -> None:
        body = {"pattern": "^q$", "apply-to": fields.pop("to", "queues"), "definition": keys, **fields}
        self.api.put(f"{path}/{self.name}/{name}", **body)

    def clear(self, path: str = "policies", name: str = "p") -> None:
        self.api.delete(f"{path}/{self.name}/{name}")

    def declare(self, kind: str, keys: Keys | None = None, queue: str = "q") -> None:
        self.channel.queue_declare(queue, durable=True, arguments=arguments(kind, keys or {}))

    def contest(self, kind: str, key: str, values: Values, others: Keys) -> None:
        """Declares `q` with competing values of `key`, and `others` as further arguments."""
        for path, value in zip(("policies", OPERATOR), values[1:], strict=True):
            if value is not None:
                self.policy({key: value}, path)
        self.declare(kind, others if values[0] is None else {**others, key: values[0]})

    def sink(self, name: str) -> None:
        """A fanout exchange, and a queue of the same name that is bound to it."""
        self.channel.exchange_declare(name, "fanout")
        self.declare("classic", queue=name)
        self.channel.queue_bind(name, name)

    def publish(self, digits: str, queue: str = "q") -> None:
        for digit in digits:
            with suppress(NackError):
                self.channel.basic_publish("", queue, digit.encode().ljust(BODY_BYTES))

    def count(self, queue: str = "q") -> int | None:
        return self.channel.queue_declare(queue, passive=True).method.message_count

    def drain(self, queue: str = "q") -> str:
        bodies = iter(lambda: self.channel.basic_get(queue, auto_ack=True)[2] or b"", b"")
        return "".join(body.decode().strip() for body in bodies)

    def reject(self, requeue: bool) -> bool:
        """Whether `q` had a message."""
        if method := self.channel.basic_get("q")[0]:
            self.channel.basic_reject(method.delivery_tag or 0, requeue)
        return method is not None

    def outlast(self, ttl_ms: int) -> None:
        """Waits until the broker has expired a message with a longer TTL."""
        self.declare("classic", {"message-ttl": ttl_ms + 500}, "clock")
        self.publish("1", "clock")
        expect(0, lambda: self.count("clock"))

    def shown(self, queue: str = "q") -> tuple[object, ...]:
        view = self.api.get(f"queues/{self.name}/{queue}")
        return view.get("policy"), view.get("operator_policy"), view.get("effective_policy_definition")


def arguments(kind: str, keys: Keys) -> dict[str, object]:
    return {"x-queue-type": kind, **{f"x-{key}": value for key, value in keys.items()}}


def expect(expected: object, observe: Callable[[], object]) -> None:
    with suppress(HarnessError):
        wait_for("the effect", lambda: observe() == expected, timeout_s=10)
    assert observe() == expected


def reply_code(connection: pika.BlockingConnection, action: Action) -> int:
    try:
        with connection.channel() as channel:
            channel.confirm_delivery()
            action(channel)
    except ChannelClosedByBroker as error:
        return error.reply_code
    return 200


@pytest.fixture
def vhost(api: Management) -> Iterator[Vhost]:
    vhost = Vhost(api)
    with vhost.connection:
        yield vhost
    api.delete(f"vhosts/{vhost.name}")


def test_only_the_highest_priority_applies(vhost: Vhost) -> None:
    vhost.declare("classic")
    vhost.policy({"max-length": 1, "message-ttl": LONG_MS}, name="a", priority=-1)
    vhost.policy({"max-length": 3}, name="b", priority=2)
    vhost.policy({"max-length": 2}, name="c", priority=1)
    vhost.policy({"expires": LONG_MS}, OPERATOR, "d", priority=1)
    vhost.policy({"max-length": 1}, OPERATOR, "e")
    expect(("b", "d", {"max-length": 3, "expires": LONG_MS}), vhost.shown)
    vhost.clear(name="b")
    vhost.publish("12345")
    assert vhost.drain() == "45"


@both_kinds
def test_apply_to_selects_the_queue_type(vhost: Vhost, kind: str) -> None:
    vhost.declare(kind)
    kept = {}
    for to in ("all", "exchanges", "queues", "streams", "classic_queues", "quorum_queues"):
        vhost.policy({"max-length": 1}, to=to)
        vhost.publish("12")
        kept[to] = vhost.drain()
    assert kept == {to: "2" if to in ("all", "queues", f"{kind}_queues") else "12" for to in kept}


def test_a_pattern_is_not_anchored_and_may_look_ahead(vhost: Vhost) -> None:
    vhost.policy({"max-length": 1}, pattern=r"jobs\.(?!dead)")
    for queue, kept in {"my.jobs.new": "2", "my.jobs.dead": "12", "JOBS.new": "12"}.items():
        vhost.declare("classic", queue=queue)
        vhost.publish("12", queue)
        assert vhost.drain(queue) == kept, queue


@both_kinds
def test_a_policy_with_a_key_of_another_queue_type_is_passed_over(vhost: Vhost, kind: str) -> None:
    keys = {
        "delivery-limit": 5,
        "dead-letter-strategy": "at-most-once",
        "target-group-size": 3,
        "queue-mode": "lazy",
        "queue-version": 2,
        "queue-leader-locator": "balanced",
        "queue-master-locator": "client-local",
        "max-in-memory-length": 5,
        "consumer-timeout": LONG_MS,
        "alternate-exchange": "other",
        "max-age": "1D",
    }
    vhost.declare(kind)
    vhost.policy({"max-length": 2}, name="fallback", priority=-1)
    kept = {}
    for key, value in keys.items():
        vhost.policy({"max-length": 1, key: value})
        vhost.publish("123")
        kept[key] = vhost.drain()
    unsupported = {
        "classic": {
            "delivery-limit",
            "dead-letter-strategy",
            "target-group-size",
            "max-in-memory-length",
            "max-age",
        },
        "quorum": {"queue-mode", "queue-master-locator", "max-age"},
    }[kind]
    assert kept == {key: "23" if key in unsupported else "3" for key in keys}


@both_kinds
@pytest.mark.parametrize(
    ("key", "values"),
    [
        (key, values)
        for key, two, three, four in [("max-length", 2, 3, 4), ("max-length-bytes", 2500, 3500, 4500)]
        for values in [(two, three, four), (three, two, four), (three, four, two), (None, None, two)]
    ],
    ids=str,
)
def test_the_smallest_length_wins(vhost: Vhost, kind: str, key: str, values: Values) -> None:
    vhost.contest(kind, key, values, {})
    vhost.publish("12345")
    assert vhost.drain() == "45"


@both_kinds
@each_source_shortest
def test_the_shortest_ttl_wins(vhost: Vhost, kind: str, values: Values) -> None:
    vhost.sink("dead")
    vhost.contest(kind, "message-ttl", values, TO_DEAD)
    vhost.publish("1")
    expect(1, lambda: vhost.count("dead"))


@both_kinds
@each_source_shortest
def test_the_shortest_expiry_wins(vhost: Vhost, kind: str, values: Values) -> None:
    vhost.contest(kind, "expires", values, {})
    expect(0, lambda: vhost.api.get(f"queues/{vhost.name}?page=1")["total_count"])


@pytest.mark.parametrize(
    ("kind", "values", "first"),
    [
        *((kind, (None, "reject-publish", None), "1") for kind in KINDS),
        ("classic", ("drop-head", "reject-publish", None), "4"),
        ("classic", ("reject-publish", "drop-head", None), "1"),
        ("quorum", ("drop-head", "reject-publish", None), "1"),
        ("quorum", ("reject-publish", "drop-head", None), "4"),
        ("classic", (None, "reject-publish-dlx", None), "1"),
        ("quorum", (None, "reject-publish-dlx", None), "4"),
        *((kind, (None, "drop-head", "reject-publish"), "1") for kind in KINDS),
        *((kind, (None, "reject-publish", "drop-head"), "4") for kind in KINDS),
    ],
    ids=str,
)
def test_overflow(vhost: Vhost, kind: str, values: Values, first: str) -> None:
    vhost.contest(kind, "overflow", values, {"max-length": 2})
    vhost.publish("12345")
    # Only the head is compared, because RabbitMQ's quorum queues reject late.
    assert vhost.drain()[0] == first


@both_kinds
@pytest.mark.parametrize(
    ("declared", "target", "key"),
    [
        ({}, "other", "policy"),
        (TO_DEAD, "dead", "policy"),
        ({**TO_DEAD, "dead-letter-routing-key": "argument"}, "dead", "argument"),
    ],
)
def test_each_dead_letter_argument_wins(
    vhost: Vhost, kind: str, declared: Keys, target: str, key: str
) -> None:
    vhost.sink(target)
    vhost.declare(kind, declared)
    vhost.publish("1")
    vhost.policy({"dead-letter-exchange": "other", "dead-letter-routing-key": "policy"})
    assert vhost.reject(requeue=False)
    expect(1, lambda: vhost.count(target))
    method = vhost.channel.basic_get(target)[0]
    assert method and method.routing_key == key


@pytest.mark.parametrize(
    ("values", "deliveries"),
    [
        *((values, 2) for values in [(1, 2, 3), (2, 1, 3), (2, 3, 1)]),
        *((values, 2) for values in [(-1, 1, None), (1, -1, None), (None, -1, 1), (None, 1, -1)]),
        ((None, None, None), 21),
        ((None, 22, None), 23),
        ((None, -1, None), DELIVERIES_MAX),
    ],
    ids=str,
)
def test_delivery_limit(vhost: Vhost, values: Values, deliveries: int) -> None:
    vhost.sink("dead")
    vhost.contest("quorum", "delivery-limit", values, TO_DEAD)
    vhost.publish("1")
    count = 0
    while count < DELIVERIES_MAX and not vhost.count("dead"):
        count += vhost.reject(requeue=True)
    assert count == deliveries


def test_an_alternate_exchange_argument_wins(vhost: Vhost) -> None:
    def routed() -> tuple[str, str]:
        for exchange in ("x1", "x2"):
            vhost.channel.basic_publish(exchange, "unbound", exchange[1])
        return vhost.drain("policy"), vhost.drain("argument")

    vhost.sink("policy")
    vhost.sink("argument")
    vhost.channel.exchange_declare("x1")
    vhost.channel.exchange_declare("x2", arguments={"alternate-exchange": "argument"})
    for to, expected in {"exchanges": "1", "queues": "", "all": "1"}.items():
        vhost.policy({"alternate-exchange": "policy"}, pattern="^x", to=to)
        assert routed() == (expected, "2"), to
    vhost.channel.exchange_declare("x1")
    vhost.clear()
    assert routed() == ("", "2")


def test_the_default_exchange_gets_no_alternate_exchange(vhost: Vhost) -> None:
    vhost.sink("policy")
    vhost.policy({"alternate-exchange": "policy"}, pattern=".*", to="exchanges")
    vhost.publish("1", "missing")
    vhost.channel.basic_publish("amq.direct", "unbound", b"2")
    assert vhost.drain("policy") == "2"


@both_kinds
@pytest.mark.parametrize(
    ("overflow", "dead", "kept"), [("drop-head", "123", "45"), ("reject-publish", "", "12345")]
)
def test_a_new_length_and_earlier_messages(
    vhost: Vhost, kind: str, overflow: str, dead: str, kept: str
) -> None:
    vhost.sink("dead")
    vhost.declare(kind)
    vhost.publish("12345")
    # RabbitMQ's classic queues apply a new length before a new overflow, so the overflow is set first.
    vhost.policy({"overflow": overflow})
    vhost.policy({"max-length": 2, "overflow": overflow, **TO_DEAD})
    expect(len(dead), lambda: vhost.count("dead"))
    assert (vhost.drain("dead"), vhost.drain()) == (dead, kept)


@both_kinds
def test_a_new_ttl_spares_earlier_messages(vhost: Vhost, kind: str) -> None:
    vhost.declare(kind)
    vhost.publish("1")
    vhost.policy({"message-ttl": SHORT_MS})
    vhost.publish("2")
    vhost.outlast(SHORT_MS)
    assert vhost.drain() == "1"


@both_kinds
def test_a_message_keeps_the_ttl_of_a_cleared_policy(vhost: Vhost, kind: str) -> None:
    vhost.policy({"message-ttl": 1000})
    vhost.declare(kind)
    vhost.publish("1")
    vhost.clear()
    vhost.publish("2")
    vhost.outlast(1000)
    assert vhost.drain() == "2"


@both_kinds
def test_a_new_expiry_deletes_an_idle_queue(vhost: Vhost, kind: str) -> None:
    vhost.declare(kind)
    vhost.policy({"expires": SHORT_MS})
    expect(0, lambda: vhost.api.get(f"queues/{vhost.name}?page=1")["total_count"])


@both_kinds
@pytest.mark.parametrize("path", ["policies", OPERATOR])
def test_change_and_clear(vhost: Vhost, kind: str, path: str) -> None:
    vhost.declare(kind, {"max-length": 4})
    for length in (1, 3):
        vhost.policy({"max-length": length}, path)
        vhost.publish("12345")
        assert len(vhost.drain()) == length
    vhost.clear(path)
    vhost.publish("12345")
    assert vhost.drain() == "2345"


@both_kinds
def test_a_redeclare_compares_only_arguments(vhost: Vhost, kind: str) -> None:
    def redeclare(keys: Keys) -> int:
        table = arguments(kind, keys)
        return reply_code(vhost.connection, lambda c: c.queue_declare("q", durable=True, arguments=table))

    vhost.declare(kind, {"max-length": 4})
    vhost.policy({"max-length": 2, **TO_DEAD})
    assert redeclare({"max-length": 4}) == 200
    assert redeclare({"max-length": 2}) == 406
    assert redeclare({"max-length": 4, **TO_DEAD}) == 406
    assert vhost.api.get(f"queues/{vhost.name}/q")["arguments"] == arguments(kind, {"max-length": 4})
    vhost.publish("12345")
    assert vhost.drain() == "45"


def test_topic_permissions(vhost: Vhost) -> None:
    def codes(exchange: str, key: str) -> list[int]:
        actions: list[Action] = [
            lambda channel: channel.basic_publish(exchange, key, b""),
            lambda channel: channel.queue_bind("q", exchange, key),
            lambda channel: channel.queue_unbind("q", exchange, key),
            lambda channel: channel.exchange_bind("amq.fanout", exchange, key),
            lambda channel: channel.exchange_unbind("amq.fanout", exchange, key),
        ]
        with vhost.connect(ann) as connection:
            return [reply_code(connection, action) for action in actions]

    ann = vhost.api.add_user("ann", "", vhost.name)
    path = f"topic-permissions/{vhost.name}/ann"
    vhost.declare("classic")
    vhost.channel.exchange_declare("open", "topic")
    vhost.channel.exchange_declare("closed", "topic")
    vhost.api.put(path, exchange="closed", write="", read="")
    for exchange in ("amq.topic", "amq.direct"):
        vhost.api.put(path, exchange=exchange, write=r"^{username}\.", read=r"^{vhost}\.")
    assert codes("amq.topic", "ann.news") == [200, 403, 403, 403, 403]
    assert codes("amq.topic", f"{vhost.name}.#") == [403, 200, 200, 200, 200]
    assert codes("amq.topic", "bob.news") == codes("amq.topic", "#") == codes("closed", "news") == [403] * 5
    assert codes("amq.direct", "bob.news") == codes("open", "bob.news") == [200] * 5
    vhost.api.delete(path)
    assert codes("amq.topic", "bob.news") == [200] * 5
