"""The tests of RabbitMQ's Java client, from Debian's source package, against Debian's jar."""

import re
from collections.abc import Iterator
from pathlib import Path

from .. import fetch
from ..paths import INTEROP
from ..process import HarnessError, Process, call
from ..results import Outcome, Result
from .java_control import serving_control
from .suite import Context, Suite

VERSION = "5.0.0"
DEBIAN_VERSION = f"{VERSION}-1.1"
SOURCE_SHA256 = "23c185a4b241c60223e8a800472d674f3d8e8fc5688bf99abe6ccdfd55e64aeb"
PACKAGES = {
    "librabbitmq-client-java": DEBIAN_VERSION,
    "junit4": "4.13.2-3",
    "libhamcrest-java": "2.2-1",
    "libslf4j-java": "1.7.32-1",
}
JARS = ["amqp-client", "junit4", "hamcrest", "slf4j-api", "slf4j-simple"]

TESTS = "src/test/java/com/rabbitmq/client/test"
# The first three need rabbitmqctl's policies and connection list, or more libraries.
# The last two are in other packages and test the client's internals.
FUNCTIONAL_LEFT_OUT = {"Policies", "ConnectionRecovery", "Metrics", "Bug20004Test", "WorkPoolTests"}
# The other classes of that package test RabbitMQ's administration.
SERVER = ["PriorityQueues", "AlternateExchangeEquivalence", "XDeathHeaderGrowth", "ChannelLimitNegotiation"]


def _build(directory: Path) -> None:
    fetch.debian_source("rabbitmq-java-client", DEBIAN_VERSION, SOURCE_SHA256, directory)
    fetch.debian_packages(PACKAGES, directory)
    classes = _classes(directory, "functional") + _classes(directory, "server")
    files = [f"{TESTS}/{name.replace('.', '/')}.java" for name in classes]
    javac = ["javac", "-nowarn", "-encoding", "UTF-8", "-d", "classes", "-sourcepath", "src/test/java"]
    call([*javac, "-cp", _class_path(directory), *files], cwd=directory)


def _prepare() -> Path:
    fetch.require("javac", "default-jdk-headless")
    return fetch.cached(f"java-client-{VERSION}", _build)


def _classes(source: Path, package: str) -> list[str]:
    names = SERVER
    if package == "functional":
        listed = (source / TESTS / "functional/FunctionalTests.java").read_text()
        listed = listed.partition("@Suite.SuiteClasses")[2]
        names = [name for name in re.findall(r"(\w+)\.class", listed) if name not in FUNCTIONAL_LEFT_OUT]
    return [f"{package}.{name}" for name in names]


def _class_path(source: Path) -> str:
    jars = [f"usr/share/java/{jar}.jar" for jar in JARS]
    return ":".join(str(source / entry) for entry in ["classes", "src/test/resources", *jars])


def _run(context: Context, package: str) -> Iterator[Result]:
    assert context.broker, "a third-party suite is given a broker"
    report = context.logs / "results.tsv"
    report.touch()
    control = INTEROP / "java" / "control"
    command = [
        *("java", "-ea", "-cp", _class_path(context.source)),
        *(f"-Dmake.bin={control} make", f"-Drabbitmqctl.bin={control} rabbitmqctl"),
        "-Dtest-broker.A.nodename=rabbit@localhost",
        *(str(INTEROP / "java" / "Runner.java"), str(report), context.test_filter),
        *(f"com.rabbitmq.client.test.{name}" for name in _classes(context.source, package)),
    ]
    with (
        serving_control(context.broker) as port,
        Process(command, context.logs / "suite.log", {"CONTROL_PORT": str(port)}, context.logs) as process,
    ):
        status = process.wait(context.remaining_s())
    for line in report.read_text().split("\n")[:-1]:
        test, outcome, *message = line.split("\t")
        yield Result(test, Outcome(outcome), "\n".join(message))
    if status is None:
        raise HarnessError(f"the suite timed out; see {process.log}")
    if status != 0:
        raise HarnessError(f"java exited with {status}; see {process.log}")


def _suite(package: str, test_count: int) -> Suite:
    title = f"Java client {VERSION}, {package}"
    return Suite(f"java-{package}", title, test_count, 1200, _prepare, lambda context: _run(context, package))


JAVA_FUNCTIONAL = _suite("functional", 289)
JAVA_SERVER = _suite("server", 8)
