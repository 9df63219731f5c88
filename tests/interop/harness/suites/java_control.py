"""Serves java/control, which the Java tests call in place of `make` and `rabbitmqctl`."""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from ..broker import HOST, Broker
from ..process import HarnessError


@contextmanager
def serving_control(broker: Broker) -> Iterator[int]:
    """Yields the port. A request is one line of tab-separated arguments; the reply is `ok` or an error."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            program, *arguments = self.rfile.readline().decode().rstrip("\n").split("\t")
            try:
                _execute(broker, program, arguments)
                self.wfile.write(b"ok")
            except HarnessError as error:
                self.wfile.write(str(error).encode())

    with socketserver.TCPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _execute(broker: Broker, program: str, arguments: list[str]) -> None:
    if program == "rabbitmqctl":
        broker.rabbitmqctl(arguments)
    elif arguments[-2:] == ["stop-rabbit-on-node", "start-rabbit-on-node"]:
        broker.restart()
    else:
        raise HarnessError(f"the harness does not implement `{program} {' '.join(arguments)}`")
