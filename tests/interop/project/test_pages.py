"""The `console` blocks of the protocol pages print what the pages show. `…` stands for any text.

They need curl, netcat, redis-cli and pyzmq, which the documentation test of `cargo test` does without.
"""

import re
from pathlib import Path

import pytest

from harness.cluster import Cluster, binary
from harness.paths import ROOT
from harness.process import call


@pytest.mark.parametrize("page", ["http", "line-protocol", "redis", "zeromq"])
def test_page(cluster: Cluster, logs: Path, page: str) -> None:
    blocks = re.findall(r"```console\n(.*?)```", (ROOT / "docs" / f"{page}.md").read_text(), re.DOTALL)
    # A command begins with `$ `, and goes on in lines that begin with `> `.
    steps = re.findall(r"^\$ (.*\n(?:> .*\n)*)((?:(?!\$ ).*\n)*)", "".join(blocks), re.MULTILINE)
    assert steps
    script = "".join(command.replace("\n> ", "\n") for command, _ in steps)
    printed = call(["bash", "-ec", f'quorate() {{ "{binary()}" "$@"; }}\n{script}'], cwd=logs)
    shown = "".join(output for _, output in steps)
    pattern = ".*?".join(r"\s*".join(map(re.escape, part.split())) for part in shown.split("…"))
    assert re.fullmatch(pattern, printed.strip(), re.DOTALL), printed
