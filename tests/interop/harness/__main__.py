"""Fetches the suites, enters a network namespace, and runs each suite against a new broker."""

import os
import signal
import sys
import time
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from . import docs, fetch, namespace, report
from .broker import Broker
from .options import Options, parse
from .paths import CACHE
from .process import HarnessError
from .quorate import running_quorate
from .rabbitmq import MANAGEMENT_PLUGIN, running_rabbitmq
from .results import Run
from .suites import PROJECT
from .suites.suite import Context, Suite


def main() -> int:
    options = parse()
    if options.write_differences:
        docs.write_differences()
        return 0
    if options.write_docs:
        # Now, so that a missing marker does not waste the run.
        docs.page_with("interop", "")
    fetch.require("ip", "iproute2")
    sources = {suite.name: suite.prepare() for suite in options.suites}
    if options.prepare_only:
        return 0
    namespace.enter()

    logs = _new_log_directory()
    own_clusters = {suite.name for suite in PROJECT}
    runs = [
        _run(suite, sources[suite.name], target, options, logs / f"{suite.name}-{target}")
        for suite in options.suites
        for target in (["cluster"] if suite.name in own_clusters else options.targets)
    ]
    print(f"\nlogs: {logs}")
    report.print_total(runs)
    if not any(run.results or run.errors for run in runs):
        raise HarnessError("no test matches the filter")
    if options.write_docs:
        if any(run.errors for run in runs):
            raise HarnessError("the table is not written, because a suite did not complete")
        docs.write_results(runs)
    return 1 if any(report.unexpected_count(run) for run in runs) else 0


def _run(suite: Suite, source: Path, target: str, options: Options, logs: Path) -> Run:
    print(f"\n=== {suite.name} on {target}")
    logs.mkdir()
    run = Run(suite.name, target)
    began = time.monotonic()
    try:
        with _running_broker(suite, target, options, logs) as broker:
            deadline = time.monotonic() + (options.timeout_s or suite.timeout_s)
            # One by one, so that the results before a timeout are kept.
            for result in suite.run(Context(source, logs, options.test_filter, deadline, broker)):
                run.results.append(result)
    except HarnessError as error:
        run.errors.append(str(error))
    if not options.test_filter and not run.errors and len(run.results) != suite.test_count:
        run.errors.append(f"{len(run.results)} tests have a result, but the suite has {suite.test_count}")
    report.print_run(run, time.monotonic() - began)
    return run


def _running_broker(
    suite: Suite, target: str, options: Options, logs: Path
) -> AbstractContextManager[Broker | None]:
    if target == "cluster":
        return nullcontext()
    if options.rabbitmq:
        plugins = [MANAGEMENT_PLUGIN] if suite.management else []
        return running_rabbitmq(options.rabbitmq, logs, plugins=plugins)
    return running_quorate(target, logs, suite.management)


def _new_log_directory() -> Path:
    logs = CACHE / "logs" / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    logs.mkdir(parents=True)
    link = logs / "latest"
    link.symlink_to(logs.name)
    link.replace(logs.parent / "latest")
    return logs


if __name__ == "__main__":
    # Each raises KeyboardInterrupt, so that the `with` blocks stop their processes.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main())
    except HarnessError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
