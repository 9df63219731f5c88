"""One RabbitMQ node with default settings, to see which tests it passes."""

import os
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .broker import PORT, is_listening
from .paths import CACHE
from .process import HarnessError, Process, call, wait_for

EPMD_PORT = 4369


class RabbitMq:
    def __init__(self, prefix: Path, data: Path, logs: Path) -> None:
        self._logs = logs
        self._server: Process | None = None
        (data / "plugins").write_text("[].\n")
        self.env = {
            "PATH": f"{prefix / 'bin'}:{os.environ['PATH']}",
            "HOME": str(data),
            "LANG": "C.UTF-8",
            "RABBITMQ_NODENAME": "rabbit@localhost",
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(data / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(data),
            "RABBITMQ_LOG_BASE": str(logs),
        }

    def start(self) -> None:
        server = self._server = Process(["rabbitmq-server"], self._logs / "rabbitmq.log", self.env)
        wait_for("RabbitMQ to listen", lambda: is_listening(PORT) or server.status() is not None)
        if server.status() is not None:
            raise HarnessError(f"RabbitMQ did not start:\n{server.output()}")

    def kill(self) -> None:
        if self._server:
            self._server.kill()
        wait_for("RabbitMQ to exit", lambda: not is_listening(PORT))

    def restart(self) -> None:
        assert self._server, "the node runs"
        self._server.stop(signal.SIGTERM, grace_s=60)
        self.start()

    def rabbitmqctl(self, arguments: list[str]) -> None:
        call(["rabbitmqctl", *arguments], self.env)


@contextmanager
def running_rabbitmq(prefix: Path, logs: Path) -> Iterator[RabbitMq]:
    """`prefix` is an installation with bin/rabbitmq-server, such as a conda environment."""
    with tempfile.TemporaryDirectory(prefix="data-", dir=CACHE) as data:
        broker = RabbitMq(prefix, Path(data), logs)
        # Erlang would otherwise start its port mapper as a daemon that outlives the run.
        with Process(["epmd"], logs / "epmd.log", broker.env):
            wait_for("epmd to listen", lambda: is_listening(EPMD_PORT))
            try:
                broker.start()
                yield broker
            finally:
                broker.kill()
