"""Counts a process's allocations and copied bytes under callgrind, between two moments.

Allocations are the calls of mimalloc's entry points, reallocations included. Copied bytes are those of memcpy
and memmove, so they lack the kernel's copies and the short ones that the compiler inlines.
"""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from ..process import call

ALLOCATION = re.compile(r"mi_w?(malloc|zalloc|realloc)(_aligned|_small)?")
COPY = re.compile(r"copied_(\d+)")
# Enough to get from a counted function through the standard library to its user.
CALLERS_MAX = 8
# Functions that allocate or copy on behalf of their caller.
HELPER = re.compile(r"\d+$|mem(cpy|move)$|_?mi_|__rust|<?(alloc|core|std|bytes|hashbrown)::|<[^:]* as ")


@dataclass(frozen=True)
class Counts:
    """Totals by the calling function."""

    allocations: Counter[str] = field(default_factory=Counter)
    copied_bytes: Counter[str] = field(default_factory=Counter)


class Callgrind:
    """Controls one process, and keeps its files in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._library = directory / "count_copies.so"
        self._pipes = f"--vgdb-prefix={directory / 'vgdb'}"
        self._dump_count = 0
        source = Path(__file__).with_name("count_copies.c")
        call(["cc", "-O2", "-Wall", "-fno-builtin", "-shared", "-fPIC", "-o", self._library, source])

    def wrapper(self) -> list[str]:
        """The start of the process's command. It counts nothing until `instrument`, and so starts faster."""
        return [
            "env",
            f"LD_PRELOAD={self._library}",
            "valgrind",
            "--tool=callgrind",
            "--instr-atstart=no",
            "--fair-sched=yes",
            "--compress-strings=no",
            f"--separate-callers{CALLERS_MAX}=mi_*alloc*",
            f"--separate-callers{CALLERS_MAX}=copied_*",
            f"--callgrind-out-file={self._directory / 'dump'}",
            self._pipes,
        ]

    def instrument(self) -> None:
        self._send("instrumentation", "on")

    def reset(self) -> None:
        self._send("zero")

    def counts(self) -> Counts:
        """The counts since `reset`."""
        self._send("dump")
        self._dump_count += 1
        with (self._directory / f"dump.{self._dump_count}").open(errors="replace") as dump:
            return _parse(dump)

    def _send(self, *command: str) -> None:
        # A node's timers wake it, so vgdb need not interrupt it with ptrace.
        call(["vgdb", self._pipes, "--max-invoke-ms=0", *command], timeout_s=60)


def _parse(dump: Iterable[str]) -> Counts:
    """A call is a line `cfn=FUNCTION'CALLER'CALLER...`, and then a line `calls=COUNT POSITION`."""
    counts = Counts()
    function = ""
    callers: list[str] = []
    for line in dump:
        if line.startswith("cfn="):
            function, *callers = line.removeprefix("cfn=").rstrip().split("'")
        elif line.startswith("calls="):
            call_count = int(line.removeprefix("calls=").split()[0])
            if ALLOCATION.fullmatch(function):
                counts.allocations[_site(callers)] += call_count
            elif copy := COPY.fullmatch(function):
                counts.copied_bytes[_site(callers)] += call_count * int(copy[1])
    return counts


def _site(callers: list[str]) -> str:
    return next((caller for caller in callers if not HELPER.match(caller)), "(deep in library code)")
