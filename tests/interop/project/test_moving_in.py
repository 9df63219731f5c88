"""The move of docs/rabbitmq.md by its own commands, definitions in both directions, and default ports."""

import base64
import hashlib
import json
import re
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pika
import pytest
import redis
from pika.adapters.blocking_connection import BlockingChannel

from harness.broker import HOST
from harness.cluster import Cluster, Node, binary
from harness.management import Management
from harness.paths import ROOT
from harness.process import HarnessError, Process, call, wait_for
from harness.rabbitmq import RabbitMq, install, running_rabbitmq

Json = dict[str, Any]

RABBITMQ_PORT = 5772
BACKLOG = range(100_000)
LATE_ON_RABBITMQ = range(100_000, 101_000)
ON_QUORATE = range(101_000, 102_000)
# The page's src-prefetch-count.
SHOVEL_PREFETCH = 1000
PASSWORD = "imported"


def user(name: str, tags: list[str], limits: Json) -> Json:
    salted = b"salt" + hashlib.sha256(f"salt{PASSWORD}".encode()).digest()
    return {
        "name": name,
        "password_hash": base64.b64encode(salted).decode(),
        "hashing_algorithm": "rabbit_password_hashing_sha256",
        "tags": tags,
        "limits": limits,
    }


def rule(pattern: str, definition: Json) -> Json:
    return {"pattern": pattern, "apply-to": "queues", "priority": 1, "definition": definition}


def in_shop(*items: Json) -> list[Json]:
    return [{"vhost": "shop", **item} for item in items]


DURABLE = {"durable": True, "auto_delete": False}
TO_QUEUE = {"destination_type": "queue", "arguments": {}}
DEFINITIONS: Json = {
    "vhosts": [{"name": "shop", "metadata": {"description": "The web shop", "tags": ["eu"]}}],
    "users": [
        user("root", ["administrator"], {}),
        user("app", ["policymaker", "team-shop"], {"max-connections": 50, "max-channels": 500}),
    ],
    "permissions": in_shop({"user": "app", "configure": "^orders", "write": ".*", "read": ".*"}),
    "topic_permissions": in_shop({"user": "app", "exchange": "events", "write": r"^order\.", "read": ".*"}),
    "exchanges": in_shop({"name": "events", "type": "topic", "arguments": {}, **DURABLE}),
    "queues": in_shop(
        {"name": "orders", "arguments": {"x-queue-type": "quorum", "x-delivery-limit": 5}, **DURABLE},
        {"name": "rejected", "arguments": {"x-queue-type": "classic", "x-max-priority": 3}, **DURABLE},
    ),
    "bindings": in_shop(
        {"source": "events", "destination": "orders", "routing_key": "order.#", **TO_QUEUE},
        {"source": "amq.fanout", "destination": "rejected", "routing_key": "", **TO_QUEUE},
    ),
    "policies": in_shop({"name": "dead", **rule("^(?!rejected)", {"dead-letter-exchange": "amq.fanout"})}),
    "parameters": in_shop(
        {"component": "operator_policy", "name": "cap", "value": rule(".*", {"max-length": 1_000_000})},
        {"component": "vhost-limits", "name": "limits", "value": {"max-connections": 99, "max-queues": 20}},
    ),
    # Not an object: rabbitmqctl exports that as a list of pairs.
    "global_parameters": [{"name": "owner", "value": "team shop"}],
}


@pytest.fixture
def rabbit(logs: Path) -> Iterator[RabbitMq]:
    with running_rabbitmq(install(), logs, RABBITMQ_PORT) as rabbit:
        rabbit.rabbitmqctl(["await_startup"])
        yield rabbit


def test_the_documented_move_loses_nothing_when_the_leader_dies(
    rabbit: RabbitMq, cluster: Cluster, logs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(step: str) -> str:
        env = {**rabbit.env, "QUORATE_ENDPOINT": ",".join(node.address for node in cluster.nodes)}
        return call(["bash", "-ec", f'quorate() {{ "{binary()}" "$@"; }}\n{step}'], env, logs)

    copy_definitions, add_user, start_shovel, list_queues, remove_shovel = documented_steps(cluster)
    rabbit.rabbitmqctl(["import_definitions", write(logs, DEFINITIONS)])
    publish(RABBITMQ_PORT, BACKLOG)

    run(copy_definitions)
    run(add_user)
    monkeypatch.setenv("QUORATE_USER", "root")
    monkeypatch.setenv("QUORATE_PASSWORD", PASSWORD)
    run(start_shovel)

    # The worst case: the shovel loses its connection together with the leader.
    victim = wait_for("the shovel to connect", lambda: node_of_shovel(cluster))
    cluster.make_leader(victim)
    survivor = next(node for node in cluster.nodes if node is not victim)
    expected = {*BACKLOG, *LATE_ON_RABBITMQ, *ON_QUORATE}
    received: set[int] = set()
    with channel_to(survivor.amqp_port) as channel:
        channel.basic_qos(prefetch_count=1000)
        consume(channel, received, distinct_count=5000)
        victim.stop(signal.SIGKILL)
        with channel_to(RABBITMQ_PORT) as source:
            left_at_kill = ready_count(source, "orders")
        assert left_at_kill > SHOVEL_PREFETCH, "the leader died too late"

        publish(RABBITMQ_PORT, LATE_ON_RABBITMQ)
        publish(survivor.amqp_port, ON_QUORATE)
        consume(channel, received, len(expected))
        wait_for("RabbitMQ to be empty", lambda: "orders\t0\n" in run(list_queues))
        run(remove_shovel)

    assert received == expected
    queue = json.loads(cluster.cli("queue", "show", "orders", "--vhost=shop", "--json"))
    duplicate_count = queue["counts"]["published"] - len(expected)
    print(f"{len(expected)} messages, {left_at_kill} on RabbitMQ at the kill, {duplicate_count} duplicates")
    assert 0 <= duplicate_count <= SHOVEL_PREFETCH


def test_quorate_imports_the_export_of_rabbitmq(rabbit: RabbitMq, cluster: Cluster, logs: Path) -> None:
    rabbit.rabbitmqctl(["import_definitions", write(logs, DEFINITIONS)])
    theirs = export_of(rabbit, logs)
    cluster.cli("definitions", "import", write(logs, theirs))
    assert missing(DEFINITIONS, json.loads(cluster.cli("definitions", "export"))) == []

    federation = {"name": "federated", **rule("^orders", {"federation-upstream-set": "all"})}
    with pytest.raises(HarnessError, match=r"(?s)exited with 1:.*federation-upstream-set"):
        cluster.cli("definitions", "import", write(logs, {**theirs, "policies": in_shop(federation)}))

    cluster.cli("auth", "enable")
    check_policy_and_topic_permissions(cluster.nodes[0].amqp_port)


def test_rabbitmq_imports_the_export_of_quorate(rabbit: RabbitMq, cluster: Cluster, logs: Path) -> None:
    native = in_shop(
        {"name": "mixed", **rule("^jobs", {"max-length": 10, "backoff_initial_ms": 500})},
        {"name": "native", **rule("^mails", {"backoff_initial_ms": 500})},
    )
    cluster.cli("definitions", "import", write(logs, DEFINITIONS))
    cluster.cli("definitions", "import", write(logs, {"policies": native}))
    cluster.cli("user", "add", "native", "--password=argon2id")
    cluster.cli("quota", "set", "vhost", "/", "--bytes=1GiB", "--channels=10")
    cluster.cli("queue", "declare", "native")

    ours = json.loads(cluster.cli("definitions", "export"))
    rabbit.rabbitmqctl(["import_definitions", write(logs, ours)])
    theirs = export_of(rabbit, logs)
    assert missing(DEFINITIONS, theirs) == []
    portable: Json = {
        "policies": [{"name": "mixed", "definition": {"max-length": 10}}],
        "users": [{"name": "native"}],
        "queues": [{"name": "native"}],
    }
    assert missing(portable, theirs) == []
    check_policy_and_topic_permissions(RABBITMQ_PORT)


def test_dev_takes_each_default_port_that_is_free(logs: Path, tmp_path: Path) -> None:
    @contextmanager
    def dev(taken: int) -> Iterator[None]:
        with (
            socket.create_server((HOST, taken)),
            Process([binary(), "dev"], logs / f"{taken}.log", cwd=tmp_path) as process,
        ):
            wait_for("dev to start", lambda: "Ctrl-C" in process.output() or process.status() is not None)
            assert process.status() is None and f":{taken}" not in process.output()
            yield
            process.stop(signal.SIGINT)

    with dev(taken=6379):
        assert Management().get("overview")["product_name"] == "Quorate"
    with dev(taken=15672), redis.Redis(HOST, 6379) as client:
        assert client.ping()


def documented_steps(cluster: Cluster) -> list[str]:
    page = (ROOT / "docs" / "rabbitmq.md").read_text()
    for host, node in zip("abc", cluster.nodes, strict=True):
        page = page.replace(f"@{host}:5672/", f"@{HOST}:{node.amqp_port}/")
    return re.findall(r"moving-in runs it -->\n```sh\n(.*?)```", page, re.DOTALL)


def node_of_shovel(cluster: Cluster) -> Node | None:
    try:
        connections = json.loads(cluster.cli("connections", "--json"))["connections"]
    except HarnessError:
        # On a busy machine, no node may answer the command's probe in time.
        return None
    names = [connection["node_name"] for connection in connections if connection["user"] == "shovel"]
    return next((node for node in cluster.nodes if node.name in names), None)


@contextmanager
def channel_to(port: int) -> Iterator[BlockingChannel]:
    url = f"amqp://app:{PASSWORD}@{HOST}:{port}/shop?heartbeat=0"
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        yield connection.channel()


def publish(port: int, numbers: range) -> None:
    """Returns when the broker has stored them."""
    with channel_to(port) as channel:
        channel.tx_select()
        for number in numbers:
            properties = pika.BasicProperties(delivery_mode=2, user_id="app", headers={"n": number})
            channel.basic_publish("events", "order.new", str(number).encode(), properties)
            if number % 500 == 0:
                channel.tx_commit()
        channel.tx_commit()


def consume(channel: BlockingChannel, received: set[int], distinct_count: int) -> None:
    for delivery, properties, body in channel.consume("orders", inactivity_timeout=120):
        assert delivery and delivery.delivery_tag and properties and body, f"only {len(received)} arrived"
        number = int(body)
        assert (properties.user_id, (properties.headers or {})["n"]) == ("app", number)
        received.add(number)
        if delivery.delivery_tag % 100 == 0:
            channel.basic_ack(delivery.delivery_tag, multiple=True)
        if len(received) == distinct_count:
            return


def ready_count(channel: BlockingChannel, queue: str) -> int:
    return channel.queue_declare(queue, passive=True).method.message_count or 0


def check_policy_and_topic_permissions(port: int) -> None:
    with channel_to(port) as channel:
        channel.confirm_delivery()
        channel.basic_publish("events", "order.new", b"")
        delivery, _, _ = channel.basic_get("orders")
        assert delivery and delivery.delivery_tag
        channel.basic_reject(delivery.delivery_tag, requeue=False)
        wait_for("the dead letter", lambda: ready_count(channel, "rejected"))
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
            channel.basic_publish("events", "refund.new", b"")


def write(directory: Path, definitions: Json) -> str:
    file = directory / "imported.json"
    file.write_text(json.dumps(definitions))
    return str(file)


def export_of(rabbit: RabbitMq, directory: Path) -> Json:
    file = directory / "exported.json"
    rabbit.rabbitmqctl(["export_definitions", str(file)])
    return dict(json.loads(file.read_text()))


def missing(expected: Json, exported: Json) -> list[Json]:
    """The expected definitions that the export lacks. It may have further ones, and further fields."""
    return [
        item
        for kind, items in expected.items()
        for item in items
        if not any(contains(found, item) for found in exported.get(kind, []))
    ]


def contains(whole: object, part: object) -> bool:
    if isinstance(whole, dict) and isinstance(part, dict):
        return all(contains(whole.get(key, {}), value) for key, value in part.items())
    return whole == part
