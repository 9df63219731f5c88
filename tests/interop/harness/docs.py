"""Writes the generated tables of docs/amqp.md: the results, and the differences from RabbitMQ."""

from . import known_failures
from .differential import allowed
from .paths import ROOT
from .process import HarnessError
from .results import Outcome, Run
from .suites import THIRD_PARTY

PAGE = ROOT / "docs" / "amqp.md"


def page_with(marker: str, table: str) -> str:
    """The page, with `table` between the two lines of a marker."""
    begin, end = f"<!-- {marker}:begin -->", f"<!-- {marker}:end -->"
    before, _, rest = (PAGE.read_text() if PAGE.exists() else "").partition(begin)
    _, has_end, after = rest.partition(end)
    if not has_end:
        raise HarnessError(f"{PAGE} needs the lines {begin} and {end}")
    return f"{before}{begin}\n\n{table}\n\n{end}{after}"


def write_differences() -> None:
    PAGE.write_text(page_with("differences", allowed.table()))


def write_results(runs: list[Run]) -> None:
    PAGE.write_text(page_with("interop", _tables(runs)))


def _tables(runs: list[Run]) -> str:
    by_key = {(run.suite, run.target): run for run in runs}
    totals = [
        "| Suite | Tests | Passed on the leader | Passed on a follower | Skipped by the suite |",
        "|---|--:|--:|--:|--:|",
    ]
    failures = []
    for suite in THIRD_PARTY:
        leader, follower = by_key[suite.name, "leader"], by_key[suite.name, "follower"]
        passed = " | ".join(str(run.counts()[Outcome.PASSED]) for run in (leader, follower))
        skipped = leader.counts()[Outcome.SKIPPED]
        totals.append(f"| {suite.title} | {suite.test_count} | {passed} | {skipped} |")
        failures += _failure_rows(suite.title, [leader, follower])
    if failures:
        totals += ["", "| Suite | Failed test | Node | Reason |", "|---|---|---|---|", *failures]
    return "\n".join(totals)


def _failure_rows(title: str, runs: list[Run]) -> list[str]:
    targets: dict[str, list[str]] = {}
    reasons: dict[str, str] = {}
    for run in runs:
        for result in run.failures():
            targets.setdefault(result.test, []).append(run.target)
            first_line = result.message.strip().partition("\n")[0][:200]
            reason = known_failures.reason(run, result.test) or f"Unexplained: {first_line}"
            reasons[result.test] = reason.replace("|", "\\|")
    return [
        f"| {title} | `{test}` | {', '.join(targets[test])} | {reasons[test]} |" for test in sorted(targets)
    ]
