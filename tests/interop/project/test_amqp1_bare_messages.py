"""The bare message and the footer reach an AMQP 1.0 consumer byte for byte."""

import random
import uuid

import pytest
from amqp1_client import Client, symbol_keys
from amqp1_management import ManagementLinks
from amqp1_sections import (
    ANNOTATIONS,
    APPLICATION_PROPERTIES,
    DATA,
    DELIVERY_ANNOTATIONS,
    FOOTER,
    HEADER,
    PROPERTIES,
    SEQUENCE,
    VALUE,
    bare_part,
    section,
    sections,
)
from proton import Delivery, Described, char, decimal32, symbol, timestamp, ubyte, uint, ulong

ALL_PROPERTIES = [
    *(uuid.UUID(int=1), b"guest", "to", "subject", "reply", ulong(2), symbol("text/plain"), symbol("gzip")),
    *(timestamp(4_000_000_000_123), timestamp(1_700_000_000_123), "group", uint(3), "reply group"),
]
BARE_MESSAGES = {
    "all sections": section(PROPERTIES, ALL_PROPERTIES)
    + section(APPLICATION_PROPERTIES, {"z": char("a"), "a": decimal32(1), "m": uuid.UUID(int=2)})
    + section(DATA, b"body")
    + section(FOOTER, symbol_keys({"x-opt-digest": b"\x01"})),
    "empty data": section(DATA, b""),
    "several data sections": section(DATA, b"one") + section(DATA, b"two"),
    "sequences": section(SEQUENCE, [1, "two"]) + section(SEQUENCE, []),
    "null value": section(VALUE, None),
    "nested value": section(VALUE, {"list": [Described(symbol("own"), 1.5)]}),
    # An empty list32 of properties, and a vbin32 of one byte.
    "wide encodings": bytes.fromhex("005373 d0 00000004 00000000 005375 b0 00000001 61"),
    "1 MB in several frames": section(DATA, random.Random(0).randbytes(1_000_000)),
}


@pytest.mark.parametrize("kind", ["quorum", "stream"])
@pytest.mark.parametrize("name", BARE_MESSAGES)
def test_the_bare_message_is_unchanged(client: Client, manage: ManagementLinks, name: str, kind: str) -> None:
    queue = manage.queue(kind=kind)
    first = {"offset": Described(symbol("rabbitmq:stream-offset-spec"), "first")}
    client.sender(queue).publish(section(HEADER, [True]) + BARE_MESSAGES[name])
    received = client.receiver(queue, filters=first if kind == "stream" else None).receive()
    assert bare_part(received.encoded) == BARE_MESSAGES[name]


def test_a_dead_letter_is_unchanged(client: Client, manage: ManagementLinks) -> None:
    queue, dead = manage.queue_with_dead_letters()
    client.sender(queue).publish(BARE_MESSAGES["all sections"])
    client.receiver(queue).receive().settle(Delivery.REJECTED)
    assert bare_part(client.receiver(dead).receive().encoded) == BARE_MESSAGES["all sections"]


def test_the_smallest_frames_carry_a_message(manage: ManagementLinks) -> None:
    queue, bare = manage.queue(), section(DATA, bytes(range(256)) * 40)
    with Client(frame_bytes_max=512) as client:
        client.sender(queue).publish(bare)
        assert bare_part(client.receiver(queue).receive().encoded) == bare


def test_the_header_and_annotations_stay_but_not_delivery_annotations(
    client: Client, manage: ManagementLinks
) -> None:
    queue = manage.queue()
    client.sender(queue).publish(
        section(HEADER, [True, ubyte(7), uint(3_600_000)])
        + section(DELIVERY_ANNOTATIONS, symbol_keys({"x-opt-hop": 1}))
        + section(ANNOTATIONS, symbol_keys({"x-opt-own": [ubyte(1)]}))
        + section(DATA, b"")
    )
    found = sections(client.receiver(queue).receive().encoded)
    assert found[HEADER][:3] == [True, 7, 3_600_000]
    assert repr(found[ANNOTATIONS]["x-opt-own"]) == repr([ubyte(1)])
    assert DELIVERY_ANNOTATIONS not in found


def test_a_message_without_a_header_is_not_durable(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    client.sender(queue).publish(section(DATA, b""))
    assert not client.receiver(queue).receive().message.durable
