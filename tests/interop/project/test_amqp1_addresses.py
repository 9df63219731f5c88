"""The addresses of AMQP 1.0 links and messages, and the outcomes of publishes."""

import pytest
from amqp1_client import Client, bodies, data, refused
from amqp1_management import ManagementLinks, escape, name_of, new_name
from amqp1_sections import HEADER, section


def test_names_and_keys_are_percent_encoded(client: Client, manage: ManagementLinks) -> None:
    name, key = f"{new_name()} /ü+", "a/b c"
    queue, exchange = f"/queues/{escape(name)}", manage.exchange()
    assert manage.request("PUT", queue, {})[1]["name"] == name
    manage.bind(exchange, queue, key)
    client.sender(queue).publish(data())
    client.sender(f"{exchange}/{escape(key)}").publish(data())

    annotations = [received.message.annotations for received in client.receiver(queue).drain()]
    routes = [(entry["x-exchange"], entry["x-routing-key"]) for entry in annotations]
    assert routes == [("", name), (name_of(exchange), key)]


@pytest.mark.parametrize(
    ("target", "key"),
    [("/exchanges/{}", ""), ("/exchange/{}", "subject"), ("/exchange/{}/key", "key")],
)
def test_only_the_older_address_without_a_key_routes_by_subject(
    client: Client, manage: ManagementLinks, target: str, key: str
) -> None:
    queue, exchange = manage.queue(), manage.exchange("fanout")
    manage.bind(exchange, queue, "")
    client.sender(target.format(name_of(exchange))).publish(data(subject="subject"))
    assert client.receiver(queue).receive().message.annotations["x-routing-key"] == key


@pytest.mark.parametrize("form", ["{}", "/queue/{}"])
def test_older_addresses_declare_their_queue(client: Client, form: str) -> None:
    name = new_name()
    client.sender(form.format(name)).publish(data(b"one"))
    assert client.receiver(f"/amq/queue/{name}").receive().body == b"one"


def test_a_null_target_routes_each_message_by_its_address(client: Client, manage: ManagementLinks) -> None:
    queue, exchange = manage.queue(), manage.exchange()
    manage.bind(exchange, queue, "key")
    sender = client.sender(None)
    assert sender.outcome(data(address="/queues/missing")) == "released"
    assert sender.outcome(data(address="/exchanges/missing")) == "rejected amqp:not-found"
    assert sender.outcome(data(address="/nonsense")) == "rejected amqp:precondition-failed"
    assert sender.outcome(data()) == "rejected amqp:precondition-failed"
    sender.publish(data(b"one", address=queue), data(b"two", address=f"{exchange}/key"))
    assert bodies(client.receiver(queue).drain()) == [b"one", b"two"]


def test_a_headers_exchange_routes_by_application_properties(client: Client, manage: ManagementLinks) -> None:
    queue, exchange = manage.queue(), manage.exchange("headers")
    manage.bind(exchange, queue, "", {"colour": "red"})
    sender = client.sender(exchange)
    assert sender.outcome(data(properties={"colour": "red"})) == "accepted"
    assert sender.outcome(data(properties={"colour": "blue"})) == "released"


def test_a_full_queue_rejects(client: Client, manage: ManagementLinks) -> None:
    sender = client.sender(manage.queue({"x-max-length": 1, "x-overflow": "reject-publish"}, "classic"))
    sender.publish(data())
    assert sender.outcome(data()).startswith("rejected")


@pytest.mark.parametrize(
    ("role", "address", "condition"),
    [
        ("sender", "/queues/missing", "amqp:not-found"),
        ("sender", "/exchanges/missing/key", "amqp:not-found"),
        ("sender", "/amq/queue/missing", "amqp:not-found"),
        ("sender", "/queues/", "amqp:invalid-field"),
        ("sender", "queues/jobs", "amqp:invalid-field"),
        ("sender", "/exchanges/amq.direct/a/b", "amqp:invalid-field"),
        ("receiver", "/queues/missing", "amqp:not-found"),
        ("receiver", "/exchanges/amq.direct", "amqp:invalid-field"),
    ],
)
def test_a_refused_attach_leaves_the_session_open(
    client: Client, role: str, address: str, condition: str
) -> None:
    with refused(condition):
        client.attach(client.new_link(role, address))
    client.sender("/exchanges/amq.direct")


def test_an_internal_exchange_is_refused(client: Client, manage: ManagementLinks) -> None:
    exchange = f"/exchanges/{new_name()}"
    assert manage.status("PUT", exchange, {"internal": True}) == 204
    with refused("amqp:unauthorized-access"):
        client.sender(exchange)


def test_a_message_without_a_body_detaches_its_link(client: Client, manage: ManagementLinks) -> None:
    with refused("amqp:decode-error"):
        client.sender(manage.queue()).send_until_detached(section(HEADER, [True]))


def test_deleting_a_queue_detaches_its_consumer(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    receiver = client.receiver(queue)
    assert manage.status("DELETE", queue) == 200
    with refused("amqp:resource-deleted"):
        receiver.receive()


def test_deleting_a_queue_detaches_its_publisher(client: Client, manage: ManagementLinks) -> None:
    queue = manage.queue()
    sender = client.sender(queue)
    sender.publish(data())
    assert manage.status("DELETE", queue) == 200
    with refused("amqp:resource-deleted"):
        sender.send(data())
        client.wait("the detach", lambda: None, sender.link)


def test_a_publish_to_a_deleted_exchange_detaches_its_link(client: Client, manage: ManagementLinks) -> None:
    exchange = manage.exchange()
    sender = client.sender(exchange)
    assert manage.status("DELETE", exchange) == 204
    sender.send(data())
    with refused("amqp:not-found"):
        client.wait("the detach", lambda: None, sender.link)
