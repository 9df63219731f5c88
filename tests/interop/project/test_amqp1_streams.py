"""Reading streams over AMQP 1.0, with offsets and filters."""

import pytest
from amqp1_client import Client, Receiver, Refused, bodies, data, symbol_keys
from amqp1_management import ManagementLinks, name_of
from pika import BasicProperties
from pika.adapters.blocking_connection import BlockingChannel
from proton import Delivery, Described, int32, symbol, timestamp, ulong

Filters = dict[str, Described]


def offset(start: object) -> Filters:
    return {"offset": Described(symbol("rabbitmq:stream-offset-spec"), start)}


def values(wanted: object) -> Filters:
    return {"values": Described(symbol("rabbitmq:stream-filter"), wanted)}


def properties(fields: dict[str, object]) -> Filters:
    return {"properties": Described(symbol("amqp:properties-filter"), symbol_keys(fields))}


def application(fields: dict[str, object]) -> Filters:
    return {"application": Described(symbol("amqp:application-properties-filter"), fields)}


def sql(expression: str) -> Filters:
    return {"sql-filter": Described(symbol("amqp:sql-filter"), expression)}


UNFILTERED = {"unfiltered": Described(symbol("rabbitmq:stream-match-unfiltered"), True)}
SELECTOR = {"jms-selector": Described(symbol("apache.org:selector-filter:string"), "size = 1")}


@pytest.fixture
def stream(client: Client, manage: ManagementLinks) -> str:
    """Four messages, whose bodies are their offsets."""
    address = manage.queue(kind="stream")
    red, blue = {"x-stream-filter-value": "red"}, {"x-stream-filter-value": "blue"}
    client.sender(address).publish(
        data(b"0", red, subject="order.new", properties={"size": 1, "region": "eu"}),
        data(b"1", blue, subject="order.paid", properties={"size": int32(5), "region": "us"}, priority=7),
        data(b"2", red, subject="refund.new", properties={"size": 9.5}),
        data(b"3", group_id="group", properties={"size": "large", "region": "eu"}),
    )
    return address


@pytest.mark.parametrize(
    ("start", "offsets"),
    [
        ("first", [0, 1, 2, 3]),
        (ulong(2), [2, 3]),
        (2, [2, 3]),
        (timestamp(0), [0, 1, 2, 3]),
        ("1h", [0, 1, 2, 3]),
    ],
    ids=["first", "ulong", "long", "timestamp", "age"],
)
def test_a_consumer_starts_at_its_offset(
    client: Client, stream: str, start: object, offsets: list[int]
) -> None:
    assert_offsets(client.receiver(stream, filters=offset(start)), offsets)


@pytest.mark.parametrize("filters", [{}, offset("next")], ids=["default", "next"])
def test_a_consumer_starts_after_the_last_message(client: Client, stream: str, filters: Filters) -> None:
    receiver = client.receiver(stream, filters=filters)
    assert receiver.drain() == []
    client.sender(stream).publish(data(b"4"))
    assert_offsets(receiver, [4])


def test_outcomes_change_nothing(client: Client, stream: str) -> None:
    receiver = client.receiver(stream, filters=offset("first"))
    for outcome in (Delivery.ACCEPTED, Delivery.RELEASED, Delivery.REJECTED):
        receiver.receive().settle(outcome)
    assert_offsets(receiver, [3])
    assert_offsets(client.receiver(stream, settled=True, filters=offset("first")), [0, 1, 2, 3])


MATCHES = {
    "value": (values("red"), [0, 2]),
    "values": (values(["red", "blue"]), [0, 1, 2]),
    "value or none": (values("blue") | UNFILTERED, [1, 3]),
    "property": (properties({"group-id": "group"}), [3]),
    "prefix": (properties({"subject": "&p:order."}), [0, 1]),
    "suffix": (properties({"subject": "&s:.new"}), [0, 2]),
    "application property": (application({"region": "eu"}), [0, 3]),
    "all fields": (application({"region": "eu", "size": 1}), [0]),
    "both sections": (properties({"subject": "&p:order."}) | application({"region": "us"}), [1]),
    "numeric code": ({"code": Described(ulong(0x174), {"region": "us"})}, [1]),
    "sql numbers": (sql("size > 2"), [1, 2]),
    "sql arithmetic": (sql("size * 2 + 1 = 11"), [1]),
    "sql like": (sql("p.subject LIKE 'order._e%'"), [0]),
    "sql in": (sql("region IN ('us', 'asia') OR properties.group_id = 'group'"), [1, 3]),
    "sql null": (sql("region IS NULL"), [2]),
    "sql unknown": (sql("NOT (region = 'eu')"), [1]),
    "sql header": (sql("h.priority > 4"), [1]),
    "sql without a match": (sql("size < 0"), []),
}


@pytest.mark.parametrize("name", MATCHES)
def test_a_filter_selects_messages(client: Client, stream: str, name: str) -> None:
    filters, offsets = MATCHES[name]
    receiver = client.receiver(stream, filters=offset("first") | filters)
    in_force = receiver.link.remote_source.filter
    in_force.rewind()
    in_force.next()
    assert set(in_force.get_object()) == {"offset", *filters}
    assert_offsets(receiver, offsets)


def test_a_drain_reads_past_messages_that_do_not_match(client: Client, manage: ManagementLinks) -> None:
    stream = manage.queue(kind="stream")
    sender = client.sender(stream)
    for _ in range(2000):
        sender.send(data(bytes(500)))
    sender.publish(data(b"match", subject="wanted"))
    receiver = client.receiver(stream, filters=offset("first") | properties({"subject": "wanted"}))
    assert bodies(receiver.drain(2)) == [b"match"]


def test_filters_see_messages_of_0_9_1(client: Client, stream: str, channel: BlockingChannel) -> None:
    channel.basic_publish("", name_of(stream), b"4", BasicProperties(app_id="shop", headers={"size": 20}))
    filters = offset("first") | sql("size = 20 AND p.group_id = 'shop'")
    assert_offsets(client.receiver(stream, filters=filters), [4])


REFUSED_FILTERS = {
    "invalid offset": ("stream", offset("yesterday")),
    "invalid sql": ("stream", sql("size >")),
    "unknown property": ("stream", properties({"colour": "red"})),
    "too many fields": ("stream", application({f"key{index}": 1 for index in range(17)})),
    "unknown descriptor": ("stream", {"own": Described(symbol("example:filter"), 1)}),
    "selector on a stream": ("stream", SELECTOR),
    "selector on a queue": ("quorum", SELECTOR),
    "offset on a queue": ("quorum", offset("first")),
    "sql on a queue": ("quorum", sql("size = 1")),
}


@pytest.mark.usefixtures("quorate")
@pytest.mark.parametrize("name", REFUSED_FILTERS)
def test_a_filter_that_cannot_apply_is_refused(client: Client, manage: ManagementLinks, name: str) -> None:
    kind, filters = REFUSED_FILTERS[name]
    with pytest.raises(Refused, match=r"^link amqp:(invalid-field|not-implemented):"):
        client.receiver(manage.queue(kind=kind), filters=filters)


@pytest.mark.usefixtures("quorate")
def test_a_named_reader_continues_at_its_stored_offset(client: Client, stream: str) -> None:
    def attach(name: str) -> Receiver:
        return client.receiver(stream, filters=offset("first"), properties={"x-stream-reader": name})

    receiver = attach("billing")
    for _ in range(2):
        receiver.receive().accept()
    client.detach(receiver.link)
    assert_offsets(attach("billing"), [2, 3])
    assert_offsets(attach("audit"), [0, 1, 2, 3])


def assert_offsets(receiver: Receiver, offsets: list[int]) -> None:
    """The receiver gets these messages, with one credit each, and no others."""
    for expected in offsets:
        received = receiver.receive()
        assert (received.message.annotations["x-stream-offset"], received.body) == (
            expected,
            b"%d" % expected,
        )
    assert receiver.drain() == []
