"""A blocking AMQP connection that keeps what the broker sends unasked."""

import socket
import struct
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
_UNASKED = ("basic.deliver", "basic.return", "basic.ack", "basic.nack", "basic.cancel")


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
            if not self.is_open or (received.channel == channel and received.method not in _UNASKED):
                return received
        return None

    def drop(self) -> None:
        self.is_open = False
        self.channels.clear()
        self._input.close()
        self._socket.close()

    def _send(self, channel: int, method: str, fields: Fields) -> None:
        # The next read finds out why the socket has ended.
        with suppress(OSError):
            self._socket.sendall(wire.encode(channel, method, fields).replace(RUN.encode(), self._run))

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
