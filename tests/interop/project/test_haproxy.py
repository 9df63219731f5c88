"""Behind haproxy with the PROXY protocol, a node sees the addresses of the clients."""

import json
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pika
import pytest
import requests

from harness.broker import HOST, PORT, is_listening
from harness.cluster import binary, threads_env
from harness.process import Process, call, wait_for

PROXY_SOURCE = "127.0.0.2"
PORTS = {"client": 7400, "amqp": PORT, "web": 7407, "redis": 6379}
# haproxy listens on each port plus this.
OFFSET = 10_000


@pytest.fixture(params=["send-proxy", "send-proxy-v2"])
def node(request: pytest.FixtureRequest, logs: Path, tmp_path: Path) -> Iterator[Process]:
    """An open node on which TLS is optional, behind haproxy."""
    call([binary(), "tls", "init", "localhost", "--dir", tmp_path])
    flags = {
        "data": tmp_path / "data",
        "proxy-protocol-from": PROXY_SOURCE,
        "tls-ca": tmp_path / "ca.pem",
        "tls-cert": tmp_path / "localhost.pem",
        "tls-key": tmp_path / "localhost.key",
        "tls-optional": ",".join(PORTS),
        **{f"{name}-port": port for name, port in PORTS.items()},
    }
    config = "global\n maxconn 100\n"
    config += "defaults\n mode tcp\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n"
    for name, port in PORTS.items():
        config += f"listen {name}\n bind {HOST}:{port + OFFSET}\n"
        config += f" server node {HOST}:{port} source {PROXY_SOURCE} check {request.param}\n"
    (tmp_path / "haproxy.cfg").write_text(config)
    serve = [str(binary()), "serve", "--standalone", "--open"]
    serve += [f"--{flag}={value}" for flag, value in flags.items()]
    with Process(serve, logs / "node.log", threads_env()) as node:
        wait_for("the node", lambda: "listening" in node.output())
        call([binary(), "queue", "declare", "jobs"])
        with Process(["haproxy", "-db", "-f", str(tmp_path / "haproxy.cfg")], logs / "haproxy.log"):
            wait_for("haproxy", lambda: all(is_listening(port + OFFSET) for port in PORTS.values()))
            yield node
    assert "closed a connection" not in node.output(), "haproxy's health checks are no errors"


def test_connection_lists_and_audit_lines_have_the_client(node: Process, tmp_path: Path) -> None:
    options = pika.SSLOptions(ssl.create_default_context(cafile=tmp_path / "ca.pem"), "localhost")
    with pika.BlockingConnection(pika.ConnectionParameters(HOST, PORT + OFFSET, ssl_options=options)):
        listed = requests.get(f"http://{HOST}:{PORTS['web'] + OFFSET}/api/connections").json()
        assert [(it["peer_host"], it["ssl"]) for it in listed if "AMQP" in it["protocol"]] == [(HOST, True)]

    with socket.create_connection((HOST, PORTS["redis"] + OFFSET), source_address=("127.0.0.7", 0)) as redis:
        redis.sendall(b"AUTH guest wrong\r\n")
        assert redis.recv(100).startswith(b"-")
        wait_for("the audit line", lambda: f"127.0.0.7:{redis.getsockname()[1]}" in node.output())

    status = call([binary(), "cluster", "status", "--json", f"--endpoint={HOST}:{PORTS['client'] + OFFSET}"])
    assert json.loads(status)["nodes"]
    assert PROXY_SOURCE not in node.output()
