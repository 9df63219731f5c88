"""The sections of an AMQP 1.0 message as bytes, for what Proton's `Message` would add or normalise."""

from collections.abc import Iterator
from typing import Any

from proton import Data, Described, ulong

HEADER, DELIVERY_ANNOTATIONS, ANNOTATIONS, PROPERTIES, APPLICATION_PROPERTIES = range(0x70, 0x75)
DATA, SEQUENCE, VALUE, FOOTER = range(0x75, 0x79)


def section(code: int, value: object) -> bytes:
    encoder = Data()
    encoder.put_object(Described(ulong(code), value))
    return bytes(encoder.encode())


def sections(encoded: bytes) -> dict[int, Any]:
    """The value of each section, by its code."""
    return {code: value for code, value, _ in _split(encoded)}


def bare_part(encoded: bytes) -> bytes:
    """The bare message and the footer."""
    return b"".join(raw for code, _, raw in _split(encoded) if code >= PROPERTIES)


def _split(encoded: bytes) -> Iterator[tuple[int, Any, bytes]]:
    """The code, the value and the bytes of each section."""
    while encoded:
        decoder = Data()
        byte_count = decoder.decode(encoded)
        decoder.rewind()
        decoder.next()
        described = decoder.get_object()
        yield int(described.descriptor), _copied(described.value), encoded[:byte_count]
        encoded = encoded[byte_count:]


def _copied(value: object) -> object:
    """Proton returns a binary as a view of its decoder's memory."""
    if isinstance(value, dict):
        return {key: _copied(entry) for key, entry in value.items()}
    if isinstance(value, list):
        return [_copied(entry) for entry in value]
    return bytes(value) if isinstance(value, memoryview) else value
