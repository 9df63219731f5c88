"""Queues, exchanges and bindings through the management links."""

import pytest
from amqp1_client import Client, data, refused
from amqp1_management import ManagementLinks, name_of, new_name
from proton import Array, float32, int32, short, uint, ulong


def test_a_queue_is_declared_described_purged_and_deleted(client: Client, manage: ManagementLinks) -> None:
    queue = f"/queues/{new_name()}"
    arguments = {"x-queue-type": "quorum", "x-max-length": 10}
    assert manage.status("GET", queue) == 404
    assert manage.status("PUT", queue, {"arguments": arguments}) == 201
    assert manage.status("PUT", queue, {"arguments": arguments}) == 200
    assert manage.status("PUT", queue, {"arguments": {**arguments, "x-max-length": 11}}) == 409

    sender = client.sender(queue)
    sender.publish(data(), data())
    client.receiver(queue)
    status, description = manage.request("GET", queue)
    assert status == 200
    replicas = description.pop("replicas")
    assert isinstance(replicas, Array)
    leader = description.pop("leader")
    assert leader in replicas.elements
    # RabbitMQ's Java client refuses a broker without `node`, and connects again if it is not the leader.
    assert client.connection.remote_properties["node"] == leader
    assert description == {
        "name": name_of(queue),
        "vhost": "/",
        "type": "quorum",
        "durable": True,
        "auto_delete": False,
        "exclusive": False,
        "arguments": arguments,
        "message_count": 2,
        "consumer_count": 1,
    }
    assert (type(description["message_count"]), type(description["consumer_count"])) == (ulong, uint)

    assert manage.request("DELETE", f"{queue}/messages") == (200, {"message_count": 2})
    sender.publish(data())
    assert manage.request("DELETE", queue) == (200, {"message_count": 1})
    assert manage.request("DELETE", queue) == (200, {"message_count": 0})


def test_a_queue_is_durable_and_classic_by_default(manage: ManagementLinks) -> None:
    _, description = manage.request("PUT", f"/queues/{new_name()}", {})
    assert (description["durable"], description["type"]) == (True, "classic")


def test_an_exclusive_queue_belongs_to_its_connection(client: Client, manage: ManagementLinks) -> None:
    queue = f"/queues/{new_name()}"
    with Client() as owner:
        assert ManagementLinks(owner).status("PUT", queue, {"exclusive": True}) == 201
        owner.receiver(queue)
        assert manage.status("DELETE", queue) == 400
        # During its recovery, RabbitMQ's Java client repeats a declare only after these words.
        _, refusal = manage.request("PUT", queue, {"exclusive": True})
        assert "cannot obtain exclusive access to locked queue" in refusal
        assert "the exclusive property value does not match that of the original declaration" in refusal
        with refused("amqp:resource-locked"):
            client.receiver(queue)
    manage.wait_until_deleted(queue)


def test_an_exchange_is_declared_and_deleted(manage: ManagementLinks) -> None:
    exchange = f"/exchanges/{new_name()}"
    assert manage.request("PUT", exchange, {}) == (204, None)
    assert manage.status("PUT", exchange, {"type": "direct", "durable": True}) == 204
    assert manage.status("PUT", exchange, {"type": "topic"}) == 409
    assert manage.status("DELETE", exchange) == 204
    assert manage.status("DELETE", exchange) == 204


def test_a_binding_is_deleted_at_its_location(client: Client, manage: ManagementLinks) -> None:
    queue, exchange = manage.queue(), manage.exchange()
    source, destination = name_of(exchange), name_of(queue)
    manage.bind(exchange, queue, "a b")
    manage.bind(exchange, queue, "a b", {"number": 1})
    query = f"/bindings?src={source}&dstq={destination}&key=a+b"

    plain, with_arguments = sorted(manage.request("GET", query)[1], key=lambda found: len(found["arguments"]))
    # Clients compose this location themselves.
    location = f"/bindings/src={source};dstq={destination};key=a%20b;args="
    ends = {"source": source, "destination_queue": destination}
    assert plain == {**ends, "binding_key": "a b", "arguments": {}, "location": location}
    assert with_arguments["arguments"] == {"number": 1}

    assert manage.status("DELETE", with_arguments["location"]) == 204
    assert manage.request("GET", query) == (200, [plain])
    assert manage.status("DELETE", location) == 204
    assert manage.status("DELETE", location) == 204
    assert client.sender(f"{exchange}/a%20b").outcome(data()) == "released"


@pytest.mark.parametrize("kind", ["direct", "headers"])
def test_a_binding_keeps_the_types_of_its_arguments(manage: ManagementLinks, kind: str) -> None:
    """The Java and .NET clients remove only a binding whose arguments equal theirs."""
    queue, exchange = manage.queue(), manage.exchange(kind)
    arguments = {"int": int32(1), "long": 2, "short": short(3), "float": float32(0.5), "double": 4.0}
    manage.bind(exchange, queue, "", dict(arguments))
    query = f"/bindings?src={name_of(exchange)}&dstq={name_of(queue)}&key="
    [found] = manage.request("GET", query)[1]
    assert found["arguments"] == arguments
    assert all(type(found["arguments"][name]) is type(value) for name, value in arguments.items())
    assert manage.status("DELETE", found["location"]) == 204
    assert manage.request("GET", query) == (200, [])


def test_an_exchange_is_bound_to_an_exchange(client: Client, manage: ManagementLinks) -> None:
    first, second = manage.exchange(), manage.exchange("fanout")
    manage.bind(second, manage.queue(), "")
    ends = {"source": name_of(first), "destination_exchange": name_of(second)}
    assert manage.status("POST", "/bindings", {**ends, "binding_key": "key", "arguments": {}}) == 204
    sender = client.sender(f"{first}/key")
    assert sender.outcome(data()) == "accepted"

    _, [binding] = manage.request("GET", f"/bindings?src={name_of(first)}&dste={name_of(second)}&key=key")
    assert manage.status("DELETE", binding["location"]) == 204
    assert sender.outcome(data()) == "released"


MISSING_ENDS = {"source": "missing", "destination_queue": "missing", "binding_key": "", "arguments": {}}


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("PUT", "/queues/", {}, 400),
        ("PUT", "/queues/amq.reserved", {}, 403),
        ("PUT", "/queues/refused", {"colour": "red"}, 400),
        ("PUT", "/queues/refused", {"arguments": {"x-max-length": "many"}}, 409),
        ("DELETE", "/queues/missing/messages", None, 404),
        ("PUT", "/exchanges/refused", {"type": "unknown"}, 400),
        ("PUT", "/exchanges/amq.reserved", {}, 403),
        ("DELETE", "/exchanges/amq.direct", None, 403),
        ("POST", "/bindings", MISSING_ENDS, 400),
        ("DELETE", "/bindings/nonsense", None, 400),
    ],
)
def test_an_error_has_a_status_and_a_text(
    manage: ManagementLinks, method: str, path: str, body: object, status: int
) -> None:
    found_status, text = manage.request(method, path, body)
    assert (found_status, type(text)) == (status, str)


def test_a_stream_cannot_be_purged(manage: ManagementLinks) -> None:
    assert manage.status("DELETE", f"{manage.queue(kind='stream')}/messages") == 400
