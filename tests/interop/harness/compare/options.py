"""The command line of `just compare`."""

import argparse
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .brokers import BASELINE, LOOPBACK, QUORATE, RABBITMQ, WITH_SECRET, ZONES
from .rows import ROWS, Row

# Below this, a time would be the median of very few steps.
SECONDS_MIN = 0.1


@dataclass(frozen=True)
class Options:
    runs: int
    seconds: float
    rows: list[Row]
    settings: list[str]
    brokers: list[str]
    baseline: Path | None


def parse() -> Options:
    parser = argparse.ArgumentParser(
        prog="just compare",
        description="Measures three nodes of Quorate ($QUORATE_BIN, by default the release build) and of "
        "RabbitMQ in turn, and prints the tables of docs/performance.md. "
        "Exits with 1 if a figure is unknown.",
    )
    parser.add_argument(
        "--runs", type=int, default=3, metavar="N", help="figures are medians of N runs (default: 3)"
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=3,
        help="how long a rate is measured; a time takes a quarter of that on each node (default: 3)",
    )
    for flag, names in {
        "--rows": [row.name for row in ROWS],
        "--settings": [LOOPBACK, ZONES],
        "--brokers": [QUORATE, RABBITMQ],
    }.items():
        about = f"some of: {', '.join(names).lower()} (default: all)"
        parser.add_argument(flag, type=_subset_of(names), default=names, metavar="NAME,...", help=about)
    parser.add_argument(
        "--baseline",
        type=Path,
        metavar="BINARY",
        help="also measure the nodes of this Quorate build, and divide the current build's figures by its",
    )
    parser.add_argument(
        "--secret",
        action="store_true",
        help="also measure nodes with a cluster secret, and divide their figures by those of plain text",
    )
    arguments = parser.parse_args()
    if arguments.runs < 1:
        parser.error("--runs must be at least 1")
    if not SECONDS_MIN <= arguments.seconds < math.inf:
        parser.error(f"--seconds must be at least {SECONDS_MIN}")
    further = {BASELINE: arguments.baseline, WITH_SECRET: arguments.secret}
    return Options(
        runs=arguments.runs,
        seconds=arguments.seconds,
        rows=[row for row in ROWS if row.name in arguments.rows],
        settings=arguments.settings,
        brokers=[*arguments.brokers, *(broker for broker, is_chosen in further.items() if is_chosen)],
        baseline=arguments.baseline and arguments.baseline.resolve(),
    )


def _subset_of(names: Sequence[str]) -> Callable[[str], list[str]]:
    def parse_names(text: str) -> list[str]:
        chosen = text.lower().split(",")
        known = [name.lower() for name in names]
        for name in chosen:
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return [name for name in names if name.lower() in chosen]

    return parse_names
