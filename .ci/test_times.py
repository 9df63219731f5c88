#!/usr/bin/env python3
"""Prints the CPU time of the slowest tests and modules: test_times.py [--top COUNT] [ARGUMENTS FOR CARGO]

Each test runs in a process of its own, so its time includes the nodes that it starts. Use it to decide
which tests belong in the long tier. Documentation tests and ignored tests do not run.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Test:
    program: str
    directory: Path
    target: str
    name: str


@dataclass(frozen=True)
class Timing:
    test: Test
    cpu_seconds: float
    wall_seconds: float
    passed: bool


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--top", type=int, default=40, help="how many tests and modules to print")
    options, cargo_arguments = parser.parse_known_args()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        timings = list(pool.map(run, build_tests(cargo_arguments)))

    print("  CPU s  wall s  test")
    for timing in sorted(timings, key=lambda timing: -timing.cpu_seconds)[: options.top]:
        test = timing.test
        print(f"{timing.cpu_seconds:7.1f} {timing.wall_seconds:7.1f}  {test.target} {test.name}")

    modules: dict[str, float] = defaultdict(float)
    for timing in timings:
        modules[f"{timing.test.target} {timing.test.name.rpartition('::')[0]}"] += timing.cpu_seconds
    print("\n  CPU s  module")
    for module, seconds in sorted(modules.items(), key=lambda row: -row[1])[: options.top]:
        print(f"{seconds:7.1f}  {module}")

    failed = sum(not timing.passed for timing in timings)
    print(f"\n{sum(modules.values()):.0f} CPU-seconds: {len(timings) - failed} passed, {failed} failed")
    return 1 if failed else 0


def build_tests(cargo_arguments: list[str]) -> list[Test]:
    command = ["cargo", "test", "--no-run", "--message-format=json-render-diagnostics", *cargo_arguments]
    tests = []
    for line in subprocess.check_output(command, text=True).splitlines():
        artifact = json.loads(line)
        if artifact.get("executable") and artifact["profile"]["test"]:
            program, directory = artifact["executable"], Path(artifact["manifest_path"]).parent
            target = f"{directory.name}/{artifact['target']['name']}"
            names = listed(program) - listed(program, "--ignored")
            tests += [Test(program, directory, target, name) for name in sorted(names)]
    return tests


def listed(program: str, *flags: str) -> set[str]:
    lines = subprocess.check_output([program, "--list", *flags], text=True).splitlines()
    return {line.removesuffix(": test") for line in lines if line.endswith(": test")}


def run(test: Test) -> Timing:
    began = time.monotonic()
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        command = [test.program, "--exact", test.name]
        child = subprocess.Popen(
            command, cwd=test.directory, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
        _, child.returncode, usage = os.wait4(child.pid, 0)
        if child.returncode != 0:
            output.seek(0)
            print(output.read(), file=sys.stderr, flush=True)
    return Timing(test, usage.ru_utime + usage.ru_stime, time.monotonic() - began, child.returncode == 0)


if __name__ == "__main__":
    sys.exit(main())
