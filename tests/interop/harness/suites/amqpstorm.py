"""The functional tests in amqpstorm's wheel, of the management API and of AMQP."""

from collections.abc import Iterator

from .. import fetch
from ..broker import HOST, PORT
from ..management import Management
from ..results import Result
from .pytest_runner import run_pytest
from .suite import Context, Suite

VERSION = "3.1.4"
TESTS = "amqpstorm/tests/functional"
API_TESTS = f"{TESTS}/management/test_api.py::ApiFunctionalTests"
ARGUMENTS = [
    *(TESTS, "--rootdir=."),
    # It dials a private address.
    f"--deselect={API_TESTS}::test_api_with_inaccessible",
    # They need certificates for the author's host, which the wheel lacks.
    f"--deselect={API_TESTS}::test_api_ssl_test",
    f"--ignore={TESTS}/ssl",
    # Many allow the broker only 10 ms to deliver, or a second to answer.
    "--reruns=2",
]


def _run(context: Context) -> Iterator[Result]:
    api = Management().add_user("amqpstorm", "administrator")
    # One test expects the name of the author's cluster.
    api.put("cluster-name", name="rabbit@rmq.eandersson.net")
    login = f"{api.user}:{api.password}@{HOST}"
    # An address that is not set defaults to the author's host.
    env = {
        "AMQP_HOST": HOST,
        "AMQP_URI": f"amqp://{login}:{PORT}/%2F",
        "AMQP_HTTP_URL": f"http://{HOST}:{api.port}",
        "AMQP_SSL_HOST": HOST,
        "AMQP_SSL_URI": f"amqps://{login}:{PORT}/%2F",
        "AMQP_USERNAME": api.user,
        "AMQP_PASSWORD": api.password,
    }
    return run_pytest(context, ARGUMENTS, env)


AMQPSTORM = Suite(
    "amqpstorm",
    f"amqpstorm {VERSION}",
    test_count=152,
    timeout_s=900,
    prepare=lambda: fetch.python_wheels(f"amqpstorm=={VERSION}"),
    run=_run,
    management=True,
)
