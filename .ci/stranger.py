#!/usr/bin/env python3
"""Checks that every port of a node's container refuses a stranger.

The calls come from a second container on the node's network. Each is repeated with a valid login, which must
be admitted, so a broken call cannot pass as a refusal. A port that listens beyond loopback and has no call
here fails the check.
"""

import argparse
import base64
import http.client
import socket
import ssl
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

# A user and a password, or None for an anonymous caller.
Login = tuple[str, str] | None

GUEST = ("guest", "guest")
AMQP_PORT = 5672
PEER_PORT = 7401
# As in RabbitMQ, this port has no login.
RABBITMQ_METRICS_PORT = 15692
TIMEOUT_S = 30
# Connects standard input and output to a host and a port, and first prints a line.
RELAY = 'exec 3<>"/dev/tcp/$1/$2" || exit; echo; cat <&0 >&3 2>/dev/null & cat <&3 2>/dev/null'
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\x04\0\0\0\0\0"
HTTP2_PING = b"\0\0\x08\x06\0\0\0\0\0" + b"stranger"
TCP_LISTEN = "0A"


class CheckError(Exception):
    """A port admitted a stranger, refused the valid login, or gave an unexpected answer."""


@dataclass(frozen=True)
class Node:
    name: str
    # The second container.
    caller: str
    # With TLS, the path of the CA in the second container.
    tls_ca: str | None

    @contextmanager
    def connect_plain(self, port: int) -> Iterator[socket.socket]:
        ours, theirs = socket.socketpair()
        command = [
            "docker",
            "exec",
            "--interactive",
            self.caller,
            "bash",
            "-c",
            RELAY,
            "relay",
            self.name,
            str(port),
        ]
        with theirs:
            relay = subprocess.Popen(command, stdin=theirs.fileno(), stdout=theirs.fileno())
        try:
            with ours:
                ours.settimeout(TIMEOUT_S)
                if not ours.recv(1):
                    raise CheckError(f"the caller cannot reach {self.name}:{port}")
                yield ours
        finally:
            relay.kill()
            relay.wait()

    @contextmanager
    def connect(self, port: int) -> Iterator[socket.socket]:
        with (
            self.connect_plain(port) as plain,
            any_server().wrap_socket(plain) if self.tls_ca else plain as connection,
        ):
            yield connection


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("node", help="the node's container")
    parser.add_argument("name", help="the node's host name on their network")
    parser.add_argument("caller", help="a running container of either image on that network")
    parser.add_argument(
        "--login", metavar="USER:PASSWORD", help="an administrator; without it, only the peer port is checked"
    )
    parser.add_argument("--tls-ca", metavar="FILE", help="the CA in the caller's container")
    arguments = parser.parse_args()
    node = Node(arguments.name, arguments.caller, arguments.tls_ca)
    ports = listening_ports(arguments.node) if arguments.login else [PEER_PORT]
    ports = [port for port in ports if port != RABBITMQ_METRICS_PORT]
    if not ports:
        raise CheckError("no port listens")

    def check(port: int) -> None:
        if port == PEER_PORT:
            check_peer_port(node)
        else:
            user, _, password = arguments.login.partition(":")
            check_client_port(node, port, (user, password))

    with ThreadPoolExecutor(len(ports)) as executor:
        list(executor.map(check, ports))
    print(f"{node.name} refuses a stranger on", *ports)


def check_client_port(node: Node, port: int, valid: tuple[str, str]) -> None:
    if port not in CALLS:
        raise CheckError(f"port {port} listens, and this script has no call for it")
    for call in CALLS[port]:
        if not call(node, port, valid):
            raise CheckError(f"port {port} refuses {valid[0]}")
        # Where guest has a login, RabbitMQ takes an anonymous AMQP client for guest.
        strangers: list[Login] = [None, GUEST] if valid != GUEST else [] if port == AMQP_PORT else [None]
        for stranger in [*strangers, ("stranger", "guessed")]:
            if call(node, port, stranger):
                raise CheckError(f"port {port} admits {stranger or 'an anonymous caller'}")


def check_peer_port(node: Node) -> None:
    """It speaks no gRPC with a caller that has no key. The client port shows that the call itself works."""
    if not speaks_http2(node, 7400, has_tls=node.tls_ca is not None):
        raise CheckError("the client port does not answer the call for the peer port")
    for has_tls in (False, True):
        if speaks_http2(node, PEER_PORT, has_tls):
            raise CheckError(
                f"the peer port admits a caller without a key, {'with' if has_tls else 'without'} TLS"
            )


def speaks_http2(node: Node, port: int, has_tls: bool) -> bool:
    context = any_server()
    context.set_alpn_protocols(["h2"])
    with node.connect_plain(port) as plain:
        try:
            with context.wrap_socket(plain) if has_tls else plain as connection:
                connection.sendall(HTTP2_PREFACE + HTTP2_PING)
                # A refusal may be HTTP/2 too, but only a served connection answers the ping.
                answers = connection.makefile("rb")
                while header := answers.read(9):
                    if answers.read(int.from_bytes(header[:3])) == HTTP2_PING[9:]:
                        return True
                return False
        except (ssl.SSLError, ConnectionError):
            return False


# Each call returns whether it was admitted.


def grpc(node: Node, port: int, login: Login) -> bool:
    options = [f"--user={login[0]}", f"--password={login[1]}"] if login else []
    options += [f"--tls-ca={node.tls_ca}"] if node.tls_ca else []
    command = [
        "docker",
        "exec",
        node.caller,
        "quorate",
        "queue",
        "list",
        "--json",
        f"--endpoint={node.name}:{port}",
    ]
    done = subprocess.run([*command, *options], capture_output=True)
    return done.returncode == 0 or verdict(done.stdout + done.stderr, None, b"LOGIN_REFUSED")


def get(path: str, node: Node, port: int, login: Login) -> bool:
    headers = (
        {"Authorization": f"Basic {base64.b64encode(':'.join(login).encode()).decode()}"} if login else {}
    )
    client = http.client.HTTPConnection(node.name, port)
    with node.connect(port) as client.sock:
        client.request("GET", path, headers=headers)
        return verdict(b"%d" % client.getresponse().status, b"200", b"401")


def line(node: Node, port: int, login: Login) -> bool:
    with node.connect(port) as connection:
        answers = connection.makefile("rb")
        if login:
            connection.sendall(f"AUTH {' '.join(login)}\n".encode())
            if not verdict(answers.readline(), b"OK", b"LOGIN_REFUSED"):
                return False
        connection.sendall(b"PUBLISH stranger - 1\nx\n")
        return verdict(answers.readline(), b"OK", b"LOGIN_REFUSED")


def redis(node: Node, port: int, login: Login) -> bool:
    with node.connect(port) as connection:
        answers = connection.makefile("rb")
        if login:
            connection.sendall(f"AUTH {' '.join(login)}\r\n".encode())
            if not verdict(answers.readline(), b"+OK", b"-WRONGPASS"):
                return False
        connection.sendall(b"PUBLISH stranger x\r\n")
        return verdict(answers.readline(), b":0", b"-NOAUTH")


def amqp(node: Node, port: int, login: Login) -> bool:
    mechanism, response = sasl(login)
    start_ok = (
        struct.pack(">HHI", 10, 11, 0) + sized("B", mechanism) + sized("I", response) + sized("B", b"en_US")
    )
    with node.connect(port) as connection:
        answers = connection.makefile("rb")
        connection.sendall(b"AMQP\0\0\x09\x01")
        answers.read(struct.unpack(">BHI", answers.read(7))[2] + 1)
        connection.sendall(b"\x01\0\0" + sized("I", start_ok) + b"\xce")
        # connection.tune admits. A refusal is connection.close, or the end of the connection.
        method = answers.read(11)[7:]
        return bool(method) and verdict(method, b"\0\x0a\0\x1e", b"\0\x0a\0\x32")


def amqp1(node: Node, port: int, login: Login) -> bool:
    mechanism, response = sasl(login)
    fields = b"\x02\xa3" + sized("B", mechanism) + b"\xa0" + sized("B", response)
    init = b"\x02\x01\0\0\0\x53\x41\xc0" + sized("B", fields)
    with node.connect(port) as connection:
        answers = connection.makefile("rb")
        connection.sendall(b"AMQP\x03\x01\0\0" + struct.pack(">I", len(init) + 4) + init)
        answers.read(8)
        for _ in ("mechanisms", "outcome"):
            frame = answers.read(int.from_bytes(answers.read(4)) - 4)
        # The outcome's code is `ok` or `auth`.
        return verdict(frame[7:], b"\x50\x00", b"\x50\x01")


def zeromq(kind: bytes, node: Node, port: int, login: Login) -> bool:
    def command(name: bytes, body: bytes) -> bytes:
        connection.sendall(b"\x04" + sized("B", sized("B", name) + body))
        return answers.read(answers.read(2)[1])

    mechanism = b"PLAIN" if login else b"NULL"
    metadata = sized("B", b"Socket-Type") + sized("I", kind)
    with node.connect(port) as connection:
        answers = connection.makefile("rb")
        connection.sendall(b"\xff" + bytes(8) + b"\x7f\x03\0" + mechanism.ljust(52, b"\0"))
        answers.read(64)
        if login:
            answer = command(b"HELLO", b"".join(sized("B", part.encode()) for part in login))
            if not verdict(answer, b"WELCOME", b"ERROR"):
                return False
        return verdict(command(b"INITIATE" if login else b"READY", metadata), b"READY", b"ERROR")


WEB = [partial(get, path) for path in ("/api/overview", "/api/v1/queues")]
CALLS: dict[int, Sequence[Callable[[Node, int, Login], bool]]] = {
    AMQP_PORT: [amqp, amqp1],
    6379: [redis],
    7400: [grpc],
    7402: [line],
    7405: [partial(zeromq, b"PUB")],
    7406: [partial(zeromq, b"SUB")],
    7407: WEB,
    7480: [partial(get, "/metrics")],
    15672: WEB,
}


def verdict(answer: bytes, admitted: bytes | None, refused: bytes) -> bool:
    if refused in answer:
        return False
    if admitted and admitted in answer:
        return True
    raise CheckError(f"the answer {answer!r} neither admits nor refuses")


def sasl(login: Login) -> tuple[bytes, bytes]:
    return (b"PLAIN", "\0".join(["", *login]).encode()) if login else (b"ANONYMOUS", b"")


def sized(length_format: str, content: bytes) -> bytes:
    return struct.pack(f">{length_format}", len(content)) + content


def any_server() -> ssl.SSLContext:
    """A stranger does not care who the server is."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def listening_ports(container: str) -> list[int]:
    """The TCP ports that listen beyond loopback."""
    ports = set()
    tables = subprocess.check_output(
        ["docker", "exec", container, "sh", "-c", "cat /proc/net/tcp*"], text=True
    )
    for row in tables.splitlines():
        _, local, _, state, *_ = row.split()
        address, _, port = local.partition(":")
        # The kernel prints 127.x.x.x and ::1 in the machine's byte order.
        if state == TCP_LISTEN and not address.endswith("7F") and address != f"{1 << 24:032X}":
            ports.add(int(port, 16))
    return sorted(ports)


if __name__ == "__main__":
    try:
        main()
    except CheckError as error:
        sys.exit(f"FAILED: {error}")
