"""pyzmq against the ZeroMQ ports. A subscription is not confirmed, so the tests probe for it."""

import signal
from collections.abc import Iterator

import pytest
import redis
import zmq

from harness.broker import HOST
from harness.cluster import Cluster, Node
from harness.process import wait_for

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]


@pytest.fixture
def context() -> Iterator[Context]:
    context = zmq.Context()
    context.setsockopt(zmq.RCVTIMEO, 60_000)
    yield context
    context.destroy(linger=0)


def connect(context: Context, kind: int, *nodes: Node, login: tuple[bytes, bytes] | None = None) -> Socket:
    socket = context.socket(kind)
    socket.heartbeat_ivl = 100
    socket.heartbeat_timeout = 60_000
    if login:
        socket.plain_username, socket.plain_password = login
    for node in nodes:
        socket.connect(f"tcp://{HOST}:{node.port('zmq-in' if kind == zmq.PUB else 'zmq-out')}")
    return socket


def join(publisher: Socket, subscriber: Socket, copies: int = 1) -> None:
    """Returns when the subscriber's earlier subscriptions are in effect on all its nodes."""
    subscriber.subscribe(b"probe")
    numbers = iter(range(1_000_000))

    def has_joined() -> bool:
        probe = b"probe %d" % next(numbers)
        publisher.send(probe)
        seen = 0
        while seen < copies and subscriber.poll(200):
            seen += subscriber.recv() == probe
        return seen == copies

    wait_for("the subscription", has_joined)


def test_prefixes_and_parts_cross_nodes(cluster: Cluster, context: Context) -> None:
    publisher = connect(context, zmq.PUB, cluster.nodes[0])
    subscriber = connect(context, zmq.SUB, cluster.nodes[1])
    for prefix in (b"news", b"news.eu", b"gone"):
        subscriber.subscribe(prefix)
    subscriber.unsubscribe(b"gone")
    join(publisher, subscriber)
    wanted = [[b"news.eu", bytes(range(256)) * 4000], [b"newsroom is one frame"], [b"news", b"", b"a", b"b"]]
    for message in ([b"sport", b"x"], [b"gone", b"x"], *wanted):
        publisher.send_multipart(message)
    assert [subscriber.recv_multipart() for _ in wanted] == wanted

    with redis.Redis(HOST, cluster.nodes[2].port("redis")) as client:
        client.publish("news.redis", b"\xff")
    assert subscriber.recv_multipart() == [b"news.redis", b"\xff"]


def test_a_subscriber_of_two_nodes_gets_a_copy_from_each_that_runs(
    cluster: Cluster, context: Context
) -> None:
    publisher = connect(context, zmq.PUB, cluster.nodes[0])
    subscriber = connect(context, zmq.SUB, *cluster.nodes[1:])
    subscriber.subscribe(b"news")
    join(publisher, subscriber, copies=2)
    publisher.send(b"news 1")
    assert [subscriber.recv(), subscriber.recv()] == [b"news 1", b"news 1"]

    cluster.leader().stop(signal.SIGKILL)
    wanted = [b"news %d" % number for number in range(2, 100)]
    for message in wanted:
        publisher.send(message)
    assert [subscriber.recv() for _ in wanted] == wanted


def test_plain_logs_in(cluster: Cluster, context: Context) -> None:
    cluster.cli("user", "add", "root", "--role=admin", "--password=secret")
    cluster.cli("auth", "enable")
    node = cluster.nodes[0]
    anonymous = connect(context, zmq.SUB, node)
    anonymous.subscribe(b"")
    wait_for("the refusal", lambda: "authentication is enabled; log in" in node.log.read_text())
    login = (b"root", b"secret")
    join(connect(context, zmq.PUB, node, login=login), connect(context, zmq.SUB, node, login=login))
    assert not anonymous.poll(0)
