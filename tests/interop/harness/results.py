"""The outcome of a test, and of one run of a suite."""

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class Result:
    test: str
    outcome: Outcome
    message: str = ""


@dataclass
class Run:
    suite: str
    # "leader", "follower", "rabbitmq", or "cluster" for a suite that starts its own.
    target: str
    results: list[Result] = field(default_factory=list)
    # What went wrong outside a test: a timeout, a crashed node, tests without a result.
    errors: list[str] = field(default_factory=list)

    def counts(self) -> Counter[Outcome]:
        return Counter(result.outcome for result in self.results)

    def failures(self) -> list[Result]:
        return [result for result in self.results if result.outcome is Outcome.FAILED]
