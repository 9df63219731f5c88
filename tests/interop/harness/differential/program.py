"""A program is a list of steps. Any part of a program is a program too, so that it can be shrunk."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby

from .wire import Fields, Typed

# Part of every name. On the wire it is replaced by the number of the run, so that runs share a broker.
RUN = "~~~~~~"
REPLY_TO = "amq.rabbitmq.reply-to"
# As a routing key, it stands for the `reply_to` of the last message that had one.
LAST_REPLY_TO = "<last reply_to>"
# A time to live is at most this, and has passed by the next step, or it outlasts the program.
SHORT_TTL_MS = 10


@dataclass(frozen=True)
class Step:
    """An AMQP method, `connection.break` or `policy.set`. A method opens its connection and channel.

    `policy.set` replaces the policy of one `queue` or `exchange`. Its keys are given as the `arguments` that
    have the same effect. Without any, it clears the policy.

    An ack, nack or reject without a `delivery_tag` settles the channel's `nth` unacked delivery, if any.

    Consecutive steps with the same `burst` other than 0 are written to their one connection at once, before
    any reply is read. There, the content of a `split` publish waits for the next method of its channel.
    """

    connection: int
    channel: int
    method: str
    fields: Fields = field(default_factory=dict)
    burst: int = 0

    def __str__(self) -> str:
        fields = " ".join(
            name if value is True else f"{name}={shown(value)}" for name, value in self.fields.items()
        )
        burst = f"burst {self.burst}:" if self.burst else ""
        return f"{burst} {self.connection}.{self.channel} {self.method} {fields}".strip()

    @property
    def arguments(self) -> Fields:
        return dict(self.fields.get("arguments", {}))

    @property
    def properties(self) -> Fields:
        return dict(self.fields.get("properties", {}))

    @property
    def starts_timer(self) -> bool:
        """Whether it sets a time to live that passes during the program."""
        ttls = [
            self.arguments.get("x-message-ttl"),
            self.arguments.get("x-expires"),
            self.properties.get("expiration"),
        ]
        texts = [str(ttl.value if isinstance(ttl, Typed) else ttl) for ttl in ttls]
        return any(text.isdecimal() and int(text) <= SHORT_TTL_MS for text in texts)


Program = list[Step]


def writes(program: Program) -> Iterator[Program]:
    """Each burst, and each other step alone."""
    for burst, group in groupby(program, lambda step: step.burst):
        steps = list(group)
        yield from [steps] if burst else ([step] for step in steps)


def with_one_publisher(program: Program) -> Program:
    """Moves every publish to the channel of the first. In bursts, each queue has one publisher already."""
    publishes = [step for step in program if step.method == "basic.publish"]
    return [
        replace(step, connection=publishes[0].connection, channel=publishes[0].channel)
        if step.method == "basic.publish" and not step.burst
        else step
        for step in program
    ]


def shown(value: object) -> str:
    """Without the mark of the run, with `\\xff` for a byte that is not UTF-8, and with repeats counted."""
    text = repr(value).replace(RUN, "").replace("\\udc", "\\x")
    return re.sub(r"(.)\1{30,}", lambda repeat: f"<{len(repeat[0])} times {repeat[1]}>", text)
