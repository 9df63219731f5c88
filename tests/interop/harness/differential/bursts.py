"""Makes a program of bursts from a seed: each has methods in flight on several channels of one connection.

These rules make RabbitMQ's result deterministic:

- Channels have no common order, so each channel has its own queue and exchange.
- Deliveries race with replies. So a channel with a consumer does not read its queue, requeue or close,
  and it cancels only at the start of a burst.
- The count of a declare overtakes publishes, so it follows a get or the declare of an exchange. In a quorum
  queue a get overtakes them too, so all queues are classic.
- A channel learns late that a queue is deleted, and then cancels its consumers of that name. So a deleted
  queue's name is not used again.
- RabbitMQ refuses a method during a commit, so a commit ends its channel's part of a burst. So does a close.
"""

from collections.abc import Callable
from random import Random

from .program import RUN, Program, Step
from .wire import Fields

BURSTS = 4
# Of one channel in one burst.
ACTIONS_MAX = 5
# Two such bodies exceed the frames that Quorate defers for a connection.
LARGE_BODY_BYTES = 140_000
_MISSING = f"missing{RUN}"


def generate_bursts(seed: int) -> Program:
    random = Random(seed)
    channels = [_Channel(random, number) for number in range(1, random.randint(2, 5) + 1)]
    program: Program = []
    for burst in range(1, BURSTS + 2):
        waiting = [each.next_burst(burst) if burst <= BURSTS else each.drain(burst) for each in channels]
        while waiting := [steps for steps in waiting if steps]:
            program.append(random.choice(waiting).pop(0))
    return program


class _Channel:
    def __init__(self, random: Random, number: int) -> None:
        self._random, self._number = random, number
        self._queue, self._exchange = f"q{number}{RUN}", f"x{number}{RUN}"
        # Nothing overtakes a method with `nowait` in Quorate, so many channels have none.
        self._nowait_share = random.choice([0, 0, 0.4])
        self._is_open = self._is_transactional = False
        # Its tag.
        self._consumer: str | None = None
        self._burst = self._publish_count = 0
        self._steps: Program = []

    def next_burst(self, burst: int) -> Program:
        self._burst, self._steps = burst, []
        if not self._is_open:
            self._open()
        if burst == 1:
            self._declare()
        if self._consumer and self._chance(0.6):
            self._cancel()
        for _ in range(self._random.randint(1, ACTIONS_MAX)):
            self._act()
            if self._steps[-1].method == "tx.commit":
                return self._steps
        if not self._consumer and self._chance(0.3):
            self._close()
        return self._steps

    def drain(self, burst: int) -> Program:
        """What is left in the queue is compared too."""
        self._burst, self._steps = burst, []
        if self._consumer:
            self._cancel()
        self._add("basic.consume", queue=self._queue, consumer_tag="rest", no_ack=True)
        return self._steps

    def _open(self) -> None:
        mode = self._random.choice(["confirm.select", "tx.select", None])
        self._is_open, self._is_transactional = True, mode == "tx.select"
        if mode:
            self._add(mode, **({} if self._is_transactional else self._nowait()))

    def _act(self) -> None:
        actions: list[Callable[[], None]] = [self._transfer] * 4 + [self._change_binding, self._qos]
        if not self._consumer:
            actions += [self._get] * 3 + [self._consume, self._purge, self._delete]
        self._random.choice(actions)()

    def _declare(self) -> None:
        self._add("exchange.declare", exchange=self._exchange, type="direct", **self._nowait())
        self._add("queue.declare", queue=self._queue, durable=True, **self._nowait())
        self._add("queue.bind", queue=self._queue, exchange=self._exchange, routing_key="a", **self._nowait())

    def _transfer(self) -> None:
        """A transaction has no other methods, because Quorate routes it at the commit."""
        for _ in range(self._random.randint(1, 4)):
            self._random.choice([self._publish, self._publish, self._settle])()
        if self._is_transactional:
            self._add(self._random.choice(["tx.commit"] * 3 + ["tx.rollback"]))

    def _publish(self, exchange: str | None = None) -> None:
        key = self._random.choice(["a", "a", "b", self._queue])
        exchange = exchange or ("" if key == self._queue else self._exchange)
        self._publish_count += 1
        body = f"m{self._publish_count}" + "b" * LARGE_BODY_BYTES * self._chance(0.04)
        flags = self._flags(mandatory=0.5, split=0.2)
        self._add("basic.publish", exchange=exchange, routing_key=key, body=body, **flags)

    def _settle(self) -> None:
        method = self._random.choice(["basic.ack", "basic.nack", "basic.reject"])
        may_requeue = method != "basic.ack" and not self._consumer
        flags = self._flags(multiple=0.4 * (method != "basic.reject"), requeue=0.6 * may_requeue)
        # Only the tag 0 also settles the gets of this burst.
        is_all = "multiple" in flags and not self._consumer
        self._add(method, **({"delivery_tag": 0} if is_all else {"nth": self._random.randrange(3)}), **flags)

    def _change_binding(self) -> None:
        binding = {"queue": self._queue, "exchange": self._exchange, "routing_key": "b"}
        if self._chance(0.6):
            self._add("queue.bind", **binding, **self._nowait())
        else:
            self._add("queue.unbind", **binding)

    def _qos(self) -> None:
        self._add("basic.qos", prefetch_count=self._random.randrange(4))

    def _get(self) -> None:
        self._add("basic.get", queue=self._queue, **self._flags(no_ack=0.2))
        if self._chance(0.3):
            self._add("queue.declare", queue=self._queue, durable=True, **self._flags(passive=0.5))

    def _consume(self) -> None:
        self._consumer = f"c{self._burst}"
        flags = self._flags(no_ack=0.2, exclusive=0.1) | self._nowait()
        self._add("basic.consume", queue=self._queue, consumer_tag=self._consumer, **flags)

    def _cancel(self) -> None:
        self._add("basic.cancel", consumer_tag=self._consumer, **self._nowait())
        self._consumer = None

    def _purge(self) -> None:
        self._add("queue.purge", queue=self._queue, **self._nowait())

    def _delete(self) -> None:
        if self._chance(0.5):
            self._add("queue.delete", queue=self._queue, **self._nowait())
            self._queue = f"q{self._number}.{self._burst}.{len(self._steps)}{RUN}"
        else:
            self._add("exchange.delete", exchange=self._exchange, **self._nowait())
        self._declare()

    def _close(self) -> None:
        is_refused = self._chance(0.6)
        if is_refused:
            self._refuse()
            # The broker must discard these.
            queue = self._queue
            for _ in range(self._random.randrange(3)):
                self._act()
            self._queue = queue
        if not is_refused or self._chance(0.3):
            self._add("channel.close")
        self._is_open, self._consumer = False, None

    def _refuse(self) -> None:
        refusals: list[Callable[[], None]] = [
            lambda: self._add("basic.get", queue=_MISSING),
            lambda: self._add("basic.consume", queue=_MISSING, consumer_tag="none", **self._nowait()),
            lambda: self._add("queue.bind", queue=self._queue, exchange=_MISSING, **self._nowait()),
            lambda: self._add("exchange.declare", exchange=self._exchange, type="fanout", **self._nowait()),
        ]
        if not self._is_transactional:
            refusals += [
                lambda: self._publish(_MISSING),
                lambda: self._add("basic.ack", delivery_tag=999),
                lambda: self._add("tx.commit"),
            ]
        self._random.choice(refusals)()

    def _add(self, method: str, /, **fields: object) -> None:
        self._steps.append(Step(0, self._number, method, fields, self._burst))

    def _nowait(self) -> Fields:
        return self._flags(nowait=self._nowait_share)

    def _flags(self, **chances: float) -> Fields:
        return {name: True for name, chance in chances.items() if self._chance(chance)}

    def _chance(self, chance: float) -> bool:
        return self._random.random() < chance
