"""A blocking AMQP 1.0 client on Qpid Proton's engine, which leaves credit and settlement to the test."""

import socket
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Self, TypeVar

import pytest
from proton import Condition, Connection, Delivery, Endpoint, Link, Message, Terminus, Transport, symbol

from harness.broker import HOST, PORT

T = TypeVar("T")
# It only ends a hang.
TIMEOUT_S = 60
# The longest wait for the socket, after which Proton may send a heartbeat.
POLL_S = 0.05


class Refused(Exception):
    """The broker ended a link, the session or the connection."""

    def __init__(self, scope: str, error: Condition | None) -> None:
        self.scope = scope
        self.condition = error and str(error.name)
        super().__init__(f"{scope} {self.condition}: {error and error.description}")


class Client:
    """One connection with one session. Without a user it logs in with ANONYMOUS."""

    def __init__(
        self,
        port: int = PORT,
        user: str | None = "guest",
        password: str = "guest",
        hostname: str = HOST,
        frame_bytes_max: int = 32_768,
    ) -> None:
        self.connection = Connection()
        self.connection.container = f"test-{uuid.uuid4()}"
        self.connection.hostname = hostname
        if user:
            self.connection.user = user
            self.connection.password = password
        self.transport = Transport()
        self.transport.max_frame_size = frame_bytes_max
        self.transport.sasl().allow_insecure_mechs = True
        self.transport.sasl().allowed_mechs("PLAIN" if user else "ANONYMOUS")
        self.transport.bind(self.connection)
        self.connection.open()
        self.session = self.connection.session()
        self.session.open()
        self._socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._is_broken = False
        try:
            self.wait("the session", lambda: self.session.state & Endpoint.REMOTE_ACTIVE)
        except Refused:
            self.abort()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def sender(self, address: str | None, *, settled: bool = False, name: str | None = None) -> "Sender":
        link = self.new_link("sender", address, settled, name)
        return Sender(self, self.attach(link))

    def receiver(
        self,
        address: str | None,
        credit: int = 0,
        *,
        settled: bool = False,
        filters: Mapping[str, object] | None = None,
        properties: Mapping[str, object] | None = None,
    ) -> "Receiver":
        link = self.new_link("receiver", address, settled)
        if filters:
            link.source.filter.put_dict(symbol_keys(filters))
        if properties:
            link.properties = symbol_keys(properties)
        receiver = Receiver(self, self.attach(link))
        receiver.grant(credit)
        return receiver

    def dynamic_link(self, role: str, capability: str, settled: bool = False) -> Link:
        link = self.new_link(role, None, settled)
        terminus = link.target if link.is_sender else link.source
        terminus.dynamic = True
        terminus.expiry_policy = Terminus.EXPIRE_WITH_LINK
        terminus.capabilities.put_array(False, terminus.capabilities.SYMBOL)
        terminus.capabilities.enter()
        terminus.capabilities.put_symbol(capability)
        terminus.capabilities.exit()
        return self.attach(link)

    def new_link(
        self, role: str, address: str | None, settled: bool = False, name: str | None = None
    ) -> Link:
        """A "sender" or a "receiver" that is not attached yet."""
        link = getattr(self.session, role)(name or str(uuid.uuid4()))
        (link.target if link.is_sender else link.source).address = address
        link.snd_settle_mode = Link.SND_SETTLED if settled else Link.SND_UNSETTLED
        return link

    def attach(self, link: Link) -> Link:
        def is_attached() -> bool:
            terminus = link.remote_target if link.is_sender else link.remote_source
            # A refusal has a null terminus, and its detach follows.
            return bool(terminus.type != Terminus.UNSPECIFIED)

        link.open()
        self.wait("the attach", is_attached, link)
        return link

    def detach(self, link: Link) -> None:
        link.close()
        self.wait("the detach", lambda: link.state & Endpoint.REMOTE_CLOSED)

    def wait(self, what: str, condition: Callable[[], T | None], link: Link | None = None) -> T:
        """Exchanges frames until `condition` is true. Raises if the broker ends `link` or its parents."""
        deadline = time.monotonic() + TIMEOUT_S
        self.flush()
        while not (value := condition()):
            self._check(link)
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            self._read()
            self.flush()
        return value

    def flush(self) -> None:
        self.transport.tick(time.monotonic())
        while not self._is_broken and (byte_count := self.transport.pending()) > 0:
            self._socket.settimeout(TIMEOUT_S)
            try:
                self._socket.sendall(self.transport.peek(byte_count))
            except ConnectionError:
                # The next read finds the broker's last frames, and then the end of the stream.
                return
            self.transport.pop(byte_count)

    def close(self) -> None:
        self.connection.close()
        with suppress(Refused):
            self.wait("the close", lambda: self.connection.state & Endpoint.REMOTE_CLOSED)
        self.abort()

    def abort(self) -> None:
        """Closes the socket without a `close` frame."""
        self._is_broken = True
        self._socket.close()

    def _check(self, link: Link | None) -> None:
        for scope, endpoint in (("link", link), ("session", self.session), ("connection", self.connection)):
            if endpoint is not None and endpoint.state & Endpoint.REMOTE_CLOSED:
                raise Refused(scope, endpoint.remote_condition)
        if self._is_broken or self.transport.condition:
            raise Refused("transport", self.transport.condition)

    def _read(self) -> None:
        self._socket.settimeout(POLL_S)
        try:
            received = self._socket.recv(max(self.transport.capacity(), 0))
        except TimeoutError:
            return
        except ConnectionError:
            received = b""
        if received:
            self.transport.push(received)
        else:
            self._is_broken = True


@dataclass(frozen=True)
class Sender:
    client: Client
    link: Link

    def send(self, message: Message | bytes) -> Delivery:
        """Waits for credit, but not for the outcome. Bytes are encoded sections."""
        self.client.wait("credit", lambda: self.link.credit > 0, self.link)
        delivery = self.link.delivery(uuid.uuid4().hex)
        self.link.stream(message if isinstance(message, bytes) else message.encode())
        self.link.advance()
        if self.link.snd_settle_mode == Link.SND_SETTLED:
            delivery.settle()
        self.client.flush()
        return delivery

    def outcome(self, message: Message | bytes) -> str:
        """The name of the outcome, followed by the condition of its error if it has one."""
        delivery = self.send(message)
        self.client.wait("the outcome", lambda: delivery.settled, self.link)
        error = delivery.remote.condition
        outcome: str = delivery.remote_state.name.lower() + (f" {error.name}" if error else "")
        delivery.settle()
        return outcome

    def send_until_detached(self, message: Message | bytes) -> None:
        """Raises the error with which the broker detaches the link, with or without an outcome."""
        self.send(message)
        self.client.wait("the detach", lambda: None, self.link)

    def publish(self, *messages: Message | bytes) -> None:
        for message in messages:
            assert self.outcome(message) == "accepted"


@dataclass(frozen=True)
class Received:
    client: Client
    delivery: Delivery
    encoded: bytes
    message: Message

    @property
    def body(self) -> object:
        body = self.message.body
        return bytes(body) if isinstance(body, memoryview) else body

    def accept(self) -> None:
        self.settle(Delivery.ACCEPTED)

    def modify(
        self,
        failed: bool = False,
        undeliverable: bool = False,
        annotations: Mapping[str, object] | None = None,
    ) -> None:
        self.delivery.local.failed = failed
        self.delivery.local.undeliverable = undeliverable
        if annotations:
            self.delivery.local.annotations = symbol_keys(annotations)
        self.settle(Delivery.MODIFIED)

    def settle(self, outcome: object) -> None:
        self.delivery.update(outcome)
        self.delivery.settle()
        self.client.flush()


@dataclass(frozen=True)
class Receiver:
    client: Client
    link: Link

    def grant(self, credit: int) -> None:
        self.link.flow(credit)
        self.client.flush()

    def receive(self) -> Received:
        """The next delivery. It grants one credit if the link has none."""
        if self.link.credit == 0:
            self.grant(1)
        self.client.wait("a delivery", self._has_delivery, self.link)
        delivery = self.link.current
        encoded = bytes(self.link.recv(delivery.pending))
        self.link.advance()
        message = Message()
        message.decode(encoded)
        return Received(self.client, delivery, encoded, message)

    def drain(self, credit: int = 100) -> list[Received]:
        """Adds credit, and returns the deliveries that arrive before the broker has used all of it up."""
        self.link.drain(credit)
        self.client.wait("the drain", lambda: not self.link.draining(), self.link)
        received = []
        while self.link.queued:
            received.append(self.receive())
        self.link.drain_mode = False
        return received

    def _has_delivery(self) -> bool:
        return self.link.current is not None and not self.link.current.partial


def data(body: bytes = b"", annotations: Mapping[str, object] | None = None, **fields: object) -> Message:
    """A durable message with one data section. `fields` are attributes of Proton's `Message`."""
    message = Message(body, **{"durable": True, "inferred": True, **fields})
    message.annotations = symbol_keys(annotations) if annotations else None
    return message


def bodies(deliveries: list[Received]) -> list[Any]:
    return [received.body for received in deliveries]


def symbol_keys(entries: Mapping[str, object]) -> dict[symbol, object]:
    return {symbol(key): value for key, value in entries.items()}


@contextmanager
def refused(condition: str, scope: str | None = "link") -> Iterator[None]:
    """Expects the broker to end `scope` with this condition. None allows any scope."""
    with pytest.raises(Refused) as caught:
        yield
    assert caught.value.condition == condition
    assert scope in (None, caught.value.scope)
