"""Performs the steps of a program on one broker, and describes their effects as facts.

A fact has a path and a value: `("0.1", "deliver", "c1", 0, "body")` is the body of the step's first delivery
to the consumer `c1` on channel 1 of connection 0. Facts omit what a broker may choose: texts of errors,
generated names, times, and the order of deliveries to different consumers. In a burst, the order of
each channel's replies is a fact too.
"""

import re
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from ..management import Management
from ..process import HarnessError
from .connection import UNASKED, Connection, Received
from .program import LAST_REPLY_TO, REPLY_TO, RUN, Program, Step
from .wire import Fields

Path = tuple[str | int, ...]
Facts = dict[Path, Any]

# The channel of each connection on which queues are counted. Programs do not use it.
_PROBE = 9
_SETTLEMENTS = ("basic.ack", "basic.nack", "basic.reject")
# RabbitMQ's queues send these, so later replies of the channel overtake them, and a close discards them.
_FROM_QUEUES = ("basic.ack", "basic.consume-ok", "basic.cancel-ok")
_GENERATED = re.compile(r"^(amq\.gen-|amq\.ctag-|amq\.rabbitmq\.reply-to\.).*", re.DOTALL)
# RabbitMQ applies a change to the whole vhost, so concurrent changes can undo each other.
_POLICY_LOCKS: dict[int, threading.Lock] = defaultdict(threading.Lock)


@dataclass(frozen=True, order=True)
class _Delivery:
    """They sort in the same way on both brokers, which their tags alone do not."""

    step: int
    consumer: str
    tag: int


@dataclass
class _Channel:
    unacked: list[_Delivery] = field(default_factory=list)
    # Settled since the last commit. None outside transactions.
    uncommitted: list[_Delivery] | None = None
    no_ack_consumers: set[str] = field(default_factory=set)
    last_delivery_tag: int = 0
    # For each get that awaits its reply, whether a later step can settle its message.
    gets: list[bool] = field(default_factory=list)
    confirmed: set[int] = field(default_factory=set)


class Runner:
    def __init__(self, port: int, run: str, has_one_publisher: bool = False) -> None:
        """With `has_one_publisher`, publishes end when the connection of the first has closed."""
        # The texts of the last step's errors.
        self.errors: list[str] = []
        self._port, self._run, self._has_one_publisher = port, run, has_one_publisher
        self._publisher: Connection | None = None
        self._connections: dict[int, Connection] = {}
        self._channels: dict[tuple[int, int], _Channel] = defaultdict(_Channel)
        # The queues that may exist, with the connection of an exclusive one.
        self._queues: dict[str, int | None] = {}
        self._exchanges: set[str] = set()
        self._policies: set[str] = set()
        self._reply_to = REPLY_TO
        self._steps: list[Step] = []
        self._facts: Facts = {}
        self._counts: Counter[Path] = Counter()

    def perform(self, steps: Program) -> None:
        """One step, or a burst."""
        self._steps += steps
        self._facts, self._counts, self.errors = {}, Counter(), []
        if steps[0].burst:
            self._perform_burst(steps)
        else:
            self._perform_step(*steps)

    def observe(self) -> Facts:
        """The facts of the last step so far. A broker may still add to them."""
        queues = {name: self._count(name, owner) for name, owner in list(self._queues.items())}
        for index, connection in list(self._connections.items()):
            for number in sorted(connection.channels - {_PROBE}):
                _synchronize(connection, number)
            self._record(index)
        return self._facts | dict(
            _flatten(("queue",), {name: counts for name, counts in queues.items() if counts})
        )

    def clean_up(self) -> None:
        for connection in self._connections.values():
            connection.call(0, "connection.close", {})
        connection = self._connection(-1)
        for queue in self._queues:
            connection.call(_PROBE, "queue.delete", {"queue": queue})
        for exchange in self._exchanges:
            connection.call(_PROBE, "exchange.delete", {"exchange": exchange})
        connection.call(0, "connection.close", {})
        for name in list(self._policies):
            self._set_policy(name, {})

    def _perform_burst(self, steps: Program) -> None:
        connection = self._connection(steps[0].connection)
        prepared = [(step, self._prepare(step)) for step in steps]
        connection.call_all(
            [(step.channel, step.method, each) for step, each in prepared if each is not None]
        )
        for number in sorted({step.channel for step in steps}):
            if number in connection.channels:
                _synchronize(connection, number)
        connection.received = [
            each
            for each in connection.received
            if each.method not in _FROM_QUEUES or each.channel in connection.channels
        ]
        self._record(steps[0].connection)

    def _perform_step(self, step: Step) -> None:
        if step.method == "policy.set":
            self._set_policy(step.fields.get("queue") or step.fields["exchange"], step.arguments)
            return
        connection = self._connection(step.connection)
        if self._has_one_publisher and step.method == "basic.publish":
            self._publisher = self._publisher or connection
            if connection is not self._publisher:
                return
        fields = self._prepare(step)
        if step.method == "connection.break":
            connection.drop()
        elif fields is not None:
            number = 0 if step.method == "connection.close" else step.channel
            connection.call(number, step.method, fields)
            if number in connection.channels:
                _synchronize(connection, number)
        if step.method.endswith((".close", ".break")):
            # Whether deliveries overtake a close is a race.
            connection.received = [
                each
                for each in connection.received
                if each.method != "basic.deliver" or each.channel in connection.channels
            ]
        self._record(step.connection)

    def _set_policy(self, name: str, arguments: Fields) -> None:
        """The policy is named after its queue or exchange."""
        api, own_name = Management(self._port), name.replace(RUN, self._run)
        definition = {
            key.removeprefix("x-"): value.replace(RUN, self._run) if isinstance(value, str) else value
            for key, value in arguments.items()
        }
        try:
            with _POLICY_LOCKS[self._port]:
                if definition:
                    self._policies.add(name)
                    api.put(f"policies/%2F/{own_name}", pattern=f"^{own_name}$", definition=definition)
                elif name in self._policies:
                    self._policies.remove(name)
                    api.delete(f"policies/%2F/{own_name}")
        except HarnessError as error:
            self.errors.append(str(error))
            self._facts["policy", "refused"] = True

    def _connection(self, index: int) -> Connection:
        if index not in self._connections or not self._connections[index].is_open:
            self._connections[index] = Connection(self._port, self._run)
            self._connections[index].received.clear()
        return self._connections[index]

    def _prepare(self, step: Step) -> Fields | None:
        """Notes what the step changes, and returns the fields to send. None if there is nothing to settle."""
        fields, channel = dict(step.fields), self._channels[step.connection, step.channel]
        if fields.get("routing_key") == LAST_REPLY_TO:
            fields["routing_key"] = self._reply_to
        match step.method:
            case "queue.declare" if fields["queue"] and not fields.get("passive"):
                self._queues.setdefault(fields["queue"], step.connection if fields.get("exclusive") else None)
            case "exchange.declare":
                self._exchanges.add(fields["exchange"])
            case "basic.consume":
                note = (
                    channel.no_ack_consumers.add if fields.get("no_ack") else channel.no_ack_consumers.discard
                )
                note(fields["consumer_tag"] or "amq.ctag-")
            case "basic.get":
                channel.gets.append(not fields.get("no_ack"))
            case "basic.recover":
                channel.unacked = []
            case "tx.select" if channel.uncommitted is None:
                channel.uncommitted = []
            case "tx.commit" | "tx.rollback" if channel.uncommitted:
                channel.unacked += channel.uncommitted if step.method == "tx.rollback" else []
                channel.uncommitted = []
            case method if method in _SETTLEMENTS:
                return _settle(channel, fields)
        return fields

    def _count(self, queue: str, owner: int | None) -> Fields | None:
        """A passive declare also waits until the queue has handled what was sent to it."""
        index = owner if owner is not None and self._connections[owner].is_open else -1
        reply = self._connection(index).call(_PROBE, "queue.declare", {"queue": queue, "passive": True})
        if reply and reply.method == "queue.declare-ok":
            return {name: reply.fields[name] for name in ("messages", "consumers")}
        if reply and reply.fields.get("code") == 405:
            return {"locked": True}
        del self._queues[queue]
        return None

    def _record(self, index: int) -> None:
        connection = self._connections[index]
        for received in connection.received:
            if received.channel != _PROBE and received.method != "channel.open-ok":
                self._facts.update(self._describe(index, received))
            if received.method in ("channel.close", "channel.close-ok"):
                self._channels.pop((index, received.channel), None)
        connection.received.clear()
        if not connection.is_open:
            for key in [key for key in self._channels if key[0] == index]:
                del self._channels[key]

    def _describe(self, index: int, received: Received) -> Iterator[tuple[Path, Any]]:
        where, method, fields = f"{index}.{received.channel}", received.method, dict(received.fields)
        channel, text = self._channels[index, received.channel], fields.pop("text", "")
        if self._steps[-1].burst and method not in (*UNASKED, *_FROM_QUEUES):
            yield self._numbered((where, "reply")), method
        is_held = method.startswith("basic.get-") and bool(channel.gets) and channel.gets.pop(0)
        if method in ("channel.close", "connection.close", "connection.lost"):
            self.errors.append(text)
            yield (where, "error"), fields.get("code", "lost")
        elif method in ("basic.ack", "basic.nack"):
            last = fields["delivery_tag"]
            tags = {last, *(set(range(1, last)) - channel.confirmed if fields["multiple"] else ())}
            channel.confirmed |= tags
            yield from (((where, "confirm", tag), method) for tag in tags)
        elif method == "basic.cancel":
            yield (where, "cancel", _plain(fields["consumer_tag"])), True
        elif method in ("basic.deliver", "basic.get-ok"):
            consumer, tag = _plain(fields.pop("consumer_tag", "get")), fields.pop("delivery_tag")
            fields["tag_increment"], channel.last_delivery_tag = tag - channel.last_delivery_tag, tag
            if is_held or (method == "basic.deliver" and consumer not in channel.no_ack_consumers):
                channel.unacked.append(_Delivery(len(self._steps), consumer, tag))
            self._reply_to = fields["properties"].get("reply_to", self._reply_to)
            yield from _flatten(self._numbered((where, "deliver", consumer)), fields)
        elif method == "basic.return":
            yield from _flatten(self._numbered((where, "return", "")), fields)
        else:
            yield from _flatten(self._numbered((where, method)), fields)

    def _numbered(self, path: Path) -> Path:
        self._counts[path] += 1
        return (*path, self._counts[path] - 1)


def _synchronize(connection: Connection, channel: int) -> None:
    """A round trip without an effect. Its reply follows whatever the channel had to send."""
    reply = connection.call(channel, "exchange.declare", {"exchange": "amq.direct", "passive": True})
    if reply and reply.method == "exchange.declare-ok":
        connection.received.pop()


def _settle(channel: _Channel, fields: Fields) -> Fields | None:
    if "delivery_tag" in fields:
        settled = []
        if fields.get("multiple") and not fields["delivery_tag"]:
            settled, channel.gets = channel.unacked, [False] * len(channel.gets)
    elif channel.unacked:
        chosen = sorted(channel.unacked)[fields.get("nth", 0) % len(channel.unacked)]
        settled = [chosen]
        if fields.get("multiple"):
            # The tags of one step's deliveries to several consumers are in any order.
            is_mixed = any(
                each.step == chosen.step and each.consumer != chosen.consumer for each in channel.unacked
            )
            settled = [
                each
                for each in channel.unacked
                if (each.step <= chosen.step if is_mixed else each.tag <= chosen.tag)
            ]
        fields["delivery_tag"] = max(each.tag for each in settled)
    else:
        return None
    if channel.uncommitted is not None:
        channel.uncommitted += settled
    channel.unacked = [each for each in channel.unacked if each not in settled]
    return fields


def _flatten(path: Path, value: object) -> Iterator[tuple[Path, Any]]:
    if isinstance(value, dict | list) and value:
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _flatten((*path, key), item)
    elif path[-1] == "time" and "x-death" in path:
        yield path, "a time"
    elif value != {} or path[-1] not in ("properties", "headers", "queue"):
        yield path, _plain(value) if isinstance(value, str) else value


def _plain(name: str) -> str:
    """Without the random part of a generated name."""
    return _GENERATED.sub(r"\1", name)
