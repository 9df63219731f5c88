"""An AMQP 1.0 publisher and consumer on a follower lose nothing when the leader or their own node dies."""

import signal

import pytest
from amqp1_client import Client, Refused, bodies, data
from amqp1_management import ManagementLinks
from proton import Delivery, Message

from harness.cluster import Cluster

KILL_COUNT = 3
# Messages that are sent before each kill, and again after it.
STEP = 50


def test_leader_kills_are_only_a_pause(quorate: Cluster, client: Client) -> None:
    manage = ManagementLinks(client)
    # `stored` is read at the end: there a message that was enqueued twice cannot pass for a redelivery.
    exchange, live, stored = manage.exchange("fanout"), manage.queue(), manage.queue()
    manage.bind(exchange, live, "")
    manage.bind(exchange, stored, "")
    sender, receiver = client.sender(exchange), client.receiver(live)
    sent: list[bytes] = []
    deliveries: list[Delivery] = []

    def send_step() -> None:
        for _ in range(STEP):
            sent.append(b"%d" % len(sent))
            deliveries.append(sender.send(data(sent[-1])))

    for _ in range(KILL_COUNT):
        receiver.grant(2 * STEP)
        send_step()
        killed = quorate.kill_leader(spare=quorate.nodes[0])
        send_step()
        for body in sent[-2 * STEP :]:
            received = receiver.receive()
            assert received.body == body
            received.accept()
        quorate.start(killed)

    client.wait("the outcomes", lambda: all(delivery.settled for delivery in deliveries))
    assert {delivery.remote_state for delivery in deliveries} == {Delivery.ACCEPTED}
    assert receiver.drain() == []
    assert bodies(client.receiver(stored).drain(2 * len(sent))) == sent


def test_clients_continue_on_another_node(quorate: Cluster, client: Client) -> None:
    def message(body: bytes) -> Message:
        return data(body, {"x-dedup-id": body.decode()})

    queue = ManagementLinks(client).queue()
    sent = [b"%d" % number for number in range(2 * STEP)]
    confirmed, unconfirmed = sent[:STEP], sent[STEP:]
    sender, receiver = client.sender(queue), client.receiver(queue)
    sender.publish(*map(message, confirmed))
    held = bodies(receiver.drain(10))
    for body in unconfirmed:
        sender.send(message(body))
    quorate.nodes[0].stop(signal.SIGKILL)
    with pytest.raises(Refused):
        client.wait("the broken connection", lambda: None)

    with Client(quorate.nodes[1].amqp_port) as other:
        other.sender(queue).publish(*map(message, unconfirmed))
        receiver = other.receiver(queue, len(sent))
        received = [receiver.receive() for _ in sent]
        assert sorted(bodies(received), key=int) == sent
        assert {again.body for again in received if not again.message.first_acquirer} == set(held)
        assert receiver.drain() == []
