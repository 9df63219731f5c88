"""Link credit: a consumer gets as many messages as it has asked for, and the others stay ready."""

import pytest
from amqp1_client import Client, bodies, data
from amqp1_management import ManagementLinks
from proton import Delivery, Link, int32


def numbers(start: int, end: int) -> list[bytes]:
    return [b"%d" % number for number in range(start, end)]


@pytest.fixture
def queue(client: Client, manage: ManagementLinks) -> str:
    """It holds the numbers 0 to 9."""
    address = manage.queue()
    client.sender(address).publish(*map(data, numbers(0, 10)))
    return address


@pytest.mark.parametrize("settled", [False, True])
def test_credit_is_a_count_that_settling_does_not_renew(client: Client, queue: str, settled: bool) -> None:
    receiver = client.receiver(queue, 3, settled=settled)
    for body in numbers(0, 3):
        received = receiver.receive()
        assert (received.body, received.delivery.settled) == (body, settled)
        received.accept()
    assert bodies(client.receiver(queue).drain()) == numbers(3, 10)
    assert receiver.link.queued == 0


def test_a_consumer_without_credit_holds_nothing(client: Client, queue: str) -> None:
    client.receiver(queue)
    assert bodies(client.receiver(queue).drain()) == numbers(0, 10)


def test_a_drain_sends_what_is_ready_and_uses_up_the_rest(client: Client, queue: str) -> None:
    receiver = client.receiver(queue)
    assert bodies(receiver.drain(4)) == numbers(0, 4)
    assert bodies(receiver.drain(20)) == numbers(4, 10)
    assert receiver.drain(5) == []
    assert receiver.link.credit == 0

    client.sender(queue).publish(data(b"for another"), data(b"later"))
    assert client.receiver(queue).receive().body == b"for another"
    assert receiver.receive().body == b"later"


def test_credit_waits_for_later_messages(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    receiver = client.receiver(queue, 2)
    client.sender(queue).publish(*map(data, numbers(0, 3)))
    assert [receiver.receive().body for _ in range(2)] == numbers(0, 2)
    manage.wait_for_ready(queue, 1)


@pytest.mark.parametrize("settled", [False, True])
def test_thousands_of_messages_pass_in_order(client: Client, manage: ManagementLinks, settled: bool) -> None:
    """They exceed the broker's link credit and session window, so it must renew both."""
    queue, sent = manage.queue(), numbers(0, 3000)
    sender = client.sender(queue, settled=settled)
    deliveries = [sender.send(data(body)) for body in sent]
    if not settled:
        client.wait("the outcomes", lambda: all(delivery.settled for delivery in deliveries))
        assert {delivery.remote_state for delivery in deliveries} == {Delivery.ACCEPTED}
    receiver = client.receiver(queue, len(sent), settled=settled)
    assert [receiver.receive().body for _ in sent] == sent


@pytest.mark.usefixtures("quorate")
def test_lowering_and_raising_credit_keeps_the_order(client: Client, manage: ManagementLinks) -> None:
    """RabbitMQ sends the messages in transit, and fails on the negative credit that Proton then reports."""
    queue, count = manage.queue(), 3000
    sender, receiver = client.sender(queue), client.receiver(queue)
    received: list[object] = []
    for start in range(0, count, 10):
        # These messages are in transit while the credit falls to zero and rises again.
        receiver.grant(20)
        for body in numbers(start, start + 10):
            sender.send(data(body))
        client.flush()
        received.append(receiver.receive().body)
        receiver.grant(receiver.link.queued - receiver.link.credit)
        received += [receiver.receive().body for _ in range(9)]
    assert received == numbers(0, count)


def test_a_settled_link_keeps_its_receiver_settle_mode(client: Client, queue: str) -> None:
    """RabbitMQ's Go client asks for this pair, and refuses another answer."""
    link = client.new_link("receiver", queue, settled=True)
    link.rcv_settle_mode = Link.RCV_SECOND
    assert client.attach(link).remote_rcv_settle_mode == Link.RCV_SECOND


def test_a_higher_priority_consumer_goes_first(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    high = client.receiver(queue, 3, properties={"rabbitmq:priority": int32(5)})
    sender = client.sender(queue)
    # A flow has no answer, so this delivery shows that the credit is in effect.
    sender.publish(data())
    high.receive()
    low = client.receiver(queue, 5)
    sender.publish(*map(data, numbers(0, 3)))
    assert [high.receive().body, high.receive().body, low.receive().body] == numbers(0, 3)


def test_a_single_active_consumer_hands_over_at_its_detach(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue({"x-single-active-consumer": True})
    active, waiting = client.receiver(queue), client.receiver(queue)
    client.sender(queue).publish(*map(data, numbers(0, 2)))
    active.receive().accept()
    assert waiting.drain() == []
    client.detach(active.link)
    assert waiting.receive().body == b"1"
