"""The programs in examples/ finish their work although the leader is killed."""

import re
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

from harness.cluster import Cluster
from harness.paths import ROOT
from harness.process import Process, wait_for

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

        wait_for("half of the numbers", lambda: len(squared()) >= count // 2)
        cluster.kill_leader(spare=follower)
        wait_for("all numbers", lambda: len(squared()) == count)

        assert client.wait(120) == 0, client.output()
        assert f"the sum of {count} squares is {sum(n * n for n in range(count))}\n" in client.output()
        assert all("squared" in worker.output() for worker in workers), "a worker got nothing"


def test_celery_runs_every_task(cluster: Cluster, logs: Path) -> None:
    count = 2000
    follower = cluster.nodes[0]
    env = {"AMQP_URL": ";".join(node.url for node in cluster.nodes)}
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

            wait_for(f"{least} invoices", lambda: len(sent()) >= least)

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


def logged_numbers(workers: list[Process], pattern: str) -> set[int]:
    """The numbers that the workers have logged. All workers must still run."""
    for worker in workers:
        assert worker.status() is None, f"exited: {worker.log}\n{last_error(worker)}"
    return {int(number) for worker in workers for number in re.findall(pattern, worker.output())}


def last_error(worker: Process) -> str:
    """Celery's fatal error, or else the end of the log."""
    output = worker.output()
    return "\n".join(re.findall(r"Unrecoverable error.*", output) or output.splitlines()[-5:])
