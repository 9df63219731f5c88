"""Prints the cost of a message in each role, and compares it with the baseline."""

import argparse
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path

from .. import namespace
from ..cluster import binary, drop_broker_settings
from ..paths import CACHE
from ..process import HarnessError, interrupt_on_stop_signals, missing_programs
from . import baseline, measure
from .baseline import MARGIN, Cost
from .measure import MESSAGE_COUNT

PACKAGES = {"valgrind": "valgrind", "cc": "gcc libc6-dev", "ip": "iproute2", "unshare": "util-linux"}
PROFILE_SITE_COUNT = 10
MARGIN_TEXT = f"{MARGIN.allocations} allocations or {MARGIN.copied_bytes} bytes"


def main() -> int:
    options = _parse_options()
    _check_machine()
    namespace.enter()
    drop_broker_settings()
    interrupt_on_stop_signals()
    before = None if options.write else baseline.read()

    (CACHE / "logs").mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix="message-cost-", dir=CACHE / "logs"))
    print(f"logs: {logs}", file=sys.stderr)
    costs = {}
    for role, counts in measure.by_role(logs).items():
        costs[role] = Cost(
            counts.allocations.total() / MESSAGE_COUNT, counts.copied_bytes.total() / MESSAGE_COUNT
        )
        if options.profile:
            _print_sites(f"{role}: allocations per message", counts.allocations)
            _print_sites(f"{role}: copied bytes per message", counts.copied_bytes)

    if before is None:
        baseline.write(costs)
        print(f"{baseline.FILE.read_text()}\nwritten to {baseline.FILE}: say in the commit why it changed")
        return 0
    return _compare(costs, before)


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="just message-cost",
        description="Counts the allocations and copied bytes of one AMQP message on the leader and on a "
        "follower ($QUORATE_BIN, by default the release build). Exits with 1 if a count is unknown, or "
        f"exceeds its baseline in .ci/{baseline.FILE.name} by more than {MARGIN_TEXT}.",
    )
    parser.add_argument("--write", action="store_true", help="save the counts as the baseline")
    parser.add_argument("--profile", action="store_true", help="list the callers with the largest counts")
    return parser.parse_args()


def _check_machine() -> None:
    missing = missing_programs(PACKAGES)
    if not shutil.which(binary()):
        missing.append(f"the program {binary()}: run `cargo build --release`, or set QUORATE_BIN")
    if missing:
        raise HarnessError("\n  ".join(["the measurement needs", *missing]))


def _print_sites(title: str, sites: Counter[str]) -> None:
    print(title)
    for site, count in sites.most_common(PROFILE_SITE_COUNT):
        print(f"{count / MESSAGE_COUNT:10.1f}  {site}")
    print()


def _compare(costs: dict[str, Cost], before: dict[str, Cost]) -> int:
    """Prints the table and the verdict, and returns the exit status."""
    changes_in_margins = []
    print(f"{'role':8} {'allocations':>12} {'change':>7} {'copied bytes':>13} {'change':>7}   (per message)")
    for role, cost in costs.items():
        if role not in before:
            raise HarnessError(f"{baseline.FILE} lacks the counts of the {role}; --write adds them")
        allocations = cost.allocations - before[role].allocations
        copied_bytes = cost.copied_bytes - before[role].copied_bytes
        print(f"{role:8} {cost.allocations:12.1f} {allocations:+z7.1f}", end=" ")
        print(f"{cost.copied_bytes:13.0f} {copied_bytes:+z7.0f}")
        changes_in_margins += [allocations / MARGIN.allocations, copied_bytes / MARGIN.copied_bytes]

    if max(changes_in_margins) > 1:
        print(f"\na count has GROWN by more than {MARGIN_TEXT}")
        print("`just message-cost --profile` lists the callers, and --write accepts the increase")
        return 1
    print(f"\nno count has grown by more than {MARGIN_TEXT}")
    if min(changes_in_margins) < -1:
        print("a count has fallen by more than that: save it with `just message-cost --write`")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except HarnessError as error:
        sys.exit(f"error: the result is unknown: {error}")
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(130)
