"""One RabbitMQ node or three, with default settings, to compare Quorate with."""

import json
import os
import secrets
import signal
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from . import fetch
from .broker import PORT, is_listening, management_port, metrics_port
from .management import Management
from .paths import CACHE
from .process import HarnessError, Process, call, wait_for

EPMD_PORT = 4369
VERSION = "4.2.5"
# The AMQP ports of a cluster, and those on which its nodes reach each other.
CLUSTER_PORTS = (PORT, PORT + 10, PORT + 20)
PEER_PORTS = tuple(port + 20_000 for port in CLUSTER_PORTS)
MANAGEMENT_PLUGIN = "rabbitmq_management"
PROMETHEUS_PLUGIN = "rabbitmq_prometheus"
DEBIAN_ERLANG = (
    "base asn1 crypto eldap inets mnesia os-mon parsetools public-key runtime-tools ssl syntax-tools "
    "tools xmerl"
)


class RabbitMq:
    def __init__(
        self, prefix: Path, data: Path, logs: Path, port: int, plugins: Sequence[str], config: str
    ) -> None:
        self._logs = logs
        self._port = port
        self._pid_file = data / "pid"
        self._server: Process | None = None
        (data / "plugins").write_text(f"[{','.join(plugins)}].\n")
        # The management API shows a change only after the statistics interval, by default 5 s.
        settings = f"management.tcp.port = {management_port(port)}\ncollect_statistics_interval = 250\n"
        if PROMETHEUS_PLUGIN in plugins:
            settings += f"prometheus.tcp.port = {metrics_port(port)}\n"
        (data / "rabbitmq.conf").write_text((settings if MANAGEMENT_PLUGIN in plugins else "") + config)
        self.env = {
            "PATH": f"{prefix / 'bin'}:{os.environ['PATH']}",
            "HOME": str(data),
            "LANG": "C.UTF-8",
            "RABBITMQ_NODENAME": "rabbit@localhost",
            "RABBITMQ_NODE_PORT": str(port),
            # One scheduler that does not spin leaves the processor to the tests.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none +S 1",
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(data / "plugins"),
            "RABBITMQ_CONFIG_FILE": str(data / "rabbitmq.conf"),
            "RABBITMQ_MNESIA_BASE": str(data),
            "RABBITMQ_LOG_BASE": str(logs),
            "RABBITMQ_PID_FILE": str(self._pid_file),
        }

    def use_all_cores(self) -> None:
        """Gives the next start Erlang's default schedulers."""
        del self.env["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"]

    def start(self) -> None:
        self.spawn()
        self.wait_until_listening()

    def spawn(self) -> None:
        self._server = Process(["rabbitmq-server"], self._logs / "rabbitmq.log", self.env)

    def wait_until_listening(self) -> None:
        server = self._server
        assert server, "the node was spawned"
        wait_for("RabbitMQ to listen", lambda: is_listening(self._port) or server.status() is not None)
        if server.status() is not None:
            raise HarnessError(f"RabbitMQ did not start:\n{server.output()}")

    def pid(self) -> int:
        """The id of the Erlang VM, which is a child of the start script."""
        return int(self._pid_file.read_text())

    def kill(self) -> None:
        if self._server:
            self._server.kill()
        wait_for("RabbitMQ to exit", lambda: not is_listening(self._port))

    def restart(self) -> None:
        assert self._server, "the node runs"
        self._server.stop(signal.SIGTERM, grace_s=60)
        self.start()

    def rabbitmqctl(self, arguments: list[str]) -> None:
        call(["rabbitmqctl", *arguments], self.env)


@contextmanager
def running_rabbitmq(
    prefix: Path,
    logs: Path,
    port: int = PORT,
    plugins: Sequence[str] = (),
    config: str = "",
    uses_all_cores: bool = False,
) -> Iterator[RabbitMq]:
    """`prefix` is an installation with bin/rabbitmq-server, such as a conda environment.

    `config` has further lines of rabbitmq.conf.
    """
    with tempfile.TemporaryDirectory(prefix="data-", dir=CACHE) as data:
        broker = RabbitMq(prefix, Path(data), logs, port, plugins, config)
        if uses_all_cores:
            broker.use_all_cores()
        with _running_epmd(logs, broker.env):
            try:
                broker.start()
                if MANAGEMENT_PLUGIN in plugins:
                    wait_for("RabbitMQ's first statistics", lambda: _has_statistics(Management(port)))
                yield broker
            finally:
                broker.kill()


@contextmanager
def running_rabbitmq_cluster(prefix: Path, logs: Path, env: Mapping[str, str]) -> Iterator[list[RabbitMq]]:
    """Three clustered nodes at CLUSTER_PORTS that use all cores, with `env` added to their environment."""
    with tempfile.TemporaryDirectory(prefix="data-", dir=CACHE) as directory, ExitStack() as stack:
        names = [f"node-{index}@localhost" for index in range(len(CLUSTER_PORTS))]
        cookie = secrets.token_hex()
        nodes = []
        for name, port, peer_port in zip(names, CLUSTER_PORTS, PEER_PORTS, strict=True):
            data = Path(directory) / name
            data.mkdir()
            (data / ".erlang.cookie").touch(0o600)
            (data / ".erlang.cookie").write_text(cookie)
            (logs / name).mkdir(exist_ok=True)
            node = RabbitMq(prefix, data, logs / name, port, plugins=(), config="")
            node.use_all_cores()
            node.env |= {"RABBITMQ_NODENAME": name, "RABBITMQ_DIST_PORT": str(peer_port), **env}
            nodes.append(node)
        stack.enter_context(_running_epmd(logs, nodes[0].env))
        for node in nodes:
            stack.callback(node.kill)
            node.spawn()
        for node in nodes:
            node.wait_until_listening()
        for node in nodes[1:]:
            node.rabbitmqctl(["join_cluster", names[0]])
            node.wait_until_listening()
        # A quorum queue on fewer nodes would still work, and be faster.
        status = json.loads(call(["rabbitmqctl", "cluster_status", "--formatter=json"], nodes[0].env))
        if sorted(status["running_nodes"]) != names:
            raise HarnessError(f"RabbitMQ's cluster has only the nodes {status['running_nodes']}")
        yield nodes


@contextmanager
def _running_epmd(logs: Path, env: Mapping[str, str]) -> Iterator[None]:
    """Erlang would otherwise start its port mapper as a daemon that outlives the run."""
    with Process(["epmd"], logs / "epmd.log", env):
        wait_for("epmd to listen", lambda: is_listening(EPMD_PORT))
        yield


def _has_statistics(api: Management) -> bool:
    """Until then, the management API answers some requests with status 500."""
    try:
        return "uptime" in api.get(f"nodes/{api.get('overview')['node']}")
    except (HarnessError, OSError):
        return False


def install() -> Path:
    """An installation from conda-forge. It needs micromamba."""

    def create(directory: Path) -> None:
        options = ["--yes", "--quiet", "--channel=conda-forge", f"--prefix={directory / 'env'}"]
        call(["micromamba", "create", *options, f"rabbitmq-server={VERSION}"])

    return fetch.cached(f"rabbitmq-{VERSION}", create) / "env"


def install_from_debian() -> Path:
    """Debian's RabbitMQ, which is 3.10 in Debian 12. It is unpacked, so that no service starts."""

    def create(directory: Path) -> None:
        packages = ["rabbitmq-server", *(f"erlang-{name}" for name in DEBIAN_ERLANG.split())]
        fetch.debian_packages(dict.fromkeys(packages), directory)
        erlang, rabbitmq = directory / "usr/lib/erlang", directory / "usr/lib/rabbitmq"
        for script in erlang.glob("**/bin/erl"):
            script.write_text(script.read_text().replace("=/usr/lib/erlang", f"={erlang}"))
        (directory / "bin").mkdir()
        for program in (*erlang.glob("bin/e*"), *rabbitmq.glob("bin/rabbitmq*")):
            wrapper = directory / "bin" / program.name
            wrapper.write_text(f'#!/bin/sh\nexec "{program.resolve()}" "$@"\n')
            wrapper.chmod(0o755)

    return fetch.cached("rabbitmq-debian", create)
