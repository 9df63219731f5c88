"""Prints results."""

import textwrap

from . import known_failures
from .results import Outcome, Run

# The rest of a message is in the suite's log.
MESSAGE_LINES_MAX = 40


def print_run(run: Run, seconds: float) -> None:
    for result in run.results:
        reason = known_failures.reason(run, result.test)
        if result.outcome is Outcome.FAILED and reason:
            print(f"  known failure {result.test}: {reason}")
        elif result.outcome is Outcome.FAILED:
            lines = result.message.strip().splitlines()[:MESSAGE_LINES_MAX]
            print(f"  FAILED {result.test}")
            print(textwrap.indent("\n".join(line[:400] for line in lines), "      "))
        elif result.outcome is Outcome.PASSED and reason:
            print(f"  note: {result.test} passed, but is listed in known_failures.toml")
    for error in run.errors:
        print(f"  ERROR {error}")
    counts = run.counts()
    print(f"  {', '.join(f'{counts[outcome]} {outcome}' for outcome in Outcome)} in {seconds:.0f} s")


def print_total(runs: list[Run]) -> None:
    """Known failures count as skipped, errors as failed."""
    passed = sum(run.counts()[Outcome.PASSED] for run in runs)
    failed = sum(unexpected_count(run) for run in runs)
    skipped = sum(len(run.results) + len(run.errors) for run in runs) - passed - failed
    print(f"interop: {passed} passed, {failed} failed, {skipped} skipped")


def unexpected_count(run: Run) -> int:
    unknown = [result for result in run.failures() if not known_failures.reason(run, result.test)]
    return len(unknown) + len(run.errors)
