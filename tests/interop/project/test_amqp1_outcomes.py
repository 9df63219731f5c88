"""What a consumer's outcome does to a message, its delivery count and its annotations."""

from collections.abc import Callable

import pytest
from amqp1_client import Client, Received, Receiver, data
from amqp1_management import ManagementLinks, escape, name_of
from proton import Delivery, symbol, timestamp, ulong


def test_accepted_removes_the_message(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    client.sender(queue).publish(data())
    receiver = client.receiver(queue)
    received = receiver.receive()
    assert (received.message.first_acquirer, received.message.delivery_count) == (True, 0)
    received.accept()
    client.detach(receiver.link)
    assert client.receiver(queue).drain() == []


# RabbitMQ 4.2 ends the session, because Proton omits the field `settled` when it is false.
@pytest.mark.usefixtures("quorate")
def test_an_unsettled_disposition_is_answered_with_a_settled_one(
    client: Client, manage: ManagementLinks
) -> None:
    queue = manage.queue()
    client.sender(queue).publish(data())
    delivery = client.receiver(queue).receive().delivery
    delivery.update(Delivery.ACCEPTED)
    client.wait("the settlement", lambda: delivery.settled)
    assert delivery.remote_state == Delivery.ACCEPTED


@pytest.mark.parametrize(
    ("give_back", "counts"),
    [
        pytest.param(lambda received: received.settle(Delivery.RELEASED), [0, 0], id="released"),
        pytest.param(lambda received: received.modify(), [0, 0], id="modified"),
        pytest.param(lambda received: received.modify(failed=True), [1, 2], id="delivery-failed"),
    ],
)
def test_only_a_failure_raises_the_delivery_count(
    client: Client, manage: ManagementLinks, give_back: Callable[[Received], None], counts: list[int]
) -> None:
    queue = manage.queue()
    client.sender(queue).publish(data())
    receiver = client.receiver(queue)
    received = receiver.receive()
    for count in counts:
        give_back(received)
        received = receiver.receive()
        assert (received.message.first_acquirer, received.message.delivery_count) == (False, count)


@pytest.mark.parametrize(("end", "count"), [("detach", 0), ("broken socket", 1)])
def test_unsettled_messages_return_when_their_link_ends(
    client: Client, manage: ManagementLinks, end: str, count: int
) -> None:
    queue = manage.queue()
    client.sender(queue).publish(data())
    with Client() as other:
        receiver = other.receiver(queue)
        receiver.receive()
        if end == "detach":
            other.detach(receiver.link)
        else:
            other.abort()
        message = client.receiver(queue).receive().message
    assert (message.first_acquirer, message.delivery_count) == (False, count)


@pytest.mark.parametrize(
    "discard",
    [
        pytest.param(lambda received: received.settle(Delivery.REJECTED), id="rejected"),
        pytest.param(lambda received: received.modify(undeliverable=True), id="undeliverable-here"),
    ],
)
def test_a_dead_letter_describes_its_death(
    client: Client, manage: ManagementLinks, discard: Callable[[Received], None]
) -> None:
    queue, dead = manage.queue_with_dead_letters()
    client.sender(queue).publish(data(ttl=3600))
    discard(client.receiver(queue).receive())

    message = client.receiver(dead).receive().message
    assert (message.first_acquirer, message.ttl) == (False, 0)
    for which in ("first", "last"):
        fields = [
            message.annotations[f"x-{which}-death-{field}"] for field in ("queue", "reason", "exchange")
        ]
        assert fields == [name_of(queue), "rejected", ""]
    [death] = message.annotations["x-opt-deaths"].elements
    assert (death["queue"], death["exchange"], death["ttl"]) == (name_of(queue), "", 3_600_000)
    assert list(death["routing-keys"].elements) == [name_of(queue)]
    assert (death["reason"], death["count"]) == ("rejected", 1)
    types = [type(death[field]) for field in ("reason", "count", "first-time", "last-time")]
    assert types == [symbol, ulong, timestamp, timestamp]


def test_a_dead_letter_keeps_a_routing_key_that_is_not_ascii(client: Client, manage: ManagementLinks) -> None:
    (queue, dead), exchange = manage.queue_with_dead_letters(), manage.exchange()
    manage.bind(exchange, queue, "größe")
    client.sender(f"{exchange}/{escape('größe')}").publish(data())
    client.receiver(queue).receive().settle(Delivery.REJECTED)
    [death] = client.receiver(dead).receive().message.annotations["x-opt-deaths"].elements
    assert list(death["routing-keys"].elements) == ["größe"]


def test_a_link_is_attached_again_under_its_name_without_waiting(
    client: Client, manage: ManagementLinks
) -> None:
    queue = manage.queue()
    client.sender(queue).publish(data(b"one"))
    old = Receiver(client, client.attach(client.new_link("receiver", queue, False, "worker")))
    old.receive()
    old.link.close()
    client.flush()
    new = Receiver(client, client.attach(client.new_link("receiver", queue, False, "worker")))
    assert new.receive().body == b"one"


def test_failures_reach_the_delivery_limit(client: Client, manage: ManagementLinks) -> None:
    queue, dead = manage.queue_with_dead_letters({"x-delivery-limit": 1})
    client.sender(queue).publish(data())
    receiver = client.receiver(queue)
    for _ in range(2):
        receiver.receive().modify(failed=True)
    assert client.receiver(dead).receive().message.annotations["x-first-death-reason"] == "delivery_limit"


def test_the_ttl_of_the_header_expires_a_message(client: Client, manage: ManagementLinks) -> None:
    queue, dead = manage.queue_with_dead_letters()
    client.sender(queue).publish(data(ttl=0.01))
    assert client.receiver(dead).receive().message.annotations["x-first-death-reason"] == "expired"


def test_annotations_of_modified_stay_with_the_message(client: Client, manage: ManagementLinks) -> None:
    def own(received: Received) -> list[object]:
        return [received.message.annotations.get(f"x-opt-{key}") for key in "abc"]

    queue, dead = manage.queue_with_dead_letters()
    client.sender(queue).publish(data(annotations={"x-opt-a": "published", "x-opt-b": "published"}))
    receiver = client.receiver(queue)
    receiver.receive().modify(annotations={"x-opt-b": 1})

    received = receiver.receive()
    assert own(received) == ["published", 1, None]
    received.modify(undeliverable=True, annotations={"x-opt-c": True})
    assert own(client.receiver(dead).receive()) == ["published", 1, True]
