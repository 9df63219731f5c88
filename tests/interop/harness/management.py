"""A client of RabbitMQ's management API, for setting up and inspecting either broker."""

from dataclasses import dataclass
from typing import Any

import requests

from .broker import HOST, PORT, management_port
from .process import HarnessError


@dataclass(frozen=True)
class Management:
    amqp_port: int = PORT
    user: str = "guest"
    password: str = "guest"

    @property
    def port(self) -> int:
        return management_port(self.amqp_port)

    def get(self, path: str) -> dict[str, Any]:
        return dict(self._call("GET", path).json())

    def put(self, path: str, **body: object) -> None:
        self._call("PUT", path, body)

    def delete(self, path: str) -> None:
        self._call("DELETE", path)

    def add_user(self, name: str, tags: str, vhost: str = "%2F") -> "Management":
        """Logs in as a new user with all permissions in `vhost`, whose password is its name."""
        self.put(f"users/{name}", password=name, tags=tags)
        self.put(f"permissions/{vhost}/{name}", configure=".*", write=".*", read=".*")
        return Management(self.amqp_port, name, name)

    def _call(self, method: str, path: str, body: dict[str, Any] | None = None) -> requests.Response:
        url = f"http://{HOST}:{self.port}/api/{path}"
        response = requests.request(method, url, json=body, auth=(self.user, self.password), timeout=60)
        if not response.ok:
            raise HarnessError(f"{method} {url} returned {response.status_code}: {response.text}")
        return response
