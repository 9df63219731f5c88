"""Opening an AMQP 1.0 connection: SASL, vhosts and permissions, and the connection as operators see it."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
import requests
from amqp1_client import Client, Refused, data, refused
from amqp1_management import ManagementLinks, escape, new_name

from harness.broker import HOST
from harness.cluster import Cluster
from harness.management import Management
from harness.process import wait_for


def test_open_names_the_product_and_its_capabilities(client: Client) -> None:
    properties = client.connection.remote_properties
    assert properties["product"] == "RabbitMQ"
    assert properties["version"].startswith("4.")
    assert {"ANONYMOUS-RELAY", "LINK_PAIR_V1_0"} <= set(client.connection.remote_offered_capabilities)


@pytest.mark.parametrize(("user", "password"), [("guest", "wrong"), ("nobody", "guest")])
def test_a_wrong_login_is_refused(user: str, password: str) -> None:
    with refused("amqp:unauthorized-access", "transport"):
        Client(user=user, password=password)


def test_anonymous_is_guest(manage: ManagementLinks) -> None:
    with Client(user=None) as client:
        client.sender(manage.queue()).publish(data(user_id=b"guest"))


def test_the_user_id_of_another_user_is_refused(client: Client, manage: ManagementLinks) -> None:
    with refused("amqp:unauthorized-access"):
        client.sender(manage.queue()).send_until_detached(data(user_id=b"someone-else"))


def test_the_hostname_chooses_the_vhost(manage: ManagementLinks) -> None:
    vhost = new_name()
    Management().put(f"vhosts/{vhost}")
    user = Management().add_user(new_name(), "", vhost)
    with Client(user=user.user, password=user.password, hostname=f"vhost:{vhost}") as client:
        inside = ManagementLinks(client)
        queue = inside.queue()
        assert inside.request("GET", queue)[1]["vhost"] == vhost
    assert manage.status("GET", queue) == 404


def test_an_unknown_vhost_is_refused() -> None:
    with pytest.raises(Refused):
        Client(hostname="vhost:missing")


@pytest.fixture
def restricted_user(broker: Cluster | None) -> Iterator[str]:
    """A user who may only configure queues and exchanges that begin with `own`. The password is the name."""
    root = Management().add_user(new_name(), "administrator")
    user = root.add_user(new_name(), "").user
    root.put(f"permissions/%2F/{user}", configure="^own", write="^$", read="^$")
    if broker:
        broker.cli("auth", "enable")
    yield user
    if broker:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("QUORATE_USER", root.user)
            patch.setenv("QUORATE_PASSWORD", root.password)
            broker.cli("auth", "disable")


def test_links_and_addresses_of_messages_need_permissions(restricted_user: str) -> None:
    def connect() -> Client:
        return Client(user=restricted_user, password=restricted_user)

    queue = f"/queues/own-{new_name()}"
    with connect() as client:
        assert ManagementLinks(client).status("PUT", queue, {}) == 201
    with connect() as client, refused("amqp:unauthorized-access", scope=None):
        client.receiver(queue)
    with connect() as client, refused("amqp:unauthorized-access", scope=None):
        client.sender(queue)
    # RabbitMQ ends the session. Rejecting only the message is as safe.
    with connect() as client:
        try:
            outcome = client.sender(None).outcome(data(address=queue))
        except Refused as refusal:
            outcome = f"rejected {refusal.condition}"
        assert outcome == "rejected amqp:unauthorized-access"


def test_the_management_api_lists_and_closes_the_connection() -> None:
    api = Management()
    user = api.add_user(new_name(), "").user

    def listed() -> list[dict[str, Any]]:
        url = f"http://{HOST}:{api.port}/api/connections"
        connections = requests.get(url, auth=(api.user, api.password), timeout=60).json()
        return [connection for connection in connections if connection.get("user") == user]

    with Client(user=user, password=user) as client:
        [connection] = wait_for("the connection in the list", listed)
        assert (connection["protocol"], connection["vhost"]) == ("AMQP 1-0", "/")
        assert connection["container_id"] == client.connection.container
        api.delete(f"connections/{escape(connection['name'])}")
        with pytest.raises(Refused, match=r"^connection "):
            client.wait("the close", lambda: None)


def test_the_cli_lists_the_connection(quorate: Cluster) -> None:
    user = Management().add_user(new_name(), "").user

    def protocols() -> list[str]:
        connections = json.loads(quorate.cli("connections", "--json"))["connections"]
        return [connection["protocol"] for connection in connections if connection["user"] == user]

    with Client(user=user, password=user):
        assert wait_for("the connection in the list", protocols) == ["amqp1"]
