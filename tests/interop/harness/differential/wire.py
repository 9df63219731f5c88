"""An AMQP 0-9-1 codec. Client libraries choose field types themselves, and refuse odd values.

Strings are `str`, with surrogate escapes for bytes that are not UTF-8. A missing field is zero or empty.
"""

import struct
from functools import cache
from io import BytesIO
from typing import Any, NamedTuple, TypeAlias

# Its type depends on the field.
Value: TypeAlias = Any
Fields = dict[str, Value]

PROTOCOL_HEADER = b"AMQP\0\0\x09\x01"
FRAME_BYTES_MAX = 131072
METHOD, HEADER, BODY = 1, 2, 3


class Typed(NamedTuple):
    """A field value of a type that no Python type stands for. A plain `int` has 64 bits and a sign."""

    kind: str
    value: Value

    def __repr__(self) -> str:
        return f"{self.kind}:{self.value!r}"


# A field's type is a format of `struct`, `s` or `S` for a short or long string, or `F` for a table.
# A field without a type is a bit.
_CLOSE = "code:H text:s class:H method:H"
_TUNE = "channel_max:H frame_max:I heartbeat:H"
_EXCHANGE_BINDING = "_:H destination:s source:s routing_key:s nowait arguments:F"
_METHODS = {
    "connection.start": (10, 10, ""),
    "connection.start-ok": (10, 11, "client:F mechanism:s response:S locale:s"),
    "connection.tune": (10, 30, _TUNE),
    "connection.tune-ok": (10, 31, _TUNE),
    "connection.open": (10, 40, "vhost:s _:s insist"),
    "connection.open-ok": (10, 41, ""),
    "connection.close": (10, 50, _CLOSE),
    "connection.close-ok": (10, 51, ""),
    "channel.open": (20, 10, "_:s"),
    "channel.open-ok": (20, 11, ""),
    "channel.close": (20, 40, _CLOSE),
    "channel.close-ok": (20, 41, ""),
    "exchange.declare": (
        40,
        10,
        "_:H exchange:s type:s passive durable auto_delete internal nowait arguments:F",
    ),
    "exchange.declare-ok": (40, 11, ""),
    "exchange.delete": (40, 20, "_:H exchange:s if_unused nowait"),
    "exchange.delete-ok": (40, 21, ""),
    "exchange.bind": (40, 30, _EXCHANGE_BINDING),
    "exchange.bind-ok": (40, 31, ""),
    "exchange.unbind": (40, 40, _EXCHANGE_BINDING),
    "exchange.unbind-ok": (40, 51, ""),
    "queue.declare": (50, 10, "_:H queue:s passive durable exclusive auto_delete nowait arguments:F"),
    "queue.declare-ok": (50, 11, "queue:s messages:I consumers:I"),
    "queue.bind": (50, 20, "_:H queue:s exchange:s routing_key:s nowait arguments:F"),
    "queue.bind-ok": (50, 21, ""),
    "queue.purge": (50, 30, "_:H queue:s nowait"),
    "queue.purge-ok": (50, 31, "messages:I"),
    "queue.delete": (50, 40, "_:H queue:s if_unused if_empty nowait"),
    "queue.delete-ok": (50, 41, "messages:I"),
    "queue.unbind": (50, 50, "_:H queue:s exchange:s routing_key:s arguments:F"),
    "queue.unbind-ok": (50, 51, ""),
    "basic.qos": (60, 10, "prefetch_size:I prefetch_count:H global"),
    "basic.qos-ok": (60, 11, ""),
    "basic.consume": (60, 20, "_:H queue:s consumer_tag:s no_local no_ack exclusive nowait arguments:F"),
    "basic.consume-ok": (60, 21, "consumer_tag:s"),
    "basic.cancel": (60, 30, "consumer_tag:s nowait"),
    "basic.cancel-ok": (60, 31, "consumer_tag:s"),
    "basic.publish": (60, 40, "_:H exchange:s routing_key:s mandatory immediate"),
    "basic.return": (60, 50, "code:H text:s exchange:s routing_key:s"),
    "basic.deliver": (60, 60, "consumer_tag:s delivery_tag:Q redelivered exchange:s routing_key:s"),
    "basic.get": (60, 70, "_:H queue:s no_ack"),
    "basic.get-ok": (60, 71, "delivery_tag:Q redelivered exchange:s routing_key:s messages:I"),
    "basic.get-empty": (60, 72, ""),
    "basic.ack": (60, 80, "delivery_tag:Q multiple"),
    "basic.reject": (60, 90, "delivery_tag:Q requeue"),
    "basic.recover": (60, 110, "requeue"),
    "basic.recover-ok": (60, 111, ""),
    "basic.nack": (60, 120, "delivery_tag:Q multiple requeue"),
    "confirm.select": (85, 10, "nowait"),
    "confirm.select-ok": (85, 11, ""),
    "tx.select": (90, 10, ""),
    "tx.select-ok": (90, 11, ""),
    "tx.commit": (90, 20, ""),
    "tx.commit-ok": (90, 21, ""),
    "tx.rollback": (90, 30, ""),
    "tx.rollback-ok": (90, 31, ""),
}
_NAMES = {(class_id, method_id): name for name, (class_id, method_id, _) in _METHODS.items()}
_PROPERTIES = (
    "content_type:s content_encoding:s headers:F delivery_mode:B priority:B correlation_id:s reply_to:s "
    "expiration:s message_id:s timestamp:Q type:s user_id:s app_id:s cluster_id:s"
)
# The types of field values, as RabbitMQ reads their tags.
_VALUES = dict(zip("tbBsuIilfdTSxAF", "?bBhHiIqfdQSSAF", strict=True)) | {"D": "5s", "V": "0s"}
_TAGS = {bool: "t", int: "l", str: "S", list: "A", dict: "F"}


def has_reply(method: str, fields: Fields) -> bool:
    return f"{method}-ok" in _METHODS and not fields.get("nowait")


def encode(channel: int, method: str, fields: Fields) -> list[bytes]:
    """The frames of a method. A publish has its content in the fields `properties` and `body`."""
    class_id, method_id, layout = _METHODS[method]
    payload, bit = bytearray(struct.pack(">HH", class_id, method_id)), 0
    for name, kind in _layout(layout):
        if kind:
            payload += _write(kind, fields.get(name))
        else:
            payload += b"" if bit else b"\0"
            payload[-1] |= bool(fields.get(name)) << bit
            bit += 1
    frames = [(METHOD, bytes(payload))]
    if method == "basic.publish":
        body, properties = _bytes(fields.get("body", "")), fields.get("properties", {})
        flags, values = 0, b""
        for index, (name, kind) in enumerate(_layout(_PROPERTIES)):
            if name in properties:
                flags |= 0x8000 >> index
                values += _write(kind, properties[name])
        frames.append((HEADER, struct.pack(">HHQH", class_id, 0, len(body), flags) + values))
        part = FRAME_BYTES_MAX - 8
        frames += [(BODY, body[start : start + part]) for start in range(0, len(body), part)]
    return [struct.pack(">BHI", kind, channel, len(data)) + data + b"\xce" for kind, data in frames]


def decode_method(payload: bytes) -> tuple[str, Fields]:
    source = BytesIO(payload)
    method = _NAMES[_read("H", source), _read("H", source)]
    fields: Fields = {}
    octet = bit = 0
    for name, kind in _layout(_METHODS[method][2]):
        if kind:
            fields[name] = _read(kind, source)
        else:
            octet = octet if bit else _read("B", source)
            fields[name] = bool(octet >> bit & 1)
            bit += 1
    return method, fields


def decode_header(payload: bytes) -> tuple[int, Fields]:
    """The bytes of the body, and the properties."""
    source = BytesIO(payload[4:])
    body_bytes, flags = _read("Q", source), _read("H", source)
    layout = enumerate(_layout(_PROPERTIES))
    return body_bytes, {
        name: _read(kind, source) for index, (name, kind) in layout if flags & 0x8000 >> index
    }


def text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def _bytes(string: str) -> bytes:
    return string.encode(errors="surrogateescape")


@cache
def _layout(layout: str) -> list[tuple[str, str]]:
    return [field.partition(":")[::2] for field in layout.split()]


def _write(kind: str, value: Value) -> bytes:
    if kind in ("s", "S"):
        data = _bytes(value or "")
    elif kind == "F":
        data = b"".join(_write("s", name) + _write_value(item) for name, item in (value or {}).items())
    elif kind == "A":
        data = b"".join(map(_write_value, value))
    else:
        return struct.pack(f">{kind}", 0 if value is None else value)
    return _write("B" if kind == "s" else "I", len(data)) + data


def _write_value(value: Value) -> bytes:
    tag, value = value if isinstance(value, Typed) else (_TAGS[type(value)], value)
    return tag.encode() + _write(_VALUES[tag], value)


def _read(kind: str, source: BytesIO) -> Value:
    if kind not in ("s", "S", "F", "A"):
        return struct.unpack(f">{kind}", source.read(struct.calcsize(f">{kind}")))[0]
    data = source.read(_read("B" if kind == "s" else "I", source))
    if kind in ("s", "S"):
        return text(data)
    inner, items = BytesIO(data), []
    while inner.tell() < len(data):
        name = _read("s", inner) if kind == "F" else ""
        tag = inner.read(1).decode()
        value = _read(_VALUES[tag], inner)
        items.append((name, value if tag in _TAGS.values() else Typed(tag, value)))
    return dict(items) if kind == "F" else [value for _, value in items]
