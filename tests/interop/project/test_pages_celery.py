"""The examples of docs/celery.md do what the page says."""

import json
import os
import re
import sys
import time
from pathlib import Path

from harness.cluster import Cluster, binary
from harness.paths import ROOT
from harness.process import Command, Process, call, wait_for, wait_for_count


def blocks_by_heading() -> dict[str, list[tuple[str, str]]]:
    """The language and the text of each block."""
    sections = (ROOT / "docs" / "celery.md").read_text().split("\n## ")[1:]
    return {
        section.partition("\n")[0]: re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL)
        for section in sections
    }


def test_celery_page(cluster: Cluster, logs: Path) -> None:
    blocks = blocks_by_heading()
    (logs / "quorate").symlink_to(binary())
    env = {"PATH": f"{logs}:{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def next_command(heading: str) -> Command:
        language, text = blocks[heading].pop(0)
        return [sys.executable, "-c", text] if language == "python" else ["bash", "-ec", text]

    def run(heading: str, block_count: int = 1) -> None:
        for _ in range(block_count):
            call(next_command(heading), env, logs)

    def count(queue: str, name: str) -> int:
        return int(json.loads(cluster.cli("queue", "show", queue, "--json"))["counts"][name])

    _, application = blocks["Start a worker"].pop(0)
    (logs / "tasks.py").write_text(application)
    with Process(next_command("Start a worker"), logs / "worker.log", env, logs) as worker:

        def results(pattern: str) -> int:
            assert worker.status() is None, worker.output()
            return len(re.findall(rf"succeeded in \S+ '{pattern}'", worker.output()))

        def wait_for_results(pattern: str, expected: int) -> None:
            wait_for_count(pattern, lambda: results(pattern), expected)
            wait_for(
                "an empty queue",
                lambda: not any(count("celery", state) for state in ("ready", "delayed", "leased")),
            )
            assert results(pattern) == expected

        wait_for("the worker", lambda: " ready." in worker.output())

        # A slow machine only makes the bounds on time easier to keep.
        began = time.monotonic()
        run("Rate limits", 2)
        wait_for_results(r"sent to user-\S+", 20)
        assert time.monotonic() - began >= 19 / 5

        began = time.monotonic()
        run("Countdowns")
        wait_for("a task that has waited", lambda: results(r"sent to (?:countdown|delay)@\S+"))
        assert time.monotonic() - began >= 3
        wait_for_results(r"sent to (?:countdown|delay)@\S+", 2)

        run("Retries", 2)
        wait_for_results("charged order 17", 1)
        assert count("celery-failed", "ready") == 1
        run("Retries")
        wait_for("the redriven task to fail again", lambda: count("celery-failed", "published") == 2)

        run("Schedules")
        wait_for("the digest", lambda: results(r"sent to team@\S+"))

        run("Deduplication")
        wait_for_results(r"sent to once@\S+", 1)

        run("Replay", 2)
        wait_for_results("charged order 18", 1)
        run("Replay")
        wait_for_results("charged order 18", 2)

    assert not any(blocks.values()), "a block of the page was not run"
