"""RabbitMQ's management requests over a pair of AMQP 1.0 links."""

import uuid
from typing import Any
from urllib.parse import quote, unquote

from amqp1_client import Client, Receiver, Sender, symbol_keys
from amqp1_sections import PROPERTIES, VALUE, section
from proton import Link

from harness.process import wait_for


class ManagementLinks:
    def __init__(self, client: Client) -> None:
        def attach(role: str) -> Link:
            link = client.new_link(role, "/management", settled=True, name="management-link-pair")
            link.source.address = link.target.address = "/management"
            link.properties = symbol_keys({"paired": True})
            return client.attach(link)

        self._sender = Sender(client, attach("sender"))
        self._receiver = Receiver(client, attach("receiver"))

    def request(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """Returns the status and the body of the reply."""
        request_id = str(uuid.uuid4())
        # RabbitMQ ends the session if the reply has no credit.
        self._receiver.grant(1)
        self._sender.send(section(PROPERTIES, [request_id, None, path, method, "$me"]) + section(VALUE, body))
        reply = self._receiver.receive()
        assert reply.message.correlation_id == request_id
        assert reply.message.properties == {"http:response": "1.1"}
        return int(reply.message.subject), reply.body

    def status(self, method: str, path: str, body: object = None) -> int:
        return self.request(method, path, body)[0]

    def queue(self, arguments: dict[str, object] | None = None, kind: str = "quorum") -> str:
        """Declares a new queue, and returns its address."""
        address = f"/queues/{new_name()}"
        body = {"arguments": {"x-queue-type": kind, **(arguments or {})}}
        assert self.status("PUT", address, body) == 201
        return address

    def queue_with_dead_letters(self, arguments: dict[str, object] | None = None) -> tuple[str, str]:
        """Returns the addresses of a new queue, and of the queue that gets its dead letters."""
        dead = self.queue()
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": name_of(dead)}
        return self.queue({**route, **(arguments or {})}), dead

    def exchange(self, kind: str = "direct") -> str:
        """Declares a new exchange, and returns its address."""
        address = f"/exchanges/{new_name()}"
        assert self.status("PUT", address, {"type": kind}) == 204
        return address

    def bind(self, exchange: str, queue: str, key: str, arguments: dict[str, object] | None = None) -> None:
        ends = {"source": name_of(exchange), "destination_queue": name_of(queue)}
        assert (
            self.status("POST", "/bindings", {**ends, "binding_key": key, "arguments": arguments or {}})
            == 204
        )

    def wait_for_ready(self, queue: str, count: int) -> None:
        wait_for(f"{count} ready messages", lambda: self.request("GET", queue)[1]["message_count"] == count)

    def wait_until_deleted(self, queue: str) -> None:
        wait_for("the deletion of the queue", lambda: self.status("GET", queue) == 404)


def new_name() -> str:
    return uuid.uuid4().hex


def name_of(address: str) -> str:
    return unquote(address.rpartition("/")[2])


def escape(name: str) -> str:
    return quote(name, safe="")
