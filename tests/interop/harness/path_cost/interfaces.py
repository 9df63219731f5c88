"""Publishes and consumes the messages of a load through each interface."""

import json
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterable
from typing import IO, Any

import pika
import websocket

from ..broker import HOST
from ..cluster import binary
from ..process import HarnessError, call
from .amqp import Amqp
from .load import QUEUE, Load

# The further fields or headers of the message with a number.
Fields = Callable[[int], dict[str, Any]]

AMQP_HEADERS = {"group": "x-group", "dedup_id": "x-dedup-id", "delay_ms": "x-delay"}


def no_fields(_: int) -> dict[str, Any]:
    return {}


def publish_amqp(load: Load, headers: Fields = no_fields, exchange: str = "") -> None:
    client, body = Amqp(load.node.amqp_port), load.body.encode()
    for window in load.windows():
        properties = (pika.BasicProperties(headers=headers(number) or None) for number in window)
        client.publish(exchange, QUEUE, [(each, body) for each in properties])


def publish_amqp_with(load: Load, fields: Fields) -> None:
    """Sends the fields of the HTTP API in their AMQP form."""

    def properties(given: dict[str, Any]) -> pika.BasicProperties:
        headers = {header: given[name] for name, header in AMQP_HEADERS.items() if name in given}
        expiration = str(given["ttl_ms"]) if "ttl_ms" in given else None
        return pika.BasicProperties(headers=headers or None, expiration=expiration)

    client, body = Amqp(load.node.amqp_port), load.body.encode()
    for window in load.windows():
        client.publish("", QUEUE, [(properties(fields(number)), body) for number in window])


def publish_amqp1(load: Load) -> None:
    _bench_amqp1(load, f"--fill={load.size.count}", "--publishers=1", f"--window={load.size.window}")


def consume_amqp1(load: Load) -> None:
    _bench_amqp1(load, "--drain", "--consumers=1", f"--prefetch={load.size.window}")


def _bench_amqp1(load: Load, *options: str) -> None:
    broker = [f"--amqp={load.node.url}", "--amqp-version=1.0", f"--queue={QUEUE}"]
    with load.without_commands():
        call([str(binary()), "bench", *broker, f"--size={load.size.body_bytes}", *options])


def read_amqp(load: Load) -> None:
    Amqp(load.node.amqp_port).consume(QUEUE, load.size.count, load.size.window, {"x-stream-offset": "first"})


def read_events(load: Load) -> None:
    with load.request("GET", f"/api/v1/queues/{QUEUE}/read?from=first", stream=True) as response:
        lines = response.iter_lines(chunk_size=1 << 20)
        messages = (line for line in lines if line.startswith(b"data: ") and b'"body"' in line)
        for _ in range(load.size.count):
            next(messages)


def read_into_file(load: Load) -> None:
    with tempfile.TemporaryFile("w") as file:
        _command(load, ["read", QUEUE, "--from=first", f"--count={load.size.count}"], stdout=file)


def consume_amqp(load: Load) -> None:
    Amqp(load.node.amqp_port).consume(QUEUE, load.size.count, load.size.window)


def publish_http(load: Load, fields: Fields = no_fields, count: int | None = None) -> None:
    for window in load.windows(count):
        messages = [{"body": load.body, **fields(number)} for number in window]
        load.post("/api/v1/publish", queue=QUEUE, messages=messages)


def consume_http(load: Load) -> None:
    left = load.size.count
    while left:
        leased = load.post(f"/api/v1/queues/{QUEUE}/lease", max=min(left, load.size.window), wait_ms=10_000)
        load.post("/api/v1/ack", tokens=[delivery["token"] for delivery in leased["deliveries"]])
        left -= len(leased["deliveries"])


def consume_events(load: Load) -> None:
    path = f"/api/v1/queues/{QUEUE}/events?prefetch={load.size.window}"
    with load.request("GET", path, stream=True) as response:
        lines = response.iter_lines(chunk_size=1 << 20)
        deliveries = (json.loads(line[6:]) for line in lines if line.startswith(b"data: "))
        for window in load.windows():
            load.post("/api/v1/ack", tokens=[next(deliveries)["token"] for _ in window])


def consume_management(load: Load) -> None:
    options = {"count": load.size.window, "ackmode": "ack_requeue_false", "encoding": "auto"}
    for _ in load.windows():
        load.post(f"/api/queues/%2F/{QUEUE}/get", **options)


def publish_websocket(load: Load, fields: Fields = no_fields) -> None:
    client = _WebSocket(load)
    request = {"op": "publish", "queue": QUEUE, "body": load.body}
    for window in load.windows():
        client.send({**request, **fields(number)} for number in window)
        client.take("result", len(window))


def consume_websocket(load: Load) -> None:
    client = _WebSocket(load)
    client.send([{"op": "subscribe", "queue": QUEUE, "prefetch": load.size.window}])
    for window in load.windows():
        deliveries = client.take("delivery", len(window))
        client.send({"op": "ack", "token": delivery["token"]} for delivery in deliveries)
    client.take("result", load.size.count + 1)


def publish_line(load: Load) -> None:
    with socket.create_connection((HOST, load.node.port("line"))) as client, client.makefile("rb") as answers:
        request = f"PUBLISH {QUEUE} - {len(load.body)}\n{load.body}\n".encode()
        for window in load.windows():
            client.sendall(request * len(window))
            for _ in window:
                answers.readline()


def consume_line(load: Load) -> None:
    with socket.create_connection((HOST, load.node.port("line"))) as client, client.makefile("rb") as lines:
        client.sendall(f"SUBSCRIBE {QUEUE} worker {load.size.window}\n".encode())
        ids = (line.split()[2] for line in lines if line.startswith(b"MESSAGE "))
        for window in load.windows():
            client.sendall(b"".join(b"ACK %s\n" % next(ids) for _ in window))
        client.sendall(b"QUIT\n")
        lines.read()


def publish_lines(load: Load) -> None:
    with tempfile.TemporaryFile("w+") as file:
        file.write(f"{load.body}\n" * load.size.count)
        file.seek(0)
        _command(load, ["publish", QUEUE, "--lines"], stdin=file)


def consume_into_file(load: Load) -> None:
    with tempfile.TemporaryFile("w") as file:
        _command(load, ["consume", QUEUE, f"--count={load.size.count}"], stdout=file)


def consume_into_pipe(load: Load) -> None:
    _command(load, ["consume", QUEUE, f"--count={load.size.count}"])


def _command(
    load: Load, arguments: list[str], stdin: IO[str] | None = None, stdout: IO[str] | None = None
) -> None:
    command = [str(binary()), *arguments, f"--endpoint={load.node.address}"]
    done = subprocess.run(command, stdin=stdin, stdout=stdout or subprocess.PIPE, stderr=subprocess.PIPE)
    if done.returncode != 0:
        raise HarnessError(done.stderr.decode())


class _WebSocket:
    def __init__(self, load: Load) -> None:
        url = f"ws://{HOST}:{load.node.port('web')}/api/v1/ws"
        self._client = websocket.create_connection(url, skip_utf8_validation=True, http_no_proxy=[HOST])
        self._received: dict[str, list[Any]] = {"result": [], "delivery": []}

    def send(self, requests: Iterable[object]) -> None:
        text = websocket.ABNF.OPCODE_TEXT
        frames = (websocket.ABNF.create_frame(json.dumps(request), text).format() for request in requests)
        assert self._client.sock, "it is connected"
        self._client.sock.sendall(b"".join(frames))

    def take(self, kind: str, count: int) -> list[Any]:
        """The next results or deliveries."""
        while len(self._received[kind]) < count:
            message = json.loads(self._client.recv())
            if "problem" in message:
                raise HarnessError(str(message["problem"]))
            its_kind = "result" if "result" in message else "delivery"
            self._received[its_kind].append(message[its_kind])
        taken, self._received[kind] = self._received[kind][:count], self._received[kind][count:]
        return taken
