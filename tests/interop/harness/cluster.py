"""Three `quorate serve` processes on loopback. The ports are fixed: use it inside the namespace."""

import json
import os
import secrets
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from .broker import HOST, PORT, amqp_url, is_listening, management_port, metrics_port
from .paths import CACHE, ROOT
from .process import HarnessError, Process, call, memory_bytes, wait_for

# What a node logs when a panic closes only a connection.
SURVIVED_PANIC = "closing a connection after a bug:"
# From a node's client port, as in `quorate dev`.
PORT_OFFSETS = {"line": 2, "redis": 4, "zmq-in": 5, "zmq-out": 6, "web": 7}


def binary() -> Path:
    return Path(os.environ.get("QUORATE_BIN", ROOT / "target" / "release" / "quorate")).resolve()


def client_port(index: int) -> int:
    return 7400 + 10 * index


def peer_port(index: int) -> int:
    return client_port(index) + 1


def threads_env(index: int = 0) -> dict[str, str]:
    """Several threads on two of three nodes, as in crates/test-cluster. The flag `--threads` overrides it."""
    return {"QUORATE_THREADS": str((4, 2, 1)[index % 3])}


def drop_broker_settings() -> None:
    """Nodes inherit this process's environment. Call this if they must have their default settings."""
    for name in list(os.environ):
        if name.startswith(("QUORATE_", "RABBITMQ_", "ERL_")) and name != "QUORATE_BIN":
            print(f"ignoring {name}", file=sys.stderr)
            del os.environ[name]


class Node:
    def __init__(
        self,
        index: int,
        data: Path,
        logs: Path,
        management: bool,
        program: Path,
        env: Mapping[str, str] | None,
        secret_env: Mapping[str, str],
    ) -> None:
        self._program = program
        self._env = {**(threads_env(index) if env is None else env), **secret_env}
        self._management = management
        self.name = f"rabbit@node-{index}" if management else f"node-{index}"
        self.client_port = client_port(index)
        self.address = f"{HOST}:{self.client_port}"
        self.peer_port = peer_port(index)
        # Not 5673: the Java suite would take that for a second RabbitMQ node.
        self.amqp_port = PORT + 10 * index
        self.url = amqp_url(self.amqp_port)
        self.web_url = f"http://{HOST}:{self.port('web')}"
        self.data = data / self.name
        self.log = logs / f"{self.name}.log"
        self.process: Process | None = None
        # Further flags of the next start, without the dashes.
        self.flags: list[str] = []
        # A command that runs the program at the next start, such as valgrind.
        self.wrapper: list[str] = []

    def port(self, name: str) -> int:
        return self.client_port + PORT_OFFSETS[name]

    def start(self, peers: str, web_nodes: str) -> None:
        flags = {
            "name": self.name,
            "data": self.data,
            "peers": peers,
            "web-nodes": web_nodes,
            "client-port": self.client_port,
            "peer-port": self.peer_port,
            "http-port": self.client_port + 80,
            "amqp-port": self.amqp_port,
            "extra-amqp-port": self.client_port + 3,
            **{f"{name}-port": self.port(name) for name in PORT_OFFSETS},
        }
        if self._management:
            flags["extra-web-port"] = management_port(self.amqp_port)
            flags["rabbitmq-metrics-port"] = metrics_port(self.amqp_port)
        command = [*self.wrapper, str(self._program), "serve"]
        command += [f"--{flag}={value}" for flag, value in flags.items()]
        self.process = Process([*command, *(f"--{flag}" for flag in self.flags)], self.log, self._env)

    def stop(self, how: signal.Signals) -> None:
        if self.process:
            self.process.stop(how)
            self.process = None

    def send(self, number: signal.Signals) -> None:
        assert self.process, "the node runs"
        os.kill(self.process.pid, number)

    def check(self) -> None:
        """Raises if the node exited without being stopped, or has survived a panic."""
        if self.log.exists() and SURVIVED_PANIC in (log := self.log.read_text(errors="replace")):
            bug = "\n".join(log[log.index(SURVIVED_PANIC) :].splitlines()[:2])
            raise HarnessError(f"{self.name} logged: {bug}")
        if self.process and (status := self.process.status()) is not None:
            tail = "\n".join(self.process.output().splitlines()[-15:])
            raise HarnessError(f"{self.name} exited with {status}:\n{tail}")

    def resident_bytes(self) -> int:
        assert self.process, "the node runs"
        return memory_bytes(self.process.pid, "VmRSS")


class Cluster:
    def __init__(
        self,
        data: Path,
        logs: Path,
        management: bool = False,
        program: Path | None = None,
        env: Mapping[str, str] | None = None,
        has_secret: bool = False,
    ) -> None:
        """With `management`, nodes have the names and the ports that RabbitMQ's tools expect.

        `program` replaces `binary()`. `env` replaces `threads_env()`, so an empty one gives default settings.
        With `has_secret`, the peer port is encrypted, and `cli` acts as the operator. A test needs that if it
        imports users, because the cluster then requires logins.
        """
        self._program = program or binary()
        # The variables of the nodes, and of a command that acts as the operator.
        self.secret_env = {"QUORATE_CLUSTER_SECRET": secrets.token_hex(32)} if has_secret else {}
        self._new_node = partial(
            Node,
            data=data,
            logs=logs,
            management=management,
            program=self._program,
            env=env,
            secret_env=self.secret_env,
        )
        self.nodes = [self._new_node(index) for index in range(3)]

    def start(self, *nodes: Node, until_ready: bool = True) -> None:
        """Starts the nodes, and by default waits until all running nodes are ready."""
        peers = ",".join(f"{HOST}:{node.peer_port}" for node in self.nodes)
        for node in nodes:
            node.start(peers, ",".join(node.web_url for node in self.nodes))
        if until_ready:
            self.leader()
        wait_for("the AMQP ports", lambda: all(is_listening(node.amqp_port) for node in nodes))

    def start_spare(self, *flags: str) -> Node:
        """Starts a further node, which waits for `cluster add`."""
        node = self._new_node(len(self.nodes))
        node.flags += flags
        self.nodes.append(node)
        self.start(node, until_ready=False)
        return node

    def leader(self) -> Node:
        """Waits until all running nodes are ready and name the same running leader."""
        return wait_for("a leader that all running nodes follow", self._agreed_leader)

    def make_leader(self, node: Node) -> None:
        def has_moved() -> bool:
            if self.leader() is not node:
                # A transfer can lose against an election; the next poll repeats it.
                with suppress(HarnessError):
                    self.cli("cluster", "transfer-leader", node.name)
            return self.leader() is node

        wait_for(f"{node.name} to lead", has_moved)

    def make_follower(self, node: Node) -> Node:
        """Transfers leadership away from `node` if it leads. Returns the leader."""
        while (leader := self.leader()) is node:
            self.make_leader(next(other for other in self._running() if other is not node))
        return leader

    def kill_leader(self, spare: Node) -> Node:
        """Sends SIGKILL to the leader, which is never `spare`, and returns it."""
        leader = self.make_follower(spare)
        leader.stop(signal.SIGKILL)
        return leader

    def cli(self, *arguments: str) -> str:
        endpoints = ",".join(node.address for node in self._running())
        return call([self._program, *arguments], env={"QUORATE_ENDPOINT": endpoints, **self.secret_env})

    def check(self) -> None:
        for node in self.nodes:
            node.check()

    def _running(self) -> list[Node]:
        return [node for node in self.nodes if node.process]

    def _agreed_leader(self) -> Node | None:
        self.check()
        try:
            status = json.loads(self.cli("cluster", "status", "--json", "--timeout=2s"))
        except HarnessError:
            return None
        leaders = {
            view["address"]: view["leader"]["client_address"]
            for view in status["nodes"]
            if view.get("leader") and not view.get("not_ready")
        }
        running = self._running()
        for candidate in running:
            if all(leaders.get(node.address) == candidate.address for node in running):
                return candidate
        return None


@contextmanager
def running_cluster(
    logs: Path,
    management: bool = False,
    flags: Sequence[str] = (),
    program: Path | None = None,
    env: Mapping[str, str] | None = None,
    has_secret: bool = False,
) -> Iterator[Cluster]:
    """A new cluster. On exit it is killed and its data removed; a node that crashed is an error."""
    with tempfile.TemporaryDirectory(prefix="data-", dir=CACHE) as data:
        cluster = Cluster(Path(data), logs, management, program, env, has_secret)
        for node in cluster.nodes:
            node.flags += flags
        try:
            cluster.start(*cluster.nodes)
            yield cluster
            cluster.check()
        finally:
            for node in cluster.nodes:
                node.stop(signal.SIGKILL)
