"""The suites of AMQP 1.0: ours, with Qpid Proton, and the tests of RabbitMQ's Python client."""

import os
from collections.abc import Iterator
from pathlib import Path

from .. import fetch
from ..cluster import binary
from ..paths import INTEROP
from ..results import Outcome, Result
from .pytest_runner import run_pytest
from .suite import Context, Suite

# Proton is compiled when it is installed, so these are not in requirements.txt.
PACKAGES = ("python-qpid-proton==0.40.0", "cffi==2.1.1", "pycparser==3.13", "PyJWT==2.16.0")

# The client's tests are in its repository, and not in its source distribution.
CHECKOUT_VARIABLE = "RABBITMQ_AMQP_PYTHON_CLIENT"
CLIENT_COMMIT = "9dd3cc0"
CLIENT_TEST_COUNT = 96
CLIENT_ARGUMENTS = [
    *("tests", "--rootdir=."),
    # They repeat the other tests through a wrapper.
    "--ignore=tests/asyncio",
    # They need a broker with the repository's certificates and signing key.
    "--deselect=tests/test_connection.py::test_connection_ssl",
    "--deselect=tests/test_connection.py::test_connection_oauth",
    "--deselect=tests/test_publisher.py::test_publish_ssl",
    # Some tests of streams fail if all their messages arrive before the client has returned the consumer.
    "--reruns=2",
]


def amqp1(rabbitmq: Path | None = None) -> Suite:
    """The tests in project/test_amqp1*.py. They start a cluster, or the RabbitMQ in that directory."""

    def prepare() -> Path:
        proton()
        return INTEROP

    def run(context: Context) -> Iterator[Result]:
        env = {
            "QUORATE_BIN": str(binary()),
            "INTEROP_LOGS": str(context.logs),
            "INTEROP_RABBITMQ": str(rabbitmq or ""),
            "PYTHONPATH": os.pathsep.join(map(str, (INTEROP, INTEROP / "project", proton()))),
        }
        files = map(str, sorted(INTEROP.glob("project/test_amqp1*.py")))
        return run_pytest(context, ["-p", "amqp1_fixtures", *files], env, test_timeout_s=300)

    return Suite("amqp1", "amqp1", test_count=178, timeout_s=900, prepare=prepare, run=run)


def proton() -> Path:
    """The directory of Qpid Proton and the other packages."""
    fetch.require("cc", "gcc")
    return fetch.python_wheels(*PACKAGES)


def _prepare_client() -> Path:
    if checkout := os.environ.get(CHECKOUT_VARIABLE):
        proton()
        return Path(checkout).resolve()
    return INTEROP


def _run_client(context: Context) -> Iterator[Result]:
    if not os.environ.get(CHECKOUT_VARIABLE):
        repository = "github.com/rabbitmq/rabbitmq-amqp-python-client"
        print(f"  SKIPPED: set {CHECKOUT_VARIABLE} to a checkout of {repository} at {CLIENT_COMMIT}")
        return (Result(f"test {index}", Outcome.SKIPPED) for index in range(CLIENT_TEST_COUNT))
    # One test awaits the outcomes of 10,000 publishes, one after the other.
    return run_pytest(context, CLIENT_ARGUMENTS, {"PYTHONPATH": str(proton())}, test_timeout_s=300)


AMQP1 = amqp1()
AMQP1_PYTHON_CLIENT = Suite(
    "rabbitmq-amqp-python-client",
    f"rabbitmq-amqp-python-client {CLIENT_COMMIT}",
    CLIENT_TEST_COUNT,
    timeout_s=900,
    prepare=_prepare_client,
    run=_run_client,
    management=True,
)
