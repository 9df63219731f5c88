"""Temporary queues, and direct reply-to within AMQP 1.0 and across both protocols."""

import pika
from amqp1_client import Client, Receiver, Sender, data, refused
from amqp1_management import ManagementLinks, name_of
from pika.adapters.blocking_connection import BlockingChannel

from harness.process import wait_for


def test_a_dynamic_source_is_an_exclusive_queue_until_its_detach(
    client: Client, manage: ManagementLinks
) -> None:
    receiver = Receiver(client, client.dynamic_link("receiver", "temporary-queue"))
    queue = receiver.link.remote_source.address
    assert manage.request("GET", queue)[1]["exclusive"]
    with Client() as other:
        other.sender(queue).publish(data(b"reply"))
    assert receiver.receive().body == b"reply"
    client.detach(receiver.link)
    manage.wait_until_deleted(queue)


def test_a_dynamic_target_is_a_queue_until_its_detach(client: Client, manage: ManagementLinks) -> None:
    sender = Sender(client, client.dynamic_link("sender", "temporary-queue"))
    queue = sender.link.remote_target.address
    sender.publish(data(b"one"))
    assert client.receiver(queue).receive().body == b"one"
    client.detach(sender.link)
    manage.wait_until_deleted(queue)


def test_a_dynamic_source_needs_a_known_capability(client: Client) -> None:
    with refused("amqp:not-implemented"):
        client.dynamic_link("receiver", "unknown")


def test_direct_reply_to(client: Client, manage: ManagementLinks) -> None:
    queue, replies = manage.queue(), direct_replies(client)
    address = replies.link.remote_source.address
    client.sender(queue).publish(data(reply_to=address, id="request"))
    with Client() as responder:
        answer(responder, queue)
    reply = replies.receive()
    assert (reply.body, reply.message.correlation_id) == (b"reply", "request")

    # Responders use this to learn whether the requester still waits.
    assert manage.status("GET", address) == 200
    client.detach(replies.link)
    manage.wait_until_deleted(address)
    # A responder does not fail because its requester has gone.
    client.sender(None).publish(data(b"late", address=address))


def test_direct_reply_from_0_9_1(client: Client, manage: ManagementLinks, channel: BlockingChannel) -> None:
    queue, replies = manage.queue(), direct_replies(client)
    client.sender(queue).publish(data(reply_to=replies.link.remote_source.address, id="request"))
    _, request, _ = channel.basic_get(name_of(queue), auto_ack=True)
    assert request and isinstance(request.reply_to, str)
    channel.basic_publish(
        "", request.reply_to, b"reply", pika.BasicProperties(correlation_id=request.message_id)
    )
    reply = replies.receive()
    assert (reply.body, reply.message.correlation_id) == (b"reply", "request")


def test_direct_reply_to_0_9_1(client: Client, manage: ManagementLinks, channel: BlockingChannel) -> None:
    queue = manage.queue()
    replies = []
    channel.basic_consume(
        "amq.rabbitmq.reply-to",
        lambda _channel, _method, properties, body: replies.append((body, properties.correlation_id)),
        auto_ack=True,
    )
    request = pika.BasicProperties(reply_to="amq.rabbitmq.reply-to", message_id="request")
    channel.basic_publish("", name_of(queue), b"", request)
    answer(client, queue)

    def has_reply() -> bool:
        channel.connection.process_data_events()
        return bool(replies)

    wait_for("the reply", has_reply)
    assert replies == [(b"reply", "request")]


def direct_replies(client: Client) -> Receiver:
    receiver = Receiver(client, client.dynamic_link("receiver", "rabbitmq:volatile-queue", settled=True))
    # A reply that finds no credit is dropped.
    receiver.grant(1)
    return receiver


def answer(client: Client, queue: str) -> None:
    request = client.receiver(queue).receive().message
    client.sender(None).publish(data(b"reply", address=request.reply_to, correlation_id=request.id))
