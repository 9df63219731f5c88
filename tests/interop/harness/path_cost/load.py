"""The messages of one measurement, and the nodes that get them."""

import json
import resource
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import requests

from ..cluster import Cluster, Node
from ..process import HarnessError

QUEUE = "jobs"


@dataclass(frozen=True)
class Size:
    name: str
    body_bytes: int
    count: int
    # The messages that a client has in flight.
    window: int


SIZES = (Size("1 KiB", 1 << 10, 10_000, 250), Size("100 KiB", 100 << 10, 400, 10))


class Load:
    def __init__(self, cluster: Cluster, size: Size) -> None:
        self.cluster = cluster
        self.size = size
        self.node: Node = cluster.leader()
        self.body = "x" * size.body_bytes
        self.microseconds = 0.0
        self._uncounted_seconds = 0.0
        self._session = requests.Session()
        self._session.trust_env = False

    def windows(self, count: int | None = None) -> Iterator[range]:
        """The numbers of the messages."""
        for first in range(0, count or self.size.count, self.size.window):
            yield range(first, first + self.size.window)

    def request(self, method: str, path: str, body: object = None, stream: bool = False) -> requests.Response:
        headers = {"Content-Type": "application/json"}
        data = None if body is None else json.dumps(body)
        url = self.node.web_url + path
        response = self._session.request(method, url, data=data, headers=headers, stream=stream, timeout=60)
        if not response.ok:
            raise HarnessError(f"{path}: {response.text}")
        return response

    def post(self, path: str, **body: object) -> Any:  # noqa: ANN401
        return self.request("POST", path, body).json()

    def measure(self, work: Callable[[], object]) -> None:
        """Notes the CPU time for each message, of the nodes and of the commands that `work` runs."""
        before = self._cpu_seconds()
        work()
        self.microseconds = (self._cpu_seconds() - before) / self.size.count * 1e6

    @contextmanager
    def without_commands(self) -> Iterator[None]:
        """For a command that only stands in for a client's library."""
        before = _seconds_of_commands()
        yield
        self._uncounted_seconds += _seconds_of_commands() - before

    def count(self, name: str) -> int:
        """One of the queue's counts."""
        return int(self.request("GET", f"/api/v1/queues/{QUEUE}").json()["counts"][name])

    def _cpu_seconds(self) -> float:
        # Linux's id of a process's CPU clock. /proc has only hundredths of a second.
        clocks = (~node.process.pid << 3 | 2 for node in self.cluster.nodes if node.process)
        return sum(map(time.clock_gettime, clocks)) + _seconds_of_commands() - self._uncounted_seconds


def _seconds_of_commands() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
