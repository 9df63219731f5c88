"""The programs in examples/ finish their work although a node is killed."""

import json
import os
import re
import shlex
import shutil
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.paths import CACHE, ROOT
from harness.process import Command, Process, call, wait_for, wait_for_count
from harness.suites.project import example_libraries

EXAMPLES = ROOT / "examples"


def test_pipeline_gathers_every_result(cluster: Cluster, logs: Path) -> None:
    count = 1000
    follower = cluster.nodes[0]
    with ExitStack() as stack:

        def start(name: str, *arguments: str) -> Process:
            command = [sys.executable, "pipeline.py", *arguments]
            process = Process(command, logs / f"{name}.log", {"AMQP_URL": follower.url}, EXAMPLES)
            return stack.enter_context(process)

        workers = [start(f"worker-{index}", "work") for index in range(3)]
        client = start("client", "run", str(count))

        def squared() -> set[int]:
            assert client.status() in (None, 0), client.output()
            return logged_numbers(workers, r"squared (\d+)\n")

        wait_for_count("numbers", lambda: len(squared()), count // 2)
        cluster.kill_leader(spare=follower)
        wait_for_count("numbers", lambda: len(squared()), count)
        assert len(squared()) == count

        assert client.wait(120) == 0, client.output()
        assert f"the sum of {count} squares is {sum(n * n for n in range(count))}\n" in client.output()
        assert all("squared" in worker.output() for worker in workers), "a worker got nothing"


def test_debounce_runs_only_the_last_edit(cluster: Cluster, logs: Path) -> None:
    def start(*arguments: str) -> Process:
        command = [sys.executable, "debounce.py", *arguments]
        return Process(
            command, logs / f"{'-'.join(arguments)}.log", {"AMQP_URL": cluster.nodes[0].url}, EXAMPLES
        )

    for arguments in [("edit", "gone", "3"), ("cancel", "gone"), ("edit", "kept", "5")]:
        with start(*arguments) as client:
            assert client.wait(60) == 0, client.output()
    with start("work") as worker:
        wait_for("the last edit", lambda: "kept after edit 5" in worker.output())
        assert re.findall(r"reindexed (.*)", worker.output()) == ["kept after edit 5"]


def test_celery_runs_every_task(cluster: Cluster, logs: Path) -> None:
    count = 2000
    follower = cluster.nodes[0]
    env = {"AMQP_URL": ";".join(node.url for node in cluster.nodes), "MAIL_RATE": "none"}
    with ExitStack() as stack:

        def start(name: str, *arguments: str) -> Process:
            process = Process([sys.executable, *arguments], logs / f"{name}.log", env, EXAMPLES)
            return stack.enter_context(process)

        worker = ["-m", "celery", "--app=invoices", "worker", "--concurrency=1", "--loglevel=INFO"]
        workers = [start(f"worker-{index}", *worker, f"--hostname=worker-{index}") for index in range(4)]
        wait_for("the workers", lambda: all(" ready." in worker.output() for worker in workers))
        client = start("client", "invoices.py", str(count))

        def wait_until_sent(least: int) -> None:
            def sent() -> set[int]:
                assert client.status() in (None, 0), client.output()
                return logged_numbers(workers, r"succeeded in \S+ 'sent invoice (\d+)'")

            wait_for_count("invoices", lambda: len(sent()), least)

        # The clients keep their connections through the first two kills.
        for least in (count // 4, count // 2):
            wait_until_sent(least)
            cluster.start(cluster.kill_leader(spare=follower))
        # The third leader is their own node, so they must move to the next URL.
        cluster.make_leader(follower)
        wait_until_sent(count * 3 // 4)
        follower.stop(signal.SIGKILL)

        wait_until_sent(count)
        assert client.wait(120) == 0, client.output()
        assert any("Retry in" in worker.output() for worker in workers), "no task was retried"


def test_celery_workers_share_one_limit_and_need_no_beat(cluster: Cluster, logs: Path) -> None:
    count = 200
    follower = cluster.nodes[0]
    env = {"AMQP_URL": follower.url}
    readme = (EXAMPLES / "README.md").read_text().replace("\\\n", "")
    add = shlex.split(re.findall(r"^quorate (cron add .*)", readme, re.M)[0].replace("5s", "500ms"))
    with ExitStack() as stack:

        def start(name: str, *arguments: str) -> Process:
            process = Process([sys.executable, *arguments], logs / f"{name}.log", env, EXAMPLES)
            return stack.enter_context(process)

        def sent() -> set[int]:
            return logged_numbers(workers, r"succeeded in \S+ 'sent invoice (\d+)'")

        def reminders() -> list[str]:
            return [at for worker in workers for at in re.findall(r"reminders of (\S+)'", worker.output())]

        worker = ["-m", "celery", "--app=invoices", "worker", "--concurrency=2", "--loglevel=INFO"]
        workers = [start(f"worker-{index}", *worker, f"--hostname=worker-{index}") for index in range(3)]
        wait_for("the workers", lambda: all(" ready." in worker.output() for worker in workers))
        cluster.cli(*add)
        wait_for("two reminders", lambda: len(reminders()) >= 2)

        began = time.monotonic()
        client = start("client", "invoices.py", str(count))
        wait_for_count("invoices", lambda: len(sent()), count // 2)
        # A slow machine only makes this bound easier to keep.
        assert len(sent()) <= 5 + 20 * (time.monotonic() - began)
        cluster.start(cluster.kill_leader(spare=follower))
        wait_for_count("invoices", lambda: len(sent()), count)
        assert len(sent()) == count
        assert client.wait(120) == 0, client.output()
        assert all("sent invoice" in worker.output() for worker in workers), "a worker got nothing"

        before = len(reminders())
        wait_for("reminders under the new leader", lambda: len(reminders()) >= before + 2)
        paused = json.loads(cluster.cli("cron", "pause", "reminders", "--json"))
        published = paused["schedule"]["counts"]["published"]
        wait_for("every published reminder", lambda: len(set(reminders())) == published)
        assert len(reminders()) == published, "a reminder ran twice"


@pytest.fixture(scope="module")
def go(tmp_path_factory: pytest.TempPathFactory) -> tuple[Command, Command]:
    """Lints and builds the Go example. Returns the commands of its publisher and its worker."""
    module = shutil.copytree(EXAMPLES / "go", tmp_path_factory.mktemp("go") / "orders")
    client = "github.com/rabbitmq/amqp091-go"
    source = example_libraries() / "usr/share/gocode/src" / client
    env = {"GOPROXY": "off", "CGO_ENABLED": "0", "GOCACHE": str(CACHE / "go-build")}
    assert call(["gofmt", "-d", module]) == ""
    call(["go", "mod", "edit", f"-replace={client}={source}"], env, module)
    call(["go", "vet"], env, module)
    call(["go", "build"], env, module)
    return [module / "orders", "publish"], [module / "orders", "work"]


@pytest.fixture(scope="module")
def java(tmp_path_factory: pytest.TempPathFactory) -> tuple[Command, Command]:
    """Lints and builds the Java example. Returns the commands of its publisher and its worker."""
    classes = tmp_path_factory.mktemp("java")
    jars = example_libraries() / "usr/share/java"
    libraries = [f"{jars}/{name}.jar" for name in ("amqp-client", "slf4j-api", "slf4j-simple")]
    class_path = ":".join([str(classes), *libraries])
    call(["javac", "-Xlint", "-Werror", "-cp", class_path, "-d", classes, *EXAMPLES.glob("java/*.java")])
    return ["java", "-cp", class_path, "Publisher"], ["java", "-cp", class_path, "Worker"]


@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.parametrize("language", ["go", "java"])
def test_orders_survive_the_loss_of_their_node(
    language: str, role: str, request: pytest.FixtureRequest, cluster: Cluster, logs: Path
) -> None:
    count = 10_050  # The last batch is not full.
    publish, work = request.getfixturevalue(language)
    node = cluster.nodes[0]
    if role == "leader":
        cluster.make_leader(node)
    env = {"AMQP_URL": ";".join(node.url for node in cluster.nodes)}
    with ExitStack() as stack:

        def start(name: str, *command: str | Path) -> Process:
            return stack.enter_context(Process(command, logs / f"{name}.log", env))

        def confirmed() -> int:
            assert publisher.status() in (None, 0), publisher.output()
            return max(map(int, re.findall(r"confirmed (\d+)\n", publisher.output())), default=0)

        def processed() -> set[int]:
            return logged_numbers([worker], r"processed (\d+)\n")

        def counts() -> dict[str, int]:
            return dict(json.loads(cluster.cli("queue", "show", "orders", "--json"))["counts"])

        worker, frozen = start("worker", *work), start("frozen-worker", *work)
        wait_for("the workers", lambda: all("waiting" in each.output() for each in (worker, frozen)))
        # It gets orders and never processes them. With automatic acks they would be lost.
        os.kill(frozen.pid, signal.SIGSTOP)
        publisher = start("publisher", *publish, str(count))
        wait_for_count("confirms", confirmed, 500)
        wait_for("a processed order", processed)
        node.stop(signal.SIGKILL)

        wait_for_count("confirms", confirmed, count)
        assert publisher.wait(120) == 0, publisher.output()
        wait_for_count("orders", lambda: len(processed()), count)
        assert processed() == set(range(count))
        for client in (publisher, worker):
            assert "node 0 failed" in client.output(), f"the kill did not interrupt it: {client.log}"
        wait_for("the last acks", lambda: counts()["ready"] == counts()["leased"] == 0)
        assert counts()["published"] == count, "a republished order was enqueued twice"


def logged_numbers(workers: list[Process], pattern: str) -> set[int]:
    """The numbers that the workers have logged. All workers must still run."""
    for worker in workers:
        assert worker.status() is None, f"exited: {worker.log}\n{last_error(worker)}"
    return {int(number) for worker in workers for number in re.findall(pattern, worker.output())}


def last_error(worker: Process) -> str:
    """Celery's fatal error, or else the end of the log."""
    output = worker.output()
    return "\n".join(re.findall(r"Unrecoverable error.*", output) or output.splitlines()[-5:])
