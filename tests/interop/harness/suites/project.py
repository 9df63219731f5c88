"""The project's own tests, in tests/interop/project. Each test starts a cluster."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from .. import fetch, helm, prometheus, providers, rabbitmq, tools
from ..cluster import binary
from ..paths import INTEROP
from ..results import Result
from . import amqp1, go, java
from .pytest_runner import run_pytest
from .suite import Context, Suite


def _suite(
    name: str,
    test_count: int,
    packages: dict[str, str] | None = None,
    download: Callable[[], object] | None = None,
    timeout_s: int = 900,
    needs_proton: bool = False,
) -> Suite:
    """The tests in test_NAME*.py. `packages` has the Debian package of each program that they need."""

    def prepare() -> Path:
        for program, package in (packages or {}).items():
            fetch.require(program, package)
        if download:
            download()
        if needs_proton:
            amqp1.proton()
        return INTEROP

    def run(context: Context) -> Iterator[Result]:
        env = {"QUORATE_BIN": str(binary()), "INTEROP_LOGS": str(context.logs)}
        if needs_proton:
            env["PYTHONPATH"] = os.pathsep.join(map(str, (INTEROP, amqp1.proton())))
        files = sorted(INTEROP.glob(f"project/test_{name.replace('-', '_')}*.py"))
        return run_pytest(context, [str(file) for file in files], env, test_timeout_s=600)

    return Suite(name, name, test_count, timeout_s=timeout_s, prepare=prepare, run=run)


def example_libraries() -> Path:
    """Debian's Go and Java clients, unpacked, in the versions whose own tests the harness runs."""
    packages = go.PACKAGES | java.PACKAGES
    name = f"clients-go-{go.VERSION}-java-{java.VERSION}"
    return fetch.cached(name, lambda directory: fetch.debian_packages(packages, directory))


CHART = _suite("chart", 11, download=helm.program)
CHAT = _suite("chat", 3, {"chromedriver": "chromium-driver"})
DASHBOARD = _suite("dashboard", 69, {"chromedriver": "chromium-driver", "nginx": "nginx-light"})
FLOWER = _suite("flower", 1)
GRPC = _suite("grpc", 2)
HAPROXY = _suite("haproxy", 2, {"haproxy": "haproxy"})
ISSUERS = _suite(
    "issuers",
    72,
    {"chromedriver": "chromium-driver"},
    lambda: (rabbitmq.install(), providers.install_glewlwyd(), providers.install_kubernetes()),
)
OPENAPI = _suite("openapi", 2)
PAGES = _suite("pages", 6, {"curl": "curl", "nc.openbsd": "netcat-openbsd", "redis-cli": "redis-tools"})
MIGRATE = _suite(
    "migrate",
    66,
    download=lambda: (rabbitmq.install(), rabbitmq.install_from_debian()),
    timeout_s=1800,
    needs_proton=True,
)
MOVING_IN = _suite("moving-in", 4, download=rabbitmq.install)
POLICIES = _suite("policies", 162, download=rabbitmq.install)
TOOLS = _suite("tools", 4, download=lambda: (tools.rabbitmqadmin(), tools.ansible()))
ZEROMQ = _suite("zeromq", 3)
CELERY_CRASHES = _suite("celery-crashes", 2)
CELERY_FINDINGS = _suite("celery-findings", 2, download=prometheus.programs)
CELERY_SCALE_OUT = _suite("celery-scale-out", 2)
EXAMPLES = _suite("examples", 8, {"go": "golang-go", "javac": "default-jdk-headless"}, example_libraries)
FAILOVER = _suite("failover", 2)
TLS = _suite("tls", 2)
MONITORING = _suite("monitoring", 3, download=prometheus.programs)
