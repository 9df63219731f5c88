"""A client of AMQP 0-9-1 that writes many frames at once. The nodes' cost depends on how many they get."""

import socket
from typing import Any

import pika
from pika import frame, spec

from ..broker import HOST
from ..process import HarnessError

CHANNEL = 1
FRAME_BYTES_MAX = 128 << 10
METHOD, BODY = 1, 3


class Amqp:
    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection((HOST, port), timeout=60)
        self._input = self._socket.makefile("rb")
        self._published = 0
        self._socket.sendall(b"AMQP\0\0\x09\x01")
        self._method()
        self._send(spec.Connection.StartOk({}, "PLAIN", "\0guest\0guest"), channel=0)
        self._method()
        self._send(spec.Connection.TuneOk(CHANNEL, FRAME_BYTES_MAX, 0), channel=0)
        self._send(spec.Connection.Open("/"), channel=0)
        self._method()
        self.call(spec.Channel.Open(), spec.Confirm.Select())

    def call(self, *methods: Any) -> None:  # noqa: ANN401
        for method in methods:
            self._send(method)
        for _ in methods:
            self._method()

    def publish(self, exchange: str, key: str, messages: list[tuple[pika.BasicProperties, bytes]]) -> None:
        """Waits for the confirms. Each body must fit a frame."""
        method = frame.Method(CHANNEL, spec.Basic.Publish(exchange=exchange, routing_key=key)).marshal()
        contents = (
            frame.Header(CHANNEL, len(body), properties).marshal() + frame.Body(CHANNEL, body).marshal()
            for properties, body in messages
        )
        self._socket.sendall(b"".join(method + content for content in contents))
        self._published += len(messages)
        while self._method(spec.Basic.Ack).delivery_tag < self._published:
            pass

    def consume(self, queue: str, count: int, window: int, arguments: dict[str, str] | None = None) -> None:
        """Acks `count` messages, a window at a time."""
        consume = spec.Basic.Consume(queue=queue, consumer_tag="c", arguments=arguments)
        self.call(spec.Basic.Qos(prefetch_count=window), consume)
        for tag in range(1, count + 1):
            while self._frame()[0] != BODY:
                pass
            if tag % window == 0 or tag == count:
                self._send(spec.Basic.Ack(tag, multiple=True))
        self._send(spec.Channel.Close(200, "", 0, 0))
        while not isinstance(self._method(), spec.Channel.CloseOk):
            pass

    def _send(self, method: Any, channel: int = CHANNEL) -> None:  # noqa: ANN401
        self._socket.sendall(frame.Method(channel, method).marshal())

    def _method(self, expected: type = object) -> Any:  # noqa: ANN401
        while (read := self._frame())[0] != METHOD:
            pass
        decoded: Any = frame.decode_frame(read)[1]
        is_close = isinstance(decoded.method, spec.Channel.Close | spec.Connection.Close)
        if is_close or not isinstance(decoded.method, expected):
            raise HarnessError(f"the node answers with {decoded.method}")
        return decoded.method

    def _frame(self) -> bytes:
        if not (head := self._input.read(7)):
            raise HarnessError("the node has closed the connection")
        return head + self._input.read(int.from_bytes(head[3:]) + 1)
