"""What the harness knows about a suite."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from ..broker import Broker
from ..results import Result


@dataclass(frozen=True)
class Context:
    # What `Suite.prepare` returned.
    source: Path
    logs: Path
    test_filter: str
    # On the clock of `time.monotonic`.
    deadline: float
    # None for the project's suites, whose tests start their own clusters.
    broker: Broker | None

    def remaining_s(self) -> float:
        return max(0, self.deadline - time.monotonic())


@dataclass(frozen=True)
class Suite:
    name: str
    title: str
    # With skipped tests. Another number of results is an error, so no test is dropped unnoticed.
    test_count: int
    timeout_s: float
    # Downloads and builds the suite unless it is cached. Only this step has a network.
    prepare: Callable[[], Path]
    run: Callable[[Context], Iterator[Result]]
    # Whether a third-party suite calls RabbitMQ's management API.
    management: bool = False
