"""Runs pytest and reads its JUnit XML."""

import signal
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from xml.etree import ElementTree

from ..process import HarnessError, Process
from ..results import Outcome, Result
from .suite import Context

# All passed, some failed, none matched the filter.
NORMAL_STATUSES = (0, 1, 5)


def run_pytest(
    context: Context, arguments: list[str], env: Mapping[str, str], test_timeout_s: int = 60
) -> Iterator[Result]:
    report = context.logs / "junit.xml"
    command = [
        *(sys.executable, "-m", "pytest", "-v", "--tb=short", "-rP", "-p", "no:cacheprovider"),
        *(f"--junitxml={report}", f"--timeout={test_timeout_s}", *arguments),
        # `Class.test` is how results are named; to pytest these are two keywords.
        *("-k", " and ".join(filter(None, context.test_filter.split(".")))),
    ]
    process = Process(command, context.logs / "suite.log", env, context.source)
    try:
        status = process.wait(context.remaining_s())
    finally:
        # On SIGINT pytest tears its fixtures down and writes the results so far.
        process.stop(signal.SIGINT)
    if report.exists():
        yield from _read(report)
    if status is None:
        raise HarnessError(f"the suite timed out; see {process.log}")
    if status not in NORMAL_STATUSES or not report.exists():
        raise HarnessError(f"pytest exited with {status}; see {process.log}")


def _read(report: Path) -> Iterator[Result]:
    # A test that the suite marks as flaky has one element per attempt, and the last one counts.
    results = {}
    for case in ElementTree.parse(report).iter("testcase"):
        if "name" not in case.attrib:
            continue
        test = f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}"
        # Two files may have a test of the same name.
        key = (case.get("classname"), test)
        problems = [*case.iter("failure"), *case.iter("error")]
        if problems:
            results[key] = Result(test, Outcome.FAILED, problems[0].get("message", ""))
        else:
            results[key] = Result(test, Outcome.PASSED if case.find("skipped") is None else Outcome.SKIPPED)
    yield from results.values()
