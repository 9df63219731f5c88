"""The checked-in cost of a message in each role."""

import platform
from typing import NamedTuple

from ..paths import ROOT
from ..process import HarnessError

FILE = ROOT / ".ci" / "message-cost.txt"


class Cost(NamedTuple):
    """Per message."""

    allocations: float
    copied_bytes: float


# The growth that passes: less than one further allocation, or one further copy of the body. Batches vary
# with the timing, so runs differ by a small part of this.
MARGIN = Cost(allocations=0.8, copied_bytes=800)


def read() -> dict[str, Cost]:
    costs = {}
    try:
        for line in FILE.read_text().splitlines():
            if line and not line.startswith("#"):
                role, allocations, copied_bytes = line.split("|")
                costs[role.strip()] = Cost(float(allocations), float(copied_bytes))
    except (OSError, ValueError) as error:
        raise HarnessError(f"could not read {FILE}: {error}; --write creates it") from error
    return costs


def write(costs: dict[str, Cost]) -> None:
    lines = [
        "# The cost of one AMQP message of 1 KiB on the node of its publisher and its consumer; see",
        "# docs/internals/profiling.md. Written by: just message-cost --write",
        f"# Counted on: {platform.machine()}",
        "# role   | allocations | copied bytes",
        *(f"{role:8} | {cost.allocations:11.1f} | {cost.copied_bytes:12.0f}" for role, cost in costs.items()),
    ]
    FILE.write_text("\n".join(lines) + "\n")
