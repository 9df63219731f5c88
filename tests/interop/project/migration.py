"""A RabbitMQ and a cluster for the tests of `quorate migrate`. Each test has a vhost of its own on both."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from harness import rabbitmq
from harness.broker import HOST, management_port
from harness.cluster import Cluster, binary, running_cluster
from harness.management import Management
from harness.process import Process, call, wait_for

PORT = 5772
TLS_PORT = 5771
STREAM_PORT = 5552
FROM = f"http://guest:guest@{HOST}:{management_port(PORT)}"
QUORUM: dict[str, Any] = {"x-queue-type": "quorum"}
STREAM: dict[str, Any] = {"x-queue-type": "stream"}
OVERSIZED = bytes(17 << 20)
ROUND_MAX = 2000

Arguments = dict[str, Any]
Received = list[tuple[Any, pika.BasicProperties, bytes]]


@dataclass
class Brokers:
    rabbit: rabbitmq.RabbitMq
    cluster: Cluster
    logs: Path
    vhost: str = "/"

    def in_vhost_of(self, request: pytest.FixtureRequest) -> Self:
        self.vhost = request.function.__name__[5:45]
        Management(PORT).put(f"vhosts/{self.vhost}")
        Management(PORT).put(f"permissions/{self.vhost}/guest", configure=".*", write=".*", read=".*")
        return self

    def command(self, *arguments: str) -> list[str]:
        endpoints = ",".join(node.address for node in self.cluster.nodes)
        source = [] if any(it.startswith("--from=") for it in arguments) else [f"--from={FROM}"]
        return [
            str(binary()),
            "migrate",
            f"--endpoint={endpoints}",
            f"--vhost={self.vhost}",
            *source,
            *arguments,
        ]

    def migrate(self, *arguments: str, code: int = 0) -> str:
        done = subprocess.run(self.command(*arguments), capture_output=True, text=True, timeout=300)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def quorate(self, *arguments: str) -> None:
        options = [f"--endpoint={self.cluster.nodes[0].address}", f"--vhost={self.vhost}"]
        subprocess.run([str(binary()), *arguments, *options], check=True, timeout=60)

    def start(self, *arguments: str) -> Process:
        return Process(self.command(*arguments), self.logs / f"{self.vhost}.log")

    @contextmanager
    def channel(self, port: int) -> Iterator[BlockingChannel]:
        with pika.BlockingConnection(pika.ConnectionParameters(HOST, port, self.vhost, heartbeat=0)) as it:
            yield it.channel()

    def there(self) -> AbstractContextManager[BlockingChannel]:
        return self.channel(PORT)

    def here(self) -> AbstractContextManager[BlockingChannel]:
        return self.channel(self.cluster.nodes[0].amqp_port)

    def fill(
        self, queue: str, bodies: list[bytes], arguments: Arguments | None = None, **declare: bool
    ) -> None:
        with self.there() as channel:
            channel.queue_declare(queue, durable=True, arguments=arguments, **declare)
            before = ready(channel, queue)
            for body in bodies:
                channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2))
            wait_for("the publishes", lambda: ready(channel, queue) >= before + len(bodies))

    def count_here(self, queue: str) -> int:
        try:
            with self.here() as channel:
                return ready(channel, queue)
        except pika.exceptions.AMQPError:
            return 0

    def bodies_here(self, queue: str) -> list[bytes]:
        with self.here() as channel:
            return [body for _, _, body in take_all(channel, queue)]


@contextmanager
def running_brokers(name: str, prefix: Path) -> Iterator[Brokers]:
    logs = Path(os.environ["INTEROP_LOGS"], name)
    logs.mkdir()
    call([binary(), "tls", "init", "localhost", "--client", "ann", "--dir", logs])
    files = {"cacertfile": "ca.pem", "certfile": "localhost.pem", "keyfile": "localhost.key"}
    config = [
        "max_message_size = 33554432",
        f"listeners.tcp.default = {PORT}",
        f"listeners.ssl.default = {TLS_PORT}",
        f"management.ssl.port = {management_port(TLS_PORT)}",
        "ssl_options.verify = verify_peer",
        "ssl_options.fail_if_no_peer_cert = true",
        *(
            f"{of}.{key} = {logs / file}"
            for of in ("ssl_options", "management.ssl")
            for key, file in files.items()
        ),
    ]
    names = ("management", "stomp", "stream", "consistent_hash_exchange", "auth_backend_oauth2")
    plugins = [f"rabbitmq_{name}" for name in names]
    with (
        rabbitmq.running_rabbitmq(prefix, logs, PORT, plugins, "\n".join([*config, ""])) as rabbit,
        running_cluster(logs, has_secret=True) as cluster,
        pytest.MonkeyPatch.context() as patch,
    ):
        # The first migration imports guest, and from then on every command needs a login.
        for name, value in cluster.secret_env.items():
            patch.setenv(name, value)
        yield Brokers(rabbit, cluster, logs)


def limit_of(attempts: int) -> dict[str, Any]:
    return {"x-delivery-limit": attempts}


def numbered(numbers: range) -> list[bytes]:
    return [b"%05d" % number for number in numbers]


def ready(channel: BlockingChannel, queue: str) -> int:
    return channel.queue_declare(queue, passive=True).method.message_count or 0


def take_all(channel: BlockingChannel, queue: str) -> Received:
    count = ready(channel, queue)
    received: Received = []
    for delivery, properties, body in channel.consume(queue, inactivity_timeout=60) if count else []:
        assert delivery and delivery.delivery_tag, f"only {len(received)} of {count} arrived"
        assert properties and body is not None
        received.append((delivery, properties, body))
        if len(received) % 100 == 0 or len(received) == count:
            channel.basic_ack(delivery.delivery_tag, multiple=True)
        if len(received) == count:
            channel.cancel()
            break
    return received
