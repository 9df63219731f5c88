"""The integration tests in the source distributions of py-amqp, kombu, Celery and redis-py."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

from .. import fetch
from ..broker import HOST, PORT, amqp_url
from .pytest_runner import run_pytest
from .suite import Suite


@dataclass(frozen=True)
class Source:
    """Its version is also the one in requirements.txt."""

    package: str
    version: str
    sha256: str

    def prepare(self) -> Path:
        download = partial(fetch.python_source, self.package, self.version, self.sha256)
        return fetch.cached(f"{self.package}-{self.version}", download)


_AMQP = Source("amqp", "5.4.2", "9362660c4a31150cf18e78cae2ce8aa1e929fc6c6739e69f6dd5dbea9c3edc82")
_KOMBU = Source("kombu", "5.7.0", "31e62fdfd2381caa3422f8e02b84a491d9a2180ddda74507b57f4cb1e1c2c2c9")
_CELERY = Source("celery", "5.7.0", "6a5dfcf6662287204f009a02002b9e66c83d4105e47ebabdc7079108772fc6f0")
_REDIS = Source("redis", "8.2.1", "5006c60d5f9d2e907cd8e6c6c86353cac4e98373a3325f12bbfca8d160c5f9c7")

_ENV = {
    "RABBITMQ_HOST": HOST,
    "RABBITMQ_5672_TCP": str(PORT),
    "TEST_BROKER": amqp_url(),
    "TEST_BACKEND": "rpc://",
    # Two tests read what the worker logs at this level.
    "WORKER_LOGLEVEL": "INFO",
}


def _suite(name: str, title: str, source: Source, test_count: int, arguments: list[str]) -> Suite:
    run = partial(run_pytest, arguments=arguments, env=_ENV)
    return Suite(name, title, test_count, timeout_s=900, prepare=source.prepare, run=run)


# The TLS tests need certificates that the source distribution lacks, or a host on the internet.
_TLS_TESTS = [
    "test_tls",
    "test_connect[tls",
    *(
        f"test_rabbitmq_operations::test_publish_{name}[tls"
        for name in ("consume", "get", "get__short_int_header", "get__short_short_int_header")
    ),
]

PY_AMQP = _suite(
    "py-amqp",
    f"py-amqp {_AMQP.version}",
    _AMQP,
    12,
    ["t/integration/test_rmq.py", *(f"--deselect=t/integration/test_rmq.py::{test}" for test in _TLS_TESTS)],
)
KOMBU = _suite("kombu", f"kombu {_KOMBU.version}", _KOMBU, 51, ["t/integration/test_py_amqp.py"])
CELERY_INSPECT = _suite(
    "celery-inspect",
    f"Celery {_CELERY.version}, inspect",
    _CELERY,
    13,
    ["-p", "celery.contrib.pytest", "t/integration/test_inspect.py"],
)
CELERY_TASKS = _suite(
    "celery-tasks",
    f"Celery {_CELERY.version}, tasks",
    _CELERY,
    63,
    ["-p", "celery.contrib.pytest", "t/integration/test_tasks.py"],
)

_REDIS_FILES = ("tests/test_pubsub.py", "tests/test_asyncio/test_pubsub.py")
# It needs a Redis Cluster, and lacks the mark for that.
_REDIS_CLUSTER_TEST = (
    "TestPubSubSubscriberModeProtocol::test_subscriber_mode_rejects_regular_command_after_ssubscribe"
)


def _redis_suite(protocol: int) -> Suite:
    arguments = [
        *(*_REDIS_FILES, "-m", "not onlycluster"),
        *(f"--redis-url=redis://{HOST}:7404/0", f"--protocol={protocol}"),
        *(f"--deselect={file}::{_REDIS_CLUSTER_TEST}" for file in _REDIS_FILES),
        # Some wait for a message for a fraction of a second.
        "--reruns=2",
    ]
    return _suite(
        f"redis-py-resp{protocol}", f"redis-py {_REDIS.version}, RESP{protocol}", _REDIS, 534, arguments
    )


REDIS_PY_RESP2 = _redis_suite(2)
REDIS_PY_RESP3 = _redis_suite(3)
