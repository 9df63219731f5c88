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

from harness.broker import HOST, management_port
from harness.cluster import Cluster, binary
from harness.management import Management
from harness.paths import ROOT
from harness.process import HarnessError, Process, call, wait_for
from harness.rabbitmq import MANAGEMENT_PLUGIN, RabbitMq, install, running_rabbitmq

Json = dict[str, Any]

RABBITMQ_PORT = 5772
BACKLOG = range(20_000)
LATE_ON_RABBITMQ = range(20_000, 21_000)
ON_QUORATE = range(21_000, 22_000)
PASSWORD = "imported"
# Definitions with users make the cluster require logins.
ROOT_LOGIN = ("--user=root", f"--password={PASSWORD}")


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
    with running_rabbitmq(install(), logs, RABBITMQ_PORT, [MANAGEMENT_PLUGIN]) as rabbit:
        rabbit.rabbitmqctl(["await_startup"])
        yield rabbit


def test_the_documented_move_and_the_way_back_lose_nothing(
    rabbit: RabbitMq, cluster: Cluster, logs: Path
) -> None:
    env = {**rabbit.env, "QUORATE_ENDPOINT": ",".join(node.address for node in cluster.nodes)}

    def script(step: str) -> list[str]:
        return ["bash", "-ec", re.sub(r"(?m)^quorate ", f'"{binary()}" ', step)]

    check, copy, follow, last_run, export, start_shovel, shovel_stream = map(
        script, documented_steps(cluster)
    )
    rabbit.rabbitmqctl(["import_definitions", write(logs, DEFINITIONS)])
    Management(RABBITMQ_PORT).put("permissions/shop/root", configure=".*", write=".*", read=".*")
    publish(RABBITMQ_PORT, BACKLOG)
    env["QUORATE_FROM_PASSWORD"] = PASSWORD

    assert f"messages on RabbitMQ: {len(BACKLOG)}" in call(check, env)
    call(copy, env, logs)
    env |= {"QUORATE_USER": "root", "QUORATE_PASSWORD": PASSWORD}
    survivor = cluster.nodes[0]
    expected = {*BACKLOG, *LATE_ON_RABBITMQ, *ON_QUORATE}
    received: list[int] = []
    with Process(follow, logs / "follow.log", env) as following, channel_to(survivor.amqp_port) as channel:
        channel.basic_qos(prefetch_count=1000)
        consume(channel, received, count=100)
        publish(RABBITMQ_PORT, LATE_ON_RABBITMQ)
        publish(survivor.amqp_port, ON_QUORATE)
        consume(channel, received, len(expected))
        channel.basic_ack(0, multiple=True)
        following.stop(signal.SIGINT, grace_s=60)
        assert following.status() == 0, following.output()
    assert sorted(received) == sorted(expected)
    assert "left on RabbitMQ: 0" in call(last_run, env)

    publish(survivor.amqp_port, ON_QUORATE)
    call(script("quorate queue declare audit --type stream --vhost shop"), env)
    call(script("quorate publish audit backlog --vhost shop"), env)
    call(export, env, logs)
    call(start_shovel, env)
    received.clear()
    with channel_to(RABBITMQ_PORT) as channel:
        consume(channel, received, len(ON_QUORATE))
    assert received == list(ON_QUORATE)
    call(shovel_stream, env)
    with channel_to(RABBITMQ_PORT) as channel:
        wait_for("the stream's backlog", lambda: ready_count(channel, "audit") == 1)


def test_quorate_imports_the_export_of_rabbitmq(rabbit: RabbitMq, cluster: Cluster, logs: Path) -> None:
    rabbit.rabbitmqctl(["import_definitions", write(logs, DEFINITIONS)])
    theirs = export_of(rabbit, logs)
    cluster.cli("definitions", "import", write(logs, theirs))
    assert missing(DEFINITIONS, json.loads(cluster.cli("definitions", "export", *ROOT_LOGIN))) == []

    federation = {"name": "federated", **rule("^orders", {"federation-upstream-set": "all"})}
    with pytest.raises(HarnessError, match=r"(?s)exited with 1:.*federation-upstream-set"):
        cluster.cli(
            "definitions", "import", write(logs, {**theirs, "policies": in_shop(federation)}), *ROOT_LOGIN
        )

    check_policy_and_topic_permissions(cluster.nodes[0].amqp_port)


def test_rabbitmq_imports_the_export_of_quorate(rabbit: RabbitMq, cluster: Cluster, logs: Path) -> None:
    native = in_shop(
        {"name": "mixed", **rule("^jobs", {"max-length": 10, "backoff_initial_ms": 500})},
        {"name": "native", **rule("^mails", {"backoff_initial_ms": 500})},
    )
    cluster.cli("definitions", "import", write(logs, DEFINITIONS))
    cluster.cli("definitions", "import", write(logs, {"policies": native}), *ROOT_LOGIN)
    cluster.cli("user", "add", "native", "--new-password=argon2id", *ROOT_LOGIN)
    cluster.cli("quota", "set", "vhost", "/", "--bytes=1GiB", "--channels=10", *ROOT_LOGIN)
    cluster.cli("queue", "declare", "native", *ROOT_LOGIN)

    ours = json.loads(cluster.cli("definitions", "export", *ROOT_LOGIN))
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
        page = page.replace(f"admin:secret@{host}:5672/", f"root:{PASSWORD}@{HOST}:{node.amqp_port}/")
    page = page.replace("admin@rabbit:15672", f"root@{HOST}:{management_port(RABBITMQ_PORT)}")
    return re.findall(r"moving-in runs it -->\n```sh\n(.*?)```", page, re.DOTALL)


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


def consume(channel: BlockingChannel, received: list[int], count: int) -> None:
    for delivery, properties, body in channel.consume("orders", inactivity_timeout=120):
        assert delivery and delivery.delivery_tag and properties and body, f"only {len(received)} arrived"
        number = int(body)
        assert (properties.user_id, (properties.headers or {})["n"]) == ("app", number)
        received.append(number)
        if delivery.delivery_tag % 100 == 0:
            channel.basic_ack(delivery.delivery_tag, multiple=True)
        if len(received) == count:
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
