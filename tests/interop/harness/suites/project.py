"""The project's own tests, in tests/interop/project. Each test starts a cluster."""

from collections.abc import Iterator

from ..cluster import binary
from ..paths import INTEROP
from ..results import Result
from .pytest_runner import run_pytest
from .suite import Context, Suite


def _suite(name: str, test_count: int) -> Suite:
    def run(context: Context) -> Iterator[Result]:
        env = {"QUORATE_BIN": str(binary()), "INTEROP_LOGS": str(context.logs)}
        return run_pytest(context, [f"project/test_{name}.py"], env, test_timeout_s=600)

    return Suite(name, name, test_count, timeout_s=900, prepare=lambda: INTEROP, run=run)


EXAMPLES = _suite("examples", 2)
FAILOVER = _suite("failover", 2)
TLS = _suite("tls", 2)
