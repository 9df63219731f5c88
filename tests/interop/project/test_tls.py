"""Other TLS implementations connect to a node that has the certificates of `quorate tls init`."""

import ssl
from collections.abc import Iterator
from pathlib import Path

import pika
import pytest

from harness.broker import PORT
from harness.cluster import binary, threads_env
from harness.process import Process, call, wait_for


@pytest.fixture
def tls(logs: Path, tmp_path: Path) -> Iterator[Path]:
    """A node with TLS and authentication, whose administrator `ann` has the password `s3cret`."""
    call([binary(), "tls", "init", "localhost", "--client", "ann", "--dir", tmp_path])
    ca = f"--tls-ca={tmp_path}/ca.pem"
    identity = [f"--tls-cert={tmp_path}/localhost.pem", f"--tls-key={tmp_path}/localhost.key"]
    serve = ["serve", "--standalone", f"--data={tmp_path}/data", f"--amqp-port={PORT}", ca, *identity]
    with Process([str(binary()), *serve], logs / "node.log", threads_env()) as node:
        wait_for("the node", lambda: "listening" in node.output())
        call([binary(), "user", "add", "ann", "--role=admin", "--password=s3cret", ca])
        call([binary(), "auth", "enable", ca])
        yield tmp_path


def test_pika_logs_in_with_a_password_and_with_a_certificate(tls: Path) -> None:
    context = ssl.create_default_context(cafile=tls / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(tls / "client-ann.pem", tls / "client-ann.key")
    # Larger than the socket's buffers, so that TLS has to hold some of it back.
    body = bytes(8 << 20)
    for credentials in (pika.PlainCredentials("ann", "s3cret"), pika.credentials.ExternalCredentials()):
        options = pika.SSLOptions(context, "localhost")
        parameters = pika.ConnectionParameters("127.0.0.1", PORT, "/", credentials, ssl_options=options)
        with pika.BlockingConnection(parameters) as connection:
            channel = connection.channel()
            channel.queue_declare("jobs", durable=True)
            channel.basic_publish("", "jobs", body)
            assert channel.basic_get("jobs", auto_ack=True)[2] == body


def test_openssl_verifies_every_port(tls: Path) -> None:
    for port in (7400, 7480, PORT):
        for version in ("-tls1_2", "-tls1_3"):
            verify = ["-CAfile", str(tls / "ca.pem"), "-verify_hostname", "localhost", "-verify_return_error"]
            output = call(["openssl", "s_client", "-connect", f"127.0.0.1:{port}", version, *verify])
            assert "Verification: OK" in output
