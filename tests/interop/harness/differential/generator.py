"""Makes a program from a seed.

A program declares a topology and then uses it. Each program has its own few favourite arguments and
methods, so that it takes them further than an even mix would. Those of odd seeds also change policies and
bindings while messages are queued, and then reject the messages.
"""

from collections.abc import Callable
from random import Random

from . import values
from .program import LAST_REPLY_TO, REPLY_TO, RUN, Program, Step
from .values import EXCHANGES, QUEUES, Choice
from .wire import Fields, Value

STEPS = 24
# They change the flow of messages, and are favourites more often than others.
_INFLUENTIAL = {
    *("x-max-length", "x-overflow", "x-delivery-limit", "x-max-priority", "priority"),
    *("alternate-exchange", "x-match", "h", values.OWN_HEADER),
}


def generate(seed: int) -> Program:
    return Generator(seed).program()


class Generator:
    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._oddness = self._random.choice([0, 0, 0.03, 0.1, 0.25])
        self._quorum_share = self._random.choice([0, 0, 0.5, 1])
        self._dead_letter_share = self._random.choice([0, 0.9])
        self._queues = QUEUES[: self._random.randint(2 if self._dead_letter_share else 1, 3)]
        self._exchanges = EXCHANGES[: self._random.randint(1, 3)]
        self._channels = self._random.choice([[(0, 1)], [(0, 1), (1, 1)], [(0, 1), (0, 2), (1, 1)]])
        self._has_policies = seed % 2 == 1
        self._favourites = dict.fromkeys(("CC", "BCC") if self._has_policies else (), True)
        self._steps: Program = []
        self._channel = self._channels[0]

    def program(self) -> Program:
        for exchange in self._exchanges:
            self._declare_exchange(exchange)
        for queue in self._queues:
            self._declare_queue(queue)
            for _ in range(self._random.randint(1, 2)):
                self._bind(queue)
        for channel in self._channels:
            self._channel = channel
            if mode := self._random.choice(["confirm.select"] * 6 + ["tx.select", None, None]):
                self._add(mode)
        occasional: list[Callable[[], None]] = [
            *(self._redeclare_queue, self._redeclare_exchange, self._bind, self._bind_exchange, self._unbind),
            *(self._qos, self._cancel, self._recover, self._purge, self._delete_queue, self._delete_exchange),
            *(self._close, self._close, self._change_mode, self._request, self._declare_unnamed),
        ]
        actions = [self._publish] * 10 + [self._get, self._consume, self._settle, self._get_and_settle] * 2
        actions += occasional if self._chance(0.2) else self._random.sample(occasional, 4) * 2
        actions += [self._change_policy] * 2 * self._has_policies
        for count in range(STEPS):
            if self._has_policies and count in (0, STEPS // 2):
                self._reject_backlog()
            self._channel = self._random.choice(self._channels)
            self._random.choice(actions)()
            if self._earlier("tx.select", on_this_channel=True) and self._chance(0.6):
                self._add(self._random.choice(["tx.commit"] * 3 + ["tx.rollback"]))
        # What is left in the queues is compared too.
        self._channel = (2, 1)
        for queue in self._queues:
            self._consume_rest(queue)
        return self._steps

    def _consume_rest(self, queue: str) -> None:
        self._add("basic.consume", queue=queue, consumer_tag=queue, no_ack=True)

    def _declare_exchange(self, name: str) -> None:
        flags = self._flags(durable=0.5, auto_delete=0.15, internal=0.04, nowait=0.05)
        kind, arguments = self._pick(values.EXCHANGE_TYPE), self._table(values.EXCHANGE_ARGUMENTS)
        self._add("exchange.declare", exchange=name, type=kind, **flags, arguments=arguments)

    def _declare_queue(self, name: str) -> None:
        is_quorum = self._chance(self._quorum_share)
        own, other = values.CLASSIC_ARGUMENTS, values.QUORUM_ARGUMENTS
        if is_quorum:
            own, other = other, own
        arguments = self._table(values.QUEUE_ARGUMENTS | own | (other if self._is_odd() else {}))
        if self._chance(self._dead_letter_share / 2):
            arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self._queue()}
        elif self._chance(self._dead_letter_share):
            arguments["x-dead-letter-exchange"] = self._exchange([""])
        elif "x-dead-letter-exchange" not in arguments and not self._is_odd():
            arguments.pop("x-dead-letter-routing-key", None)
        flags = self._flags(durable=0.7, exclusive=0.1, auto_delete=0.15, nowait=0.05)
        if is_quorum:
            arguments["x-queue-type"] = "quorum"
            flags = flags if self._is_odd() else {"durable": True}
        self._add("queue.declare", queue=name, **flags, arguments=arguments)

    def _declare_unnamed(self) -> None:
        """Later methods of the channel refer to it by the empty name."""
        self._add("queue.declare", queue="", exclusive=True, **self._flags(auto_delete=0.5, durable=0.2))
        self._bind("")
        self._add("basic.consume", queue="", consumer_tag=f"c{len(self._steps)}")

    def _redeclare_queue(self) -> None:
        self._redeclare("queue", self._queue(), self._declare_queue)

    def _redeclare_exchange(self) -> None:
        self._redeclare("exchange", self._exchange(["", "amq.direct", "amq.match"]), self._declare_exchange)

    def _redeclare(self, kind: str, name: str, declare: Callable[[str], None]) -> None:
        """As before, passively, with one field or argument changed, or anew."""
        earlier = [step.fields for step in self._earlier(f"{kind}.declare") if step.fields[kind] == name]
        declare(name)
        fresh = self._steps.pop().fields
        fields = dict(earlier[0] if earlier and self._chance(0.9) else fresh)
        if self._chance(0.2):
            fields["passive"] = True
        elif self._chance(0.2):
            flag = self._random.choice(
                ["durable", "auto_delete", "exclusive" if kind == "queue" else "internal"]
            )
            fields[flag] = not fields.get(flag)
        elif self._chance(0.5):
            old, new = fields.get("arguments", {}), fresh.get("arguments", {})
            changed = self._random.choice([*old, *new, "none"])
            fields["arguments"] = {key: value for key, value in old.items() if key != changed}
            fields["arguments"] |= {key: value for key, value in new.items() if key == changed}
        self._add(f"{kind}.declare", **fields)

    def _reject_backlog(self) -> None:
        """Queues messages, changes their route as dead letters, and rejects them."""
        queue = self._random.choice(self._queues)
        entry, dead = (f"{name}{len(self._steps)}{RUN}" for name in ("entry", "dead"))
        # No other action uses this channel, so it has no transaction and no other deliveries.
        self._channel = (0, 3)
        self._add("exchange.declare", exchange=entry, type="fanout")
        self._add("exchange.declare", exchange=dead, type=self._random.choice(["direct", "topic", "headers"]))
        self._add("queue.bind", queue=queue, exchange=entry)

        def set_policy() -> None:
            self._set_policy(queue, dead)

        def bind() -> None:
            binding = self._binding(dead) | {"arguments": {values.OWN_HEADER: self._random.choice("12")}}
            self._add("queue.bind", queue=self._queue(), exchange=dead, **binding)

        def publish() -> None:
            others = values.MANY_HEADERS if self._chance(0.5) else {}
            self._publish(entry, {values.OWN_HEADER: self._random.choice("12"), **others})

        for action in self._random.sample([set_policy, bind, bind, publish, publish, publish], 6):
            action()
        for _ in range(3):
            self._random.choice([set_policy, bind, bind, lambda: self._unbind(dead), self._change_policy])()
            self._add("basic.get", queue=queue)
            self._add("basic.reject")

    def _change_policy(self) -> None:
        if self._chance(0.3):
            exchange, alternate = self._random.choices(self._exchanges, k=2)
            arguments = {"alternate-exchange": alternate} if self._chance(0.7) else {}
            self._add("policy.set", exchange=exchange, arguments=arguments)
        elif self._chance(0.5):
            self._set_policy(self._random.choice(self._queues), self._random.choice(["", *self._exchanges]))
        else:
            self._add("policy.set", queue=self._random.choice(self._queues))

    def _set_policy(self, queue: str, dead: str) -> None:
        others = {
            name: self._random.choice(usual)
            for name, usual in values.QUEUE_POLICY.items()
            if self._chance(0.2)
        }
        self._add("policy.set", queue=queue, arguments={"x-dead-letter-exchange": dead, **others})

    def _bind(self, queue: str | None = None) -> None:
        exchange = self._exchange(["", "amq.direct"])
        self._add(
            "queue.bind",
            queue=self._queue() if queue is None else queue,
            exchange=exchange,
            **self._binding(exchange),
        )

    def _bind_exchange(self) -> None:
        source = self._exchange([""])
        self._add("exchange.bind", source=source, destination=self._exchange([""]), **self._binding(source))

    def _binding(self, source: str) -> Fields:
        kinds = [
            step.fields["type"]
            for step in self._earlier("exchange.declare")
            if step.fields["exchange"] == source
        ]
        kind = kinds[0] if kinds else ""
        keys = {
            "topic": values.PATTERN,
            "x-consistent-hash": values.WEIGHT,
            "x-local-random": values.EMPTY_KEY,
        }
        key = self._pick(keys.get(kind, values.KEY))
        has_arguments = kind == "headers" or self._chance(0.1)
        return {
            "routing_key": key,
            "arguments": self._table(values.BINDING_ARGUMENTS) if has_arguments else {},
        }

    def _unbind(self, exchange: str | None = None) -> None:
        if binds := [step for step in self._earlier("queue.bind") if step.fields["exchange"] == exchange]:
            bind = self._random.choice(binds)
        elif self._chance(0.2):
            self._random.choice([self._bind, self._bind_exchange])()
            bind = self._steps.pop()
        else:
            bind = self._random.choice(self._earlier("queue.bind") + self._earlier("exchange.bind"))
        self._add(bind.method.replace("bind", "unbind"), **bind.fields)

    def _publish(self, exchange: str | None = None, more_headers: Fields | None = None) -> None:
        if not exchange and self._chance(0.5):
            exchange, key = "", self._queue()
        else:
            exchange, key = exchange or self._exchange([]), self._pick(values.KEY)
        properties = self._table(values.PROPERTIES)
        headers = self._table(values.HEADERS) | (more_headers or {})
        if self._is_odd():
            name = self._random.choice(list(values.ODD_HEADERS))
            headers[name] = self._random.choice(values.ODD_HEADERS[name])
        if headers:
            properties["headers"] = headers
        # Three padded bodies exceed the usual `x-max-length-bytes`.
        padding = "b" * 40_000 if self._favourites["x-max-length-bytes"] else ""
        body = self._pick(Choice([f"m{len(self._steps)}{padding}"], ["", values.BINARY, "b" * 200_000]))
        flags = self._flags(mandatory=0.3, immediate=self._oddness / 20)
        self._add(
            "basic.publish", exchange=exchange, routing_key=key, **flags, body=body, properties=properties
        )

    def _request(self) -> None:
        """A request with direct reply-to, and its answer."""
        queue, requester = self._queue(), self._channel
        self._add("basic.consume", queue=REPLY_TO, consumer_tag="reply", no_ack=not self._is_odd())
        self._add(
            "basic.publish", exchange="", routing_key=queue, body="request", properties={"reply_to": REPLY_TO}
        )
        self._channel = self._random.choice(self._channels)
        self._add("basic.get", queue=queue)
        self._add(
            "basic.publish",
            exchange="",
            routing_key=LAST_REPLY_TO,
            body="reply",
            **self._flags(mandatory=0.3),
        )
        self._channel = requester
        self._add("basic.cancel", consumer_tag="reply")

    def _consume(self) -> None:
        if self._chance(0.5):
            self._add("basic.qos", prefetch_count=self._random.randint(1, 3))
        tag = self._pick(Choice([f"c{len(self._steps)}"], ["same", values.BINARY, "t" * 255]))
        flags = self._flags(no_ack=0.2, exclusive=0.08, no_local=0.05, nowait=0.05)
        arguments = self._table(values.CONSUMER_ARGUMENTS)
        self._add("basic.consume", queue=self._queue(), consumer_tag=tag, **flags, arguments=arguments)

    def _cancel(self) -> None:
        tags = [step.fields["consumer_tag"] for step in self._earlier("basic.consume", on_this_channel=True)]
        self._add(
            "basic.cancel", consumer_tag=self._random.choice(tags or ["none"]), **self._flags(nowait=0.1)
        )

    def _get(self) -> None:
        self._add("basic.get", queue=self._queue(), **self._flags(no_ack=0.2))

    def _get_and_settle(self) -> None:
        queue = self._queue()
        for _ in range(self._random.randint(1, 3)):
            self._add("basic.get", queue=queue)
            self._settle()

    def _settle(self) -> None:
        method = self._random.choice(["basic.ack", "basic.nack", "basic.nack", "basic.reject"])
        which = self._pick(
            Choice([{"nth": nth} for nth in range(3)], [{"delivery_tag": 0}, {"delivery_tag": 999}])
        )
        flags = self._flags(multiple=0.3 * (method != "basic.reject"), requeue=0.5 * (method != "basic.ack"))
        self._add(method, **which, **flags)

    def _qos(self) -> None:
        count, size = self._pick(Choice([0, 1, 2], [65535])), self._pick(Choice([0], [0, 1000]))
        self._add("basic.qos", prefetch_count=count, prefetch_size=size, **self._flags(**{"global": 0.3}))

    def _recover(self) -> None:
        self._add("basic.recover", requeue=not self._is_odd())

    def _purge(self) -> None:
        self._add("queue.purge", queue=self._queue(), **self._flags(nowait=0.1))

    def _delete_queue(self) -> None:
        self._add("queue.delete", queue=self._queue(), **self._flags(if_empty=0.4, if_unused=0.4, nowait=0.1))
        if self._chance(0.7):
            self._redeclare("queue", self._steps[-1].fields["queue"], self._declare_queue)

    def _delete_exchange(self) -> None:
        self._add(
            "exchange.delete", exchange=self._exchange(["", "amq.direct"]), **self._flags(if_unused=0.5)
        )
        if self._chance(0.7):
            self._redeclare("exchange", self._steps[-1].fields["exchange"], self._declare_exchange)

    def _close(self) -> None:
        self._add(self._random.choice(["channel.close", "connection.close", "connection.break"]))

    def _change_mode(self) -> None:
        self._add(self._random.choice(["confirm.select", "tx.select", "tx.commit", "tx.rollback"]))

    def _add(self, method: str, /, **fields: object) -> None:
        given = {name: value for name, value in fields.items() if value != {}}
        self._steps.append(Step(*self._channel, method, given))

    def _earlier(self, method: str, on_this_channel: bool = False) -> Program:
        steps = [step for step in self._steps if step.method == method]
        return [
            step for step in steps if not on_this_channel or (step.connection, step.channel) == self._channel
        ]

    def _queue(self) -> str:
        return self._random.choice(values.ODD_NAMES if self._chance(self._oddness / 3) else self._queues)

    def _exchange(self, built_in: list[str]) -> str:
        """Concurrent programs share the built-in exchanges, so none publishes to them."""
        return self._random.choice(
            values.ODD_NAMES + built_in if self._chance(self._oddness / 3) else self._exchanges
        )

    def _table(self, choices: dict[str, Choice]) -> Fields:
        for name in choices:
            self._favourites.setdefault(name, self._chance(0.5 if name in _INFLUENTIAL else 0.15))
        return {
            name: self._pick(choice)
            for name, choice in choices.items()
            if self._favourites[name] and self._chance(0.6)
        }

    def _flags(self, **chances: float) -> Fields:
        return {name: True for name, chance in chances.items() if self._chance(chance)}

    def _pick(self, choice: Choice) -> Value:
        return self._random.choice(choice.odd if self._is_odd() else choice.usual)

    def _is_odd(self) -> bool:
        return self._chance(self._oddness)

    def _chance(self, chance: float) -> bool:
        return self._random.random() < chance
