"""The blocks of the pages that need curl, netcat, redis-cli, pika or pyzmq.

The documentation test of `cargo test` does without those.
"""

import os
import re
import signal
import sys
from pathlib import Path

import pytest

from harness.cluster import Cluster, binary
from harness.paths import ROOT
from harness.process import Process, call, wait_for


def code_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def shell_script(page: str) -> str:
    """The `sh` blocks of a page, without those that build the program."""
    return "".join(block for block in code_blocks(page, "sh") if not block.startswith("cargo "))


@pytest.mark.parametrize("page", ["http", "line-protocol", "redis", "zeromq"])
def test_page(cluster: Cluster, logs: Path, page: str) -> None:
    """The `console` blocks print what the page shows. `…` stands for any text."""
    blocks = code_blocks(f"docs/{page}.md", "console")
    # A command begins with `$ `, and goes on in lines that begin with `> `.
    steps = re.findall(r"^\$ (.*\n(?:> .*\n)*)((?:(?!\$ ).*\n)*)", "".join(blocks), re.MULTILINE)
    assert steps
    script = "".join(command.replace("\n> ", "\n") for command, _ in steps)
    printed = call(["bash", "-ec", f'quorate() {{ "{binary()}" "$@"; }}\n{script}'], cwd=logs)
    shown = "".join(output for _, output in steps)
    pattern = ".*?".join(r"\s*".join(map(re.escape, part.split())) for part in shown.split("…"))
    assert re.fullmatch(pattern, printed.strip(), re.DOTALL), printed


def test_readme_and_tour_run_on_the_same_data(logs: Path) -> None:
    with Process([binary(), "dev"], logs / "readme.log", cwd=logs) as dev:
        wait_for("the nodes", lambda: "Ctrl-C" in dev.output())
        [program] = code_blocks("README.md", "python")
        assert call([sys.executable, "-W", "error", "-c", program]) == "b'resize 17.png'\n"
        assert "resize 18.png" in call(["bash", "-ec", shell_script("README.md")])
        dev.stop(signal.SIGINT)

    (logs / "quorate").symlink_to(binary())
    path = {"PATH": f"{logs}:{os.environ['PATH']}"}
    script = "set -o pipefail; trap 'echo \"failed: $BASH_COMMAND\"' ERR\n" + shell_script("docs/tour.md")
    with Process(["bash", "-c", script], logs / "tour.log", path, logs) as tour:
        assert tour.wait(300) == 0, tour.output()
    printed = tour.output()
    # The tour acks one lease twice, to show the refusal.
    assert re.findall(r"^failed: (.*)", printed, re.MULTILINE) == ['quorate ack "$TOKEN"'], printed
    assert re.search(r"acked\s+31001", printed), printed
    assert "warning" not in printed.lower(), printed
