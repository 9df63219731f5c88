"""One workload on RabbitMQ and on three nodes. RabbitMQ must have their metrics, with the same sums."""

import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pika
import pytest
import requests
from pika.adapters.blocking_connection import BlockingChannel

from harness import rabbitmq
from harness.broker import HOST, PORT, management_port, metrics_port
from harness.quorate import running_quorate

RABBITMQ_PORT = 5772
NODE_PORTS = [PORT, PORT + 10, PORT + 20]
# RabbitMQ reports a change only after its statistics interval.
AGREE_WITHIN_S = 20

# Measures of the machine, and sizes, which here include a message's properties. RabbitMQ also counts a socket
# as a closed connection if it never opened one, and stops updating the utilisation of an idle queue.
OTHER_VALUES = re.compile(r"_bytes(_total)?$|_fds$|_uptime_|connections_closed|utilisation")
# Labels whose values are ids, and labels that a sum of several series has lost.
OTHER_LABELS = re.compile(r"_channel_|_connection_|_prefetch$|_queue_.*_published_total$")
# Every node has its identity. RabbitMQ has no timestamp for a quorum queue, and also counts HTTP logins.
NOT_COMPARED = re.compile(r'_(identity|build)_info|head_message_timestamp.*"busy"|protocol="http"| NaN')

# What differs, the value here, and that on RabbitMQ.
Differences = list[tuple[tuple[str, ...], object, object]]

MESSAGE_STATS = "deliver deliver_no_ack get get_no_ack get_empty deliver_get redeliver"
CHURN = "connection_created channel_created channel_closed"
FIELDS = {
    "overview": [
        *(f"message_stats.{name}" for name in f"{MESSAGE_STATS} publish confirm".split()),
        *(f"message_stats.{name}_unroutable" for name in ("drop", "return")),
        *(f"churn_rates.{name}" for name in f"{CHURN} queue_declared queue_created queue_deleted".split()),
    ],
    **{
        f"exchanges/%2F/{name}": ["message_stats.publish_in", "message_stats.publish_out"]
        for name in ("x", "amq.default")
    },
    "queues/%2F/busy": [
        *(f"message_stats.{name}" for name in f"{MESSAGE_STATS} ack".split()),
        *(
            f"consumer_details.0.{name}"
            for name in ("prefetch_count", "ack_required", "channel_details.number")
        ),
    ],
    "queues/%2F/idle": [
        *(f"message_stats.{name}" for name in MESSAGE_STATS.split()),
        *("head_message_timestamp", "consumer_utilisation", "messages_ready", "messages_unacknowledged"),
    ],
    "queues/%2F/automatic": ["message_stats.deliver_no_ack", "consumer_utilisation", "message_bytes_ready"],
    "queues/%2F/stuck": ["message_stats.deliver", "head_message_timestamp"],
}


@contextmanager
def workload(port: int) -> Iterator[None]:
    """Every kind of publish, delivery and settlement. Its connection stays open, with unacked messages."""

    def connect(password: str = "guest") -> pika.BlockingConnection:
        login = pika.PlainCredentials("guest", password)
        return pika.BlockingConnection(pika.ConnectionParameters(HOST, port, credentials=login, heartbeat=0))

    def publish(
        channel: BlockingChannel,
        exchange: str,
        key: str,
        timestamp: int | None = None,
        mandatory: bool = False,
    ) -> None:
        with suppress(pika.exceptions.UnroutableError):
            channel.basic_publish(exchange, key, b"x", pika.BasicProperties(timestamp=timestamp), mandatory)

    def get(channel: BlockingChannel) -> int:
        method, *_ = channel.basic_get("idle")
        assert method and method.delivery_tag
        return method.delivery_tag

    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        connect("wrong")
    with connect() as brief:
        brief.channel().queue_declare("brief", exclusive=True)
    with connect() as connection:
        channel, plain, transactional = (connection.channel() for _ in range(3))
        channel.confirm_delivery()
        channel.exchange_declare("x", "direct", durable=True)
        for queue in ("idle", "busy", "stuck", "automatic", "automatic"):
            kind = "quorum" if queue == "busy" else "classic"
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
        for queue in ("idle", "busy"):
            channel.queue_bind(queue, "x", "both")
        for timestamp in range(1000, 1008):
            publish(channel, "x", "both", timestamp)
            publish(channel, "", "stuck")
        for exchange in ("x", ""):
            publish(channel, exchange, "nowhere")
            publish(channel, exchange, "nowhere", mandatory=True)
            publish(plain, exchange, "nowhere")

        assert plain.basic_get("automatic")[0] is None
        plain.basic_get("idle", auto_ack=True)
        plain.basic_reject(get(plain))
        plain.basic_ack(get(plain))
        get(plain)
        transactional.tx_select()
        transactional.basic_ack(get(transactional))
        publish(transactional, "", "automatic")
        publish(transactional, "x", "nowhere")
        transactional.tx_commit()

        received: list[None] = []
        plain.basic_consume("automatic", lambda *_: received.append(None), auto_ack=True)
        plain.basic_qos(prefetch_count=2)
        plain.basic_consume("stuck", lambda *_: received.append(None))
        channel.basic_qos(prefetch_count=20)
        channel.basic_consume("busy", lambda *_: received.append(None))
        while len(received) < 11:
            connection.process_data_events(0.05)
        channel.basic_ack(5, multiple=True)
        yield


@pytest.fixture(scope="module")
def reference() -> Iterator[Path]:
    plugins = [rabbitmq.MANAGEMENT_PLUGIN, rabbitmq.PROMETHEUS_PLUGIN]
    prefix, logs = Path(os.environ["RABBITMQ"]), Path(os.environ["INTEROP_LOGS"], "metrics")
    logs.mkdir()
    with rabbitmq.running_rabbitmq(prefix, logs, RABBITMQ_PORT, plugins), workload(RABBITMQ_PORT):
        yield logs


@pytest.fixture(scope="module", params=[0, 3], ids=["unplaced", "placed"], autouse=True)
def nodes(request: pytest.FixtureRequest, reference: Path) -> Iterator[None]:
    logs = reference / f"partitions-{request.param}"
    logs.mkdir()
    with running_quorate("follower", logs, management=True, partitions=request.param), workload(PORT):
        yield


def sums(ports: list[int], path: str) -> dict[tuple[str, ...], float]:
    """By name and labels."""
    found: dict[tuple[str, ...], float] = defaultdict(float)
    for port in ports:
        response = requests.get(f"http://{HOST}:{metrics_port(port)}{path}", timeout=30)
        lines = "\n".join(line for line in response.text.splitlines() if not NOT_COMPARED.search(line))
        for name, labels, value in re.findall(r"^(rabbitmq_\w+)(?:\{(.*)\})? (\S+)$", lines, re.M):
            pairs = [] if OTHER_LABELS.search(name) else re.findall(r'\w+="[^"]*"', labels)
            found[name, *sorted(pairs)] += 0 if OTHER_VALUES.search(name) else float(value)
    return dict(found)


def field(port: int, path: str, name: str) -> object:
    url = f"http://{HOST}:{management_port(port)}/api/{path}"
    value = requests.get(url, auth=("guest", "guest"), timeout=30).json()
    for key in name.split("."):
        value = value[int(key)] if isinstance(value, list) and value else dict(value or {}).get(key)
    return round(value, 1) if isinstance(value, float) else value


def assert_none_in_the_end(differences: Callable[[], Differences]) -> None:
    until = time.monotonic() + AGREE_WITHIN_S
    while (found := differences()) and time.monotonic() < until:
        time.sleep(0.25)
    assert not found, "\n".join(f"{key}: {ours} here, {theirs} on RabbitMQ" for key, ours, theirs in found)


@pytest.mark.parametrize(
    ("path", "names_min"),
    [
        ("/metrics", 70),
        ("/metrics/per-object", 70),
        ("/metrics/detailed?family=queue_coarse_metrics&family=queue_consumer_count&vhost=%2F", 5),
    ],
    ids=["aggregated", "per_object", "detailed"],
)
def test_metrics_have_the_sums_of_rabbitmq(path: str, names_min: int) -> None:
    def differences() -> Differences:
        ours, theirs = sums(NODE_PORTS, path), sums([RABBITMQ_PORT], path)
        names = {name for name, *_ in ours}
        assert len(names) >= names_min
        keys = set(ours) | {key for key, value in theirs.items() if key[0] in names and value}
        return [
            (key, ours.get(key), theirs.get(key)) for key in sorted(keys) if ours.get(key) != theirs.get(key)
        ]

    assert_none_in_the_end(differences)


def test_fields_for_monitoring_have_the_values_of_rabbitmq() -> None:
    def differences() -> Differences:
        wanted = [(path, name) for path, names in FIELDS.items() for name in names]
        found = [(key, field(NODE_PORTS[1], *key), field(RABBITMQ_PORT, *key)) for key in wanted]
        return [(key, ours, theirs) for key, ours, theirs in found if ours != theirs]

    assert_none_in_the_end(differences)
