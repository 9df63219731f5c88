"""The command line."""

import argparse
import os
from dataclasses import dataclass
from pathlib import Path

from .cluster import binary
from .suites import AMQP1_CLIENTS, MANAGEMENT, PROJECT, REDIS, THIRD_PARTY
from .suites.amqp1 import AMQP1, amqp1
from .suites.differential import DIFFERENTIAL, SEEDS, differential
from .suites.suite import Suite


@dataclass(frozen=True)
class Options:
    suites: list[Suite]
    # Where third-party suites run: "leader", "follower" or "rabbitmq".
    targets: list[str]
    test_filter: str
    timeout_s: float | None
    prepare_only: bool
    write_docs: bool
    write_differences: bool
    rabbitmq: Path | None


def parse() -> Options:
    by_name = {suite.name: suite for suite in (*THIRD_PARTY, *MANAGEMENT, *AMQP1_CLIENTS, *REDIS, *PROJECT)}
    parser = argparse.ArgumentParser(
        prog="tests/interop/run",
        description="Run client suites against three nodes of $QUORATE_BIN "
        "(default: target/release/quorate).",
    )
    parser.add_argument("--suite", metavar="A,B", help=f"of {', '.join(by_name)} (default: all)")
    parser.add_argument(
        "--node",
        choices=["leader", "follower", "both"],
        default="both",
        help="the node that third-party suites connect to (default: both, one after the other)",
    )
    parser.add_argument("--filter", metavar="TEXT", default="", help="only tests whose name contains this")
    parser.add_argument("--timeout", metavar="SECONDS", type=float, help="replaces each suite's own limit")
    parser.add_argument("--prepare", action="store_true", help="only install what the suites need")
    parser.add_argument("--write-docs", action="store_true", help="rewrite the results in docs/amqp.md")
    parser.add_argument(
        "--write-differences", action="store_true", help="only rewrite the differences in docs/amqp.md"
    )
    parser.add_argument(
        "--seeds",
        metavar="A..B",
        type=_seeds,
        default=SEEDS,
        help="of the differential suite, without B (default: 0..100)",
    )
    parser.add_argument(
        "--rabbitmq", metavar="DIR", type=Path, help="test, or compare with, the RabbitMQ installed in DIR"
    )
    given = parser.parse_args()
    rabbitmq = given.rabbitmq.resolve() if given.rabbitmq else None
    comparison = by_name[DIFFERENTIAL.name] = differential(given.seeds, rabbitmq)
    on_either_broker = by_name[AMQP1.name] = amqp1(rabbitmq)

    default = THIRD_PARTY if given.rabbitmq or given.write_docs else by_name.values()
    names = given.suite.split(",") if given.suite else [suite.name for suite in default]
    if unknown := [name for name in names if name not in by_name]:
        parser.error(f"no suite is called {unknown[0]!r}; choose from {', '.join(by_name)}")
    suites = [by_name[name] for name in names]
    targets = ["leader", "follower"] if given.node == "both" else [given.node]

    if given.rabbitmq:
        targets = ["rabbitmq"]
        allowed = (*THIRD_PARTY, *MANAGEMENT, *AMQP1_CLIENTS, comparison, on_either_broker)
        if any(suite not in allowed for suite in suites):
            parser.error("--rabbitmq is for third-party AMQP and management suites, differential and amqp1")
        if not (given.rabbitmq / "bin" / "rabbitmq-server").exists():
            parser.error(f"{given.rabbitmq} has no bin/rabbitmq-server")
    needs_quorate = (not rabbitmq or comparison in suites) and not (given.write_differences or given.prepare)
    if needs_quorate and not os.access(binary(), os.X_OK):
        parser.error(f"cannot execute {binary()}: run `cargo build --release`, or set QUORATE_BIN")
    is_complete = len(targets) == 2 and not given.filter and all(suite in suites for suite in THIRD_PARTY)
    if given.write_docs and not is_complete:
        parser.error("--write-docs needs all third-party suites on both nodes of Quorate, without a filter")

    return Options(
        suites,
        targets,
        given.filter,
        given.timeout,
        given.prepare,
        given.write_docs,
        given.write_differences,
        rabbitmq,
    )


def _seeds(text: str) -> range:
    first, _, end = text.partition("..")
    return range(int(first), int(end))
