"""Quorate's own features over AMQP 1.0, and those that RabbitMQ 4.2 lacks."""

import time

import pytest
import requests
from amqp1_client import Client, bodies, data, refused
from amqp1_management import ManagementLinks, name_of, new_name
from proton import Condition, Delivery, Terminus, timestamp

from harness.cluster import Cluster
from harness.process import wait_for

pytestmark = pytest.mark.usefixtures("quorate")
HOUR_MS = 3_600_000


def test_transactions_are_refused(client: Client) -> None:
    link = client.new_link("sender", None)
    link.target.type = Terminus.COORDINATOR
    with refused("amqp:not-implemented"):
        client.attach(link)


def test_a_release_never_counts_towards_the_delivery_limit(client: Client, manage: ManagementLinks) -> None:
    queue, dead = manage.queue_with_dead_letters({"x-delivery-limit": 1})
    client.sender(queue).publish(data())
    receiver = client.receiver(queue)
    for _ in range(3):
        receiver.receive().settle(Delivery.RELEASED)
        receiver.receive().modify()
    assert receiver.receive().message.delivery_count == 0
    assert client.receiver(dead).drain() == []


@pytest.mark.parametrize("key", ["x-delay", "x-opt-delivery-time"])
def test_an_annotation_delays_a_publish(client: Client, manage: ManagementLinks, key: str) -> None:
    def delay(delay_ms: int) -> dict[str, object]:
        return {key: delay_ms if key == "x-delay" else time_after(delay_ms)}

    queue = manage.queue()
    client.sender(queue).publish(data(b"late", delay(HOUR_MS)), data(b"soon", delay(100)))
    receiver = client.receiver(queue)
    assert receiver.receive().body == b"soon"
    assert receiver.drain() == []


def test_a_delivery_time_in_modified_delays_the_redelivery(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    client.sender(queue).publish(data(b"late"), data(b"soon"))
    receiver = client.receiver(queue)
    late, soon = receiver.drain()
    late.modify(annotations={"x-opt-delivery-time": time_after(HOUR_MS)})
    soon.modify(annotations={"x-opt-delivery-time": time_after(100)})
    assert receiver.receive().body == b"soon"
    assert receiver.drain() == []


def test_a_group_is_delivered_one_at_a_time(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    client.sender(queue).publish(
        *(data(body, {"x-group": body[:1].decode()}) for body in (b"a1", b"a2", b"b1"))
    )
    receiver = client.receiver(queue)
    held = {received.body: received for received in receiver.drain()}
    assert set(held) == {b"a1", b"b1"}
    held[b"a1"].accept()
    assert receiver.receive().body == b"a2"


def test_group_id_is_not_a_message_group(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    client.sender(queue).publish(data(b"one", group_id="same"), data(b"two", group_id="same"))
    assert bodies(client.receiver(queue).drain()) == [b"one", b"two"]


@pytest.mark.parametrize(("mode", "kept"), [("drop", b"old"), ("replace", b"new")])
def test_a_dedup_id_keeps_one_message(
    client: Client, manage: ManagementLinks, mode: str, kept: bytes
) -> None:
    queue = manage.queue({"x-dedup-mode": mode})
    client.sender(queue).publish(data(b"old", {"x-dedup-id": "same"}), data(b"new", {"x-dedup-id": "same"}))
    assert bodies(client.receiver(queue).drain()) == [kept]


def test_a_rate_limit_holds_back_deliveries(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue({"x-rate-limit": "1/week", "x-rate-burst": 2})
    client.sender(queue).publish(data(b"one"), data(b"two"), data(b"three"))
    receiver = client.receiver(queue)
    assert [receiver.receive().body for _ in range(2)] == [b"one", b"two"]
    assert receiver.drain() == []


def test_the_error_of_rejected_is_the_last_error(
    client: Client, manage: ManagementLinks, quorate: Cluster
) -> None:
    queue, dead = manage.queue_with_dead_letters()
    dedup_id, error = new_name(), "the bank is closed"
    client.sender(queue).publish(data(annotations={"x-dedup-id": dedup_id}))
    received = client.receiver(queue).receive()
    received.delivery.local.condition = Condition("example:payment-failed", error)
    received.settle(Delivery.REJECTED)

    manage.wait_for_ready(dead, 1)
    url = f"{quorate.nodes[0].web_url}/api/v1/queues/{name_of(dead)}/lease"
    [delivery] = requests.post(url, json={}, timeout=60).json()["deliveries"]
    assert error in delivery["dead_letter"]["last_error"]
    wait_for("the error in the trace", lambda: error in quorate.cli("trace", dedup_id))


def test_the_first_delivery_after_a_redrive_has_the_annotations_of_modified(
    client: Client, manage: ManagementLinks, quorate: Cluster
) -> None:
    queue, dead = manage.queue_with_dead_letters()
    client.sender(queue).publish(data())
    receiver = client.receiver(queue)
    receiver.receive().modify(undeliverable=True, annotations={"x-opt-reason": "timeout"})
    manage.wait_for_ready(dead, 1)
    quorate.cli("redrive", name_of(dead))
    assert receiver.receive().message.annotations["x-opt-reason"] == "timeout"


def time_after(delay_ms: int) -> timestamp:
    return timestamp(int(time.time() * 1000) + delay_ms)
