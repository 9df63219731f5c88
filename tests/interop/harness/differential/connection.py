"""A blocking AMQP connection that keeps what the broker sends unasked."""

import socket
import struct
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from ..broker import HOST
from . import wire
from .program import RUN
from .wire import Fields

# It only ends a hang.
TIMEOUT_S = 30
_CAPABILITIES = {"consumer_cancel_notify": True, "basic.nack": True, "publisher_confirms": True}
_WITH_CONTENT = ("basic.deliver", "basic.get-ok", "basic.return")
UNASKED = ("basic.deliver", "basic.return", "basic.ack", "basic.nack", "basic.cancel")


@dataclass
class Received:
    """A method with its content. `connection.lost` is a socket that ended or stayed silent."""

    channel: int
    method: str
    fields: Fields = field(default_factory=dict)


class Connection:
    def __init__(self, port: int, run: str) -> None:
        self.is_open = True
        self.channels: set[int] = set()
        # Everything since the owner last emptied it, replies included.
        self.received: list[Received] = []
        self._run = run.encode()
        self._socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")
        self._socket.sendall(wire.PROTOCOL_HEADER)
        self._receive()
        login = {"mechanism": "PLAIN", "response": "\0guest\0guest", "locale": "en_US"}
        self.call(0, "connection.start-ok", {"client": {"capabilities": _CAPABILITIES}, **login})
        self._receive()
        self.call(0, "connection.tune-ok", {"channel_max": 100, "frame_max": wire.FRAME_BYTES_MAX})
        self.call(0, "connection.open", {"vhost": "/"})

    def call(self, channel: int, method: str, fields: Fields) -> Received | None:
        """Sends a method. If it has a reply, returns that, or the close that came instead."""
        if self.is_open and channel and channel not in self.channels:
            self.channels.add(channel)
            self.call(channel, "channel.open", {})
        self._send(channel, method, fields)
        while self.is_open and wire.has_reply(method, fields):
            received = self._receive()
            if not self.is_open or (received.channel == channel and received.method not in UNASKED):
                return received
        return None

    def call_all(self, methods: list[tuple[int, str, Fields]]) -> None:
        """Writes the methods at once, each new channel's `channel.open` too, and reads all their replies."""
        frames: list[bytes] = []
        contents: dict[int, list[bytes]] = {}
        awaited: Counter[int] = Counter()
        for channel, method, fields in methods:
            if channel not in self.channels:
                self.channels.add(channel)
                frames += wire.encode(channel, "channel.open", {})
                awaited[channel] += 1
            frames += contents.pop(channel, [])
            own = wire.encode(channel, method, fields)
            if fields.get("split"):
                own, contents[channel] = own[:1], own[1:]
            frames += own
            awaited[channel] += wire.has_reply(method, fields)
        self._write(frames + [frame for content in contents.values() for frame in content])
        closing = {channel for channel, method, _ in methods if method == "channel.close"}
        while self.is_open and +awaited:
            received = self._receive()
            if received.method in ("channel.close", "channel.close-ok"):
                # After a refusal, the broker answers only a close.
                is_refusal = received.method == "channel.close"
                awaited[received.channel] = int(is_refusal and received.channel in closing)
            elif received.method not in UNASKED and received.channel in self.channels:
                awaited[received.channel] -= 1

    def drop(self) -> None:
        self.is_open = False
        self.channels.clear()
        self._input.close()
        self._socket.close()

    def _send(self, channel: int, method: str, fields: Fields) -> None:
        self._write(wire.encode(channel, method, fields))

    def _write(self, frames: list[bytes]) -> None:
        # The next read finds out why the socket has ended.
        with suppress(OSError):
            self._socket.sendall(b"".join(frames).replace(RUN.encode(), self._run))

    def _receive(self) -> Received:
        try:
            received = self._read_method()
        except (OSError, EOFError):
            received = Received(0, "connection.lost")
        self.received.append(received)
        if received.method in ("channel.close", "connection.close"):
            self._send(received.channel, f"{received.method}-ok", {})
        if received.method in ("channel.close", "channel.close-ok"):
            self.channels.discard(received.channel)
        if received.method in ("connection.close", "connection.close-ok", "connection.lost"):
            self.drop()
        return received

    def _read_method(self) -> Received:
        channel, payload = self._read_frame()
        method, fields = wire.decode_method(payload)
        # Both brokers write the frames of a message without others in between.
        if method in _WITH_CONTENT:
            body_bytes, fields["properties"] = wire.decode_header(self._read_frame()[1])
            body = b""
            while len(body) < body_bytes:
                body += self._read_frame()[1]
            fields["body"] = wire.text(body)
        return Received(channel, method, fields)

    def _read_frame(self) -> tuple[int, bytes]:
        _, channel, payload_bytes = struct.unpack(">BHI", self._read(7))
        return channel, self._read(payload_bytes + 1)[:-1].replace(self._run, RUN.encode())

    def _read(self, count: int) -> bytes:
        data = self._input.read(count)
        if len(data) < count:
            raise EOFError
        return data
