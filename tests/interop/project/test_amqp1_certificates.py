"""The mechanism that Proton chooses if it has a client certificate. Its password is never passed over."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from proton import SSLDomain
from proton.utils import BlockingConnection

from harness.cluster import binary, threads_env
from harness.process import Process, call, wait_for

# The suite's cluster has the usual ports.
CLIENT_PORT, PEER_PORT, HTTP_PORT, AMQP_PORT = range(7900, 7904)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A node with TLS. `ann` has a certificate, `bob` a password, and `cy` both."""
    files = tmp_path_factory.mktemp("tls")
    call([binary(), "tls", "init", "localhost", "--client=ann", "--client=cy", "--dir", files])
    ca = f"--tls-ca={files}/ca.pem"
    ports = {"client": CLIENT_PORT, "peer": PEER_PORT, "http": HTTP_PORT, "amqp": AMQP_PORT}
    serve = [str(binary()), "serve", "--standalone", f"--data={files}/data", ca]
    serve += [f"--tls-cert={files}/localhost.pem", f"--tls-key={files}/localhost.key"]
    serve += [f"--{name}-port={port}" for name, port in ports.items()]
    with Process(serve, files / "node.log", threads_env()) as node:
        wait_for("the node", lambda: "listening" in node.output())
        for user in ("ann --no-password", "bob --new-password=s3cret", "cy --new-password=s3cret"):
            endpoint = f"--endpoint=localhost:{CLIENT_PORT}"
            call([binary(), "user", "add", *user.split(), "--role=admin", ca, endpoint])
        yield files


@pytest.mark.parametrize(
    ("holder", "login", "allowed", "chosen"),
    [
        ("ann", "bob:s3cret@", None, "PLAIN"),
        ("cy", "bob:s3cret@", None, "PLAIN"),
        ("cy", "", None, "ANONYMOUS"),
        ("ann", "", "EXTERNAL", "EXTERNAL"),
    ],
)
def test_the_mechanism(files: Path, holder: str, login: str, allowed: str | None, chosen: str) -> None:
    domain = SSLDomain(SSLDomain.MODE_CLIENT)
    domain.set_trusted_ca_db(f"{files}/ca.pem")
    domain.set_credentials(f"{files}/client-{holder}.pem", f"{files}/client-{holder}.key", None)
    url = f"amqps://{login}localhost:{AMQP_PORT}"
    connection = BlockingConnection(url, ssl_domain=domain, allowed_mechs=allowed, timeout=30)
    assert connection.conn.transport.sasl().mech == chosen
    connection.close()
