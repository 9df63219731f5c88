"""Prints a table for publishes, and one for deliveries. Each figure is from three new nodes."""

import argparse
import sys
import tempfile
from pathlib import Path

from .. import namespace
from ..cluster import drop_broker_settings, running_cluster
from ..paths import CACHE
from ..process import HarnessError, interrupt_on_stop_signals
from .load import QUEUE, SIZES, Load, Size
from .rows import TABLES, Row


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="just path-cost",
        description="Prints the CPU time of a message on each path ($QUORATE_BIN, by default the release "
        "build), and its ratio to the plain path. It is that of three nodes, and of a command if one runs.",
    )
    parser.add_argument("--filter", default="", metavar="TEXT", help="only rows whose name contains this")
    wanted = parser.parse_args().filter
    namespace.enter()
    drop_broker_settings()
    interrupt_on_stop_signals()

    for title, rows in TABLES.items():
        print(f"\n| {title} |", *(f"{size.name}: µs | ratio |" for size in SIZES))
        print("| --- |" + " ---: | ---: |" * len(SIZES))
        plain: list[float] = []
        for name, row in rows.items():
            if not plain or wanted in name:
                costs = [_microseconds(row, size) for size in SIZES]
                plain = plain or costs
                pairs = zip(costs, plain, strict=True)
                print(f"| {name} |", *(f"{cost:,.0f} | {cost / of_plain:.1f} |" for cost, of_plain in pairs))


def _microseconds(row: Row, size: Size) -> float:
    with tempfile.TemporaryDirectory(dir=CACHE) as logs, running_cluster(Path(logs), env={}) as cluster:
        load = Load(cluster, size)
        load.request("PUT", f"/api/v1/queues/{QUEUE}", {})
        row(load)
        return load.microseconds


if __name__ == "__main__":
    try:
        main()
    except HarnessError as error:
        sys.exit(f"error: the result is unknown: {error}")
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(130)
