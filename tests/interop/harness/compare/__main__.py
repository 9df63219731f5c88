"""Runs the comparison. The tables go to standard output, and progress and errors to standard error."""

import shutil
import sys
import tempfile
from collections import defaultdict
from contextlib import redirect_stdout
from pathlib import Path

from .. import namespace, rabbitmq
from ..cluster import binary, drop_broker_settings
from ..paths import CACHE
from ..process import HarnessError, call, interrupt_on_stop_signals, is_running, missing_programs
from . import brokers, tables, zones
from .brokers import BASELINE, QUORATE, RABBITMQ, WITH_SECRET, ZONES
from .options import Options, parse
from .rows import FIGURE, FIXED_RATE, MEASURED_LAST, Figures, Row


def main() -> int:
    options = parse()
    _check_machine(options)
    installations = _install(options)
    namespace.enter()
    drop_broker_settings()
    interrupt_on_stop_signals()

    (CACHE / "logs").mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix="compare-", dir=CACHE / "logs"))
    _say(f"logs: {logs}")
    # The table of resources is of one setting.
    first_setting = options.settings[0]
    results: tables.Results = defaultdict(list)
    for run in range(1, options.runs + 1):
        for setting in options.settings:
            rows = [row for row in options.rows if row != FIXED_RATE or setting == first_setting]
            for broker in options.brokers if rows else []:
                _say(f"run {run} of {options.runs}, {setting}, {broker}")
                directory = logs / f"{run}-{setting}-{broker.lower().replace(' ', '-')}"
                directory.mkdir()
                measured = _measure(broker, installations[broker], setting, rows, options.seconds, directory)
                for row in rows:
                    results[setting, broker, row].append(measured.get(row, {}))

    if table := tables.comparison(results, options.settings, options.brokers, options.rows):
        print(f"\n### On loopback and across zones\n\n{table}")
    if table := tables.resources(results, first_setting, options.brokers, options.rows):
        print(f"\n### Resources and latency{' across zones' if first_setting == ZONES else ''}\n\n{table}")
    if not all(all(runs) for runs in results.values()):
        raise HarnessError(f"some figures are unknown: see the errors above, and the logs in {logs}")
    return 0


def _check_machine(options: Options) -> None:
    missing = missing_programs({"ip": "iproute2", "unshare": "util-linux"})
    if not shutil.which(binary()):
        missing.append(f"the program {binary()}: run `cargo build --release`, or set QUORATE_BIN")
    if options.baseline and not shutil.which(options.baseline):
        missing.append(f"the program {options.baseline}: give --baseline the path of a Quorate binary")
    if RABBITMQ in options.brokers and not shutil.which("micromamba"):
        missing.append("micromamba, which installs RabbitMQ: put it on PATH, or use --brokers quorate")
    if ZONES in options.settings:
        missing += [f"{need}, or use --settings loopback" for need in zones.missing()]
    if missing:
        raise HarnessError("\n  ".join(["the comparison needs", *missing]))
    try:
        call([*namespace.unshare(), "true"])
    except HarnessError as error:
        raise HarnessError(f"the comparison needs a network namespace: run it as root\n{error}") from error


def _install(options: Options) -> dict[str, Path]:
    installations = {QUORATE: binary(), WITH_SECRET: binary()}
    if options.baseline:
        installations[BASELINE] = options.baseline
    if RABBITMQ in options.brokers:
        with redirect_stdout(sys.stderr):
            installations[RABBITMQ] = rabbitmq.install()
    return installations


def _measure(
    broker: str, installation: Path, setting: str, rows: list[Row], seconds: float, logs: Path
) -> dict[Row, Figures]:
    """Measures on a new cluster. The result lacks the rows that failed."""
    measured = {}
    try:
        with brokers.running(broker, installation, setting, logs) as nodes:
            for row in sorted(rows, key=lambda row: row.name == MEASURED_LAST):
                try:
                    measured[row] = _measure_row(row, nodes, seconds)
                    _say(f"  {row.name}: {tables.number(measured[row][FIGURE])}")
                except (HarnessError, OSError) as error:
                    _say(f"  {row.name}: {tables.UNKNOWN}: {str(error).strip()}")
    except (HarnessError, OSError) as error:
        # It is not known which rows ran before a node or the delay was lost.
        _say(f"  all rows are {tables.UNKNOWN}: {error}")
        return {}
    return measured


def _measure_row(row: Row, nodes: brokers.Nodes, seconds: float) -> Figures:
    figures = row.measure(nodes, row.options, seconds)
    for name, value in figures.items():
        if not value > 0:
            raise HarnessError(f"{name} is {value}; try more --seconds")
    # A broker that has lost a node still answers.
    if not all(map(is_running, nodes.pids)):
        raise HarnessError("a node has exited")
    return figures


def _say(text: str) -> None:
    print(text, file=sys.stderr)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except HarnessError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        _say("interrupted")
        sys.exit(130)
