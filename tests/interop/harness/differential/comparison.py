"""Runs a program on two brokers in lockstep, up to the first step whose facts differ."""

import itertools
import time
from dataclasses import dataclass

from . import allowed
from .difference import Difference
from .program import SHORT_TTL_MS, Program, with_one_publisher, writes
from .runner import Runner
from .shrinker import shrink

# With patience 1: the wait for an effect that no reply announces, and the longest wait for equal facts.
PAUSE_S = 4 * SHORT_TTL_MS / 1000
AGREEMENT_S = 0.3
# A difference counts if it is the same with each. Load and races rarely repeat so often.
PATIENCES = (1, 2, 4, 8, 16)
# Most steps of a program that are left out because their difference is allowed.
OMITTED_MAX = 4

_runs = itertools.count()


@dataclass(frozen=True)
class Comparison:
    rabbitmq_port: int
    quorate_port: int
    # With several partitions, order and exact limits hold only among the messages of one channel.
    has_one_publisher: bool = False

    def check(self, program: Program) -> tuple[Difference | None, set[str]]:
        """The first difference that is not allowed and repeats, and the subjects of the allowed ones."""
        subjects: set[str] = set()
        program = with_one_publisher(program) if self.has_one_publisher else program
        for _ in range(OMITTED_MAX + 1):
            difference = self._repeated(program)
            if not difference or not (row := allowed.explaining(difference)):
                return difference, subjects
            subjects.add(row.subject)
            # The brokers' states differ now, so both start again without that step.
            program = difference.program[:-1] + program[len(difference.program) :]
        return None, subjects

    def shrunk(self, difference: Difference) -> Difference:
        """The same kind of difference from a smaller program."""

        def fails(program: Program) -> bool:
            found = self.run(program)
            return bool(found and found.kind == difference.kind and not allowed.explaining(found))

        smaller = self._repeated(shrink(difference.program, fails))
        return smaller if smaller and not allowed.explaining(smaller) else difference

    def run(self, program: Program, patience: int = 1) -> Difference | None:
        ports = (self.rabbitmq_port, self.quorate_port)
        runners = [Runner(port, f"~{next(_runs):05x}", self.has_one_publisher) for port in ports]
        has_timers, count = False, 0
        try:
            for steps in writes(program):
                count += len(steps)
                for runner in runners:
                    runner.perform(steps)
                has_timers = has_timers or any(step.starts_timer for step in steps)
                if has_timers or patience > 1 or steps[0].method == "connection.break":
                    time.sleep(PAUSE_S * patience**0.5)
                if difference := self._await_agreement(program[:count], runners, AGREEMENT_S * patience):
                    return difference
            return None
        finally:
            for runner in runners:
                runner.clean_up()

    def _repeated(self, program: Program) -> Difference | None:
        """An allowed difference is returned at once. Others are run again until the same one repeats."""
        found: list[Difference] = []
        for patience in PATIENCES:
            difference = self.run(program, patience)
            if not difference or allowed.explaining(difference):
                return difference
            found.append(difference)
        # The first run has no pauses, and may notice a late effect at a later step.
        return (
            found[-1]
            if all(each.theirs_differing == found[-1].theirs_differing for each in found[1:])
            else None
        )

    def _await_agreement(
        self, program: Program, runners: list[Runner], timeout_s: float
    ) -> Difference | None:
        waited_s = 0.0
        while True:
            theirs, ours = (runner.observe() for runner in runners)
            difference = Difference.between(program, theirs, ours, [runner.errors for runner in runners])
            difference = allowed.without_ignored(difference)
            if not difference.paths:
                return None
            # An error follows its step before the next reply, so waiting does not change it.
            if waited_s >= timeout_s or difference.errors[0] != difference.errors[1]:
                return difference
            pause_s = waited_s + 0.005
            time.sleep(pause_s)
            waited_s += pause_s
