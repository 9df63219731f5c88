"""The tests of amqp091-go, from Debian's package of its source."""

from collections.abc import Iterator
from pathlib import Path

from .. import fetch
from ..broker import amqp_url
from ..process import HarnessError, Process, call
from ..results import Outcome, Result
from .suite import Context, Suite

VERSION = "1.5.0"
PACKAGES = {"golang-github-rabbitmq-amqp091-go-dev": f"{VERSION}-2", "golang-uber-goleak-dev": "1.2.0-1"}
TEST_TIMEOUT_S = 120


def _build(directory: Path) -> None:
    fetch.require("go", "golang-go")
    fetch.debian_packages(PACKAGES, directory)
    env = {
        "GO111MODULE": "off",
        "CGO_ENABLED": "0",
        "GOPATH": str(directory / "usr/share/gocode"),
        "GOCACHE": str(directory / "build"),
    }
    build = ["go", "test", "-c", "-vet=off", "-tags=integration", "-o", "tests"]
    call([*build, "github.com/rabbitmq/amqp091-go"], env, cwd=directory)


def _run(context: Context) -> Iterator[Result]:
    """Each test has a process of its own, because a panic or a timeout ends a Go test binary."""
    program = context.source / "tests"
    env = {"AMQP_URL": amqp_url()}
    for test in call([program, "-test.list=^(Test|Example)"], env).split():
        if context.test_filter not in test:
            continue
        command = [str(program), "-test.v", f"-test.run=^{test}$", f"-test.timeout={TEST_TIMEOUT_S}s"]
        with Process(command, context.logs / f"{test}.log", env, context.logs) as process:
            status = process.wait(context.remaining_s())
        if status is None:
            raise HarnessError(f"the suite timed out in {test}")
        output = process.output()
        if status != 0:
            yield Result(test, Outcome.FAILED, output.removeprefix(f"=== RUN   {test}\n"))
        else:
            yield Result(test, Outcome.PASSED if f"--- PASS: {test} " in output else Outcome.SKIPPED)


AMQP091_GO = Suite(
    "amqp091-go",
    f"amqp091-go {VERSION}",
    test_count=116,
    timeout_s=600,
    prepare=lambda: fetch.cached(f"amqp091-go-{VERSION}", _build),
    run=_run,
)
