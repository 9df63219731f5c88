"""What clients of a follower can rely on: a leader's death is only a pause, and connections are cheap."""

from collections.abc import Callable
from itertools import islice

import pika
from traffic import Consumer, Publisher

from harness.cluster import Cluster
from harness.process import wait_for

KILL_COUNT = 20
# Messages that must pass before and after each kill.
STEP = 100
MIB = 1024 * 1024


def test_leader_kills_lose_repeat_and_reorder_nothing(cluster: Cluster) -> None:
    follower = cluster.nodes[0]
    # `live` is consumed during the kills. `stored` is read at the end: there a message that was
    # enqueued twice cannot pass for a redelivery.
    with connect(follower.url) as connection:
        channel = connection.channel()
        for queue in ("live", "stored"):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "amq.fanout")
    publisher, consumer = Publisher(follower.url, "amq.fanout"), Consumer(follower.url, "live")

    def wait(what: str, condition: Callable[[], bool]) -> None:
        wait_for(what, lambda: publisher.error or consumer.error or condition())
        if error := publisher.error or consumer.error:
            raise AssertionError(f"while waiting for {what}: {error!r}") from error

    def wait_for_progress(when: str) -> None:
        goal = publisher.published_count + STEP
        wait(f"confirms {when}", lambda: publisher.confirmed_count >= goal)
        wait(f"deliveries {when}", lambda: consumer.received_count >= goal)

    publisher.start()
    consumer.start()
    try:
        for kill in range(1, KILL_COUNT + 1):
            wait_for_progress(f"before kill {kill}")
            killed = cluster.kill_leader(spare=follower)
            wait_for_progress(f"after kill {kill}")
            cluster.start(killed)
        wait("the last confirms", publisher.finish)
        wait("the last deliveries", lambda: consumer.received_count == publisher.published_count)
    finally:
        publisher.stop()
        consumer.stop()

    count = publisher.published_count
    with connect(follower.url) as connection:
        channel = connection.channel()
        assert channel.queue_declare("stored", passive=True).method.message_count == count
        deliveries = channel.consume("stored", auto_ack=True)
        assert [int(body or b"") for _, _, body in islice(deliveries, count)] == list(range(count))


def test_idle_connections_take_little_memory(cluster: Cluster) -> None:
    follower = cluster.nodes[0]
    connections = [connect(follower.url) for _ in range(1000)]
    for connection in connections:
        for _ in range(10):
            connection.channel()

    resident_bytes = follower.resident_bytes()
    print(f"resident memory: {resident_bytes / MIB:.0f} MiB")
    assert resident_bytes < 200 * MIB

    # This raises if the node has dropped a connection.
    for connection in connections:
        connection.channel()
        connection.close()


def connect(url: str) -> pika.BlockingConnection:
    # A blocking connection sends no heartbeats while it is idle.
    return pika.BlockingConnection(pika.URLParameters(f"{url}/%2F?heartbeat=0"))
