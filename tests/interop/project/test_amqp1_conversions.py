"""Messages that are published with one of AMQP 1.0 and 0-9-1, and consumed with the other."""

import uuid
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pika
import pytest
from amqp1_client import Client, data, symbol_keys
from amqp1_management import ManagementLinks, name_of
from amqp1_sections import (
    ANNOTATIONS,
    APPLICATION_PROPERTIES,
    DATA,
    HEADER,
    PROPERTIES,
    SEQUENCE,
    VALUE,
    bare_part,
    section,
    sections,
)
from pika.adapters.blocking_connection import BlockingChannel
from proton import (
    Delivery,
    Message,
    byte,
    float32,
    int32,
    short,
    symbol,
    timestamp,
    ubyte,
    uint,
    ulong,
    ushort,
)

ID = uuid.UUID("550e8400-e29b-41d4-a716-446655440000")
SECONDS = 1_700_000_000
TIME = datetime.fromtimestamp(SECONDS, UTC)
BODY = section(DATA, b"body")


@dataclass(frozen=True)
class Converter:
    client: Client
    channel: BlockingChannel
    queue: str

    def to_0_9_1(self, message: Message | bytes) -> tuple[dict[str, Any], bytes | None]:
        """Returns the properties that are set, and the body."""
        self.client.sender(self.queue).publish(message)
        _, properties, body = self.channel.basic_get(name_of(self.queue), auto_ack=True)
        return {name: value for name, value in vars(properties).items() if value is not None}, body

    def to_1_0(self, body: bytes = b"", **properties: object) -> bytes:
        fields: dict[str, Any] = properties
        self.channel.basic_publish("", name_of(self.queue), body, pika.BasicProperties(**fields))
        return self.client.receiver(self.queue).receive().encoded


@pytest.fixture
def convert(client: Client, manage: ManagementLinks, channel: BlockingChannel) -> Converter:
    return Converter(client, channel, manage.queue(kind="classic"))


def test_header_and_properties_to_0_9_1(convert: Converter) -> None:
    properties = [
        *(
            "id",
            b"guest",
            "to",
            "subject",
            "/queues/a%20b",
            "correlation",
            symbol("text/plain"),
            symbol("gzip"),
        ),
        *(timestamp(4_000_000_000_000), timestamp(SECONDS * 1000 + 999), "group", uint(1), "reply group"),
    ]
    header = section(HEADER, [True, ubyte(7), uint(3_600_000)])
    annotations = section(ANNOTATIONS, symbol_keys({"x-basic-type": "order"}))
    found, body = convert.to_0_9_1(header + annotations + section(PROPERTIES, properties) + BODY)
    assert body == b"body"
    assert found == {
        "delivery_mode": 2,
        "priority": 7,
        "expiration": "3600000",
        "type": "order",
        "message_id": "id",
        "user_id": "guest",
        "reply_to": "a b",
        "correlation_id": "correlation",
        "content_type": "text/plain",
        "content_encoding": "gzip",
        "timestamp": SECONDS,
        "app_id": "group",
    }


def test_absent_sections_give_no_properties(convert: Converter) -> None:
    found, _ = convert.to_0_9_1(BODY)
    # RabbitMQ's queues omit the mode of a transient message, and its streams do not.
    assert found in ({}, {"delivery_mode": 1})


@pytest.mark.parametrize(
    ("sent", "text", "header"),
    [
        pytest.param(ID, ID.urn, None, id="uuid"),
        pytest.param(ulong(2**64 - 1), str(2**64 - 1), None, id="ulong"),
        pytest.param("a" * 255, "a" * 255, None, id="longest string"),
        pytest.param("a" * 256, None, "a" * 256, id="longer string"),
        pytest.param(b"\xff\x00", None, b"\xff\x00", id="binary"),
    ],
)
def test_ids_to_0_9_1(convert: Converter, sent: object, text: str | None, header: object) -> None:
    found, _ = convert.to_0_9_1(section(PROPERTIES, [sent, None, None, None, None, sent]) + BODY)
    assert (found.get("message_id"), found.get("correlation_id")) == (text, text)
    assert found.get("headers") == (header and {"x-message-id": header, "x-correlation-id": header})


def test_a_reply_to_that_is_no_queue_address_stays(convert: Converter) -> None:
    assert convert.to_0_9_1(data(reply_to="/exchanges/a%20b"))[0]["reply_to"] == "/exchanges/a%20b"


def test_values_to_0_9_1(convert: Converter) -> None:
    integers = {kind.__name__: kind(7) for kind in (byte, ubyte, short, ushort, int32, uint, int, ulong)}
    simple = {**integers, "double": 2.0, "float": float32(2), "bool": True, "null": None, "string": "ü"}
    changed = {"symbol": symbol("text"), "binary": b"text", "time": timestamp(SECONDS * 1000 + 999)}
    nested = {"x-list": [1, "two"], "x-map": {symbol("key"): [True]}}
    dropped = {"x-basic-other": 1, "x-exchange": "forged", "x-routing-key": "forged"}
    found, _ = convert.to_0_9_1(data(annotations=nested | dropped, properties=simple | changed))
    assert found["headers"] == {**simple, **nested, "symbol": "text", "binary": "text", "time": TIME}


def test_data_sections_are_joined(convert: Converter) -> None:
    found, body = convert.to_0_9_1(section(DATA, b"one") + section(DATA, b"two"))
    assert (found.get("type"), body) == (None, b"onetwo")


@pytest.mark.parametrize(
    "encoded",
    [section(VALUE, "text"), section(VALUE, b"binary"), section(SEQUENCE, [1]) + section(SEQUENCE, [2])],
    ids=["string", "binary", "sequences"],
)
def test_other_bodies_pass_through_0_9_1_encoded(convert: Converter, encoded: bytes) -> None:
    found, body = convert.to_0_9_1(encoded)
    assert (found["type"], body) == ("amqp-1.0", encoded)
    returned = convert.to_1_0(encoded, type="amqp-1.0")
    assert sections(bare_part(returned)) == sections(encoded)


def test_properties_to_1_0(convert: Converter) -> None:
    encoded = convert.to_1_0(
        b"body",
        delivery_mode=2,
        priority=7,
        expiration="3600000",
        type="order",
        message_id="17",
        user_id="guest",
        reply_to="a b/c",
        correlation_id=ID.urn,
        content_type="text/plain",
        content_encoding="gzip",
        timestamp=SECONDS,
        app_id="app",
    )
    found = sections(encoded)
    assert found[HEADER][:3] == [True, 7, 3_600_000]
    route = {"x-exchange": "", "x-routing-key": name_of(convert.queue)}
    assert found[ANNOTATIONS] == {**route, "x-basic-type": "order"}
    assert found[PROPERTIES][:11] == [
        *("17", b"guest", None, None, "/queues/a%20b%2Fc", ID),
        *("text/plain", "gzip", None, SECONDS * 1000, "app"),
    ]
    assert found[DATA] == b"body"


def test_absent_properties_give_only_a_body(convert: Converter) -> None:
    encoded = convert.to_1_0()
    assert not sections(encoded)[HEADER][0]
    assert sections(bare_part(encoded)) == {DATA: b""}


def test_headers_to_1_0(convert: Converter) -> None:
    same = {"string": "ü", "binary": b"\xff", "bool": True, "null": None, "long": 2**40}
    nested = {"list": [True], "table": {"key": "value"}}
    headers: dict[str, object] = {**same, **nested, "int": 7, "time": TIME, "with null": "a\0"}
    found = sections(convert.to_1_0(headers=headers | {f"x-{key}": value for key, value in headers.items()}))

    simple = {**same, "int": int32(7), "time": timestamp(SECONDS * 1000), "with null": b"a\0"}
    assert typed(found[APPLICATION_PROPERTIES]) == typed(simple)
    annotations = {key: found[ANNOTATIONS][f"x-{key}"] for key in headers}
    assert typed(annotations) == typed({**simple, **nested})
    assert [type(key) for key in annotations["table"]] == [symbol]


def test_cc_routes_and_converts_in_both_directions(
    client: Client, manage: ManagementLinks, convert: Converter
) -> None:
    copies = manage.queue()
    keys = [name_of(copies)]
    assert convert.to_0_9_1(data(b"one", {"x-cc": keys}))[0]["headers"] == {"CC": keys}
    assert sections(convert.to_1_0(b"two", headers={"CC": keys}))[ANNOTATIONS]["x-cc"] == keys
    assert [received.body for received in client.receiver(copies).drain()] == [b"one", b"two"]


def test_a_dead_letter_of_1_0_has_x_death_in_0_9_1(
    client: Client, manage: ManagementLinks, channel: BlockingChannel
) -> None:
    queue, dead = manage.queue_with_dead_letters()
    client.sender(queue).publish(data(ttl=3600))
    client.receiver(queue).receive().settle(Delivery.REJECTED)
    manage.wait_for_ready(dead, 1)

    properties = vars(channel.basic_get(name_of(dead), auto_ack=True)[1])
    [death] = properties["headers"]["x-death"]
    assert (death["queue"], death["reason"], death["count"]) == (name_of(queue), "rejected", 1)
    assert (death["original-expiration"], properties["expiration"]) == ("3600000", None)
    assert "x-opt-deaths" not in properties["headers"]


def test_a_dead_letter_of_0_9_1_has_x_opt_deaths_in_1_0(
    client: Client, manage: ManagementLinks, channel: BlockingChannel
) -> None:
    queue, dead = manage.queue_with_dead_letters()
    channel.basic_publish("", name_of(queue), b"", pika.BasicProperties(expiration="1"))
    annotations = client.receiver(dead).receive().message.annotations
    [death] = annotations["x-opt-deaths"].elements
    assert (death["queue"], death["reason"], death["ttl"]) == (name_of(queue), "expired", 1)
    assert "x-death" not in annotations


def test_x_opt_deaths_goes_on_from_the_deaths_that_a_message_brings(
    client: Client, manage: ManagementLinks, channel: BlockingChannel
) -> None:
    queue, dead = manage.queue_with_dead_letters()
    brought: Any = [
        {"queue": name, "reason": "rejected", "count": 2, "exchange": "", "routing-keys": ["k"]}
        for name in ("earlier", name_of(queue))
    ]
    channel.basic_publish("", name_of(queue), b"", pika.BasicProperties(headers={"x-death": brought}))
    client.receiver(queue).receive().settle(Delivery.REJECTED)
    deaths = client.receiver(dead).receive().message.annotations["x-opt-deaths"].elements
    assert [(death["queue"], death["count"]) for death in deaths] == [(name_of(queue), 3), ("earlier", 2)]


def typed(entries: dict[str, Any]) -> dict[str, tuple[type, object]]:
    """Proton's integers of different types compare as equal."""
    return {key: (type(value), value) for key, value in entries.items()}
