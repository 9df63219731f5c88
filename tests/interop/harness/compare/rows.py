"""The rows of the tables, and how `quorate bench` measures each."""

import json
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ..cluster import binary
from ..process import HarnessError, call, cpu_seconds, memory_bytes
from .brokers import Nodes

# The row's own figure, and those of RESOURCES.
FIGURE = "figure"
P50 = "confirm p50"
P99 = "confirm p99"
CPU = "CPU of all nodes per million"
MEMORY = "peak memory of a node"
Figures = dict[str, float]

# A time is measured once on each node, for this share of the seconds of a rate.
STEP_SHARE = 1 / 4
WARM_UP_SHARE = 1 / 4
# How much longer than its duration a bench may take. It only ends a hang.
OVERTIME_S = 120


def _load(nodes: Nodes, options: str, seconds: float) -> Figures:
    cpu_before = sum(map(cpu_seconds, nodes.pids))
    report = _bench(nodes, options, seconds)
    cpu = sum(map(cpu_seconds, nodes.pids)) - cpu_before
    phase = report["phases"][0]
    if report["problem"] or not phase["confirmed"]:
        raise HarnessError(report["problem"] or "no publish was confirmed in the measured time")
    return {
        FIGURE: phase["confirmed"] / phase["seconds"],
        P50: report["confirm_latency"]["p50_ms"],
        P99: report["confirm_latency"]["p99_ms"],
        # Both the CPU time and this count include the warm-up.
        CPU: cpu * 1e6 / report["checked"]["confirmed"],
        MEMORY: max(memory_bytes(pid, "VmHWM") for pid in nodes.pids) / 2**20,
    }


def _time(nodes: Nodes, options: str, seconds: float) -> Figures:
    """The mean over the nodes of the median time of a step."""
    reports = [
        _bench(nodes, f"{options} --timed-url {index + 1}", seconds * STEP_SHARE)
        for index in range(len(nodes.urls))
    ]
    return {FIGURE: statistics.mean(report["latency"]["p50_ms"] for report in reports)}


def _fan_out_time(nodes: Nodes, options: str, seconds: float) -> Figures:
    """One bench is enough, because the subscribers use all nodes."""
    return {FIGURE: _bench(nodes, options, seconds * STEP_SHARE)["latency"]["p50_ms"]}


def _fan_out_rate(nodes: Nodes, options: str, seconds: float) -> Figures:
    return {FIGURE: _bench(nodes, options, seconds)["deliveries_per_second"]}


def _bench(nodes: Nodes, options: str, seconds: float) -> dict[str, Any]:
    times = [f"--duration={seconds * 1000:.0f}ms", f"--warm-up={seconds * WARM_UP_SHARE * 1000:.0f}ms"]
    command = [str(binary()), "bench", f"--amqp={','.join(nodes.urls)}", "--json", *times, *options.split()]
    return dict(json.loads(call(command, timeout_s=seconds * (1 + WARM_UP_SHARE) + OVERTIME_S)))


@dataclass(frozen=True)
class Row:
    # For `--rows`.
    name: str
    title: str
    options: str
    # Takes the nodes, the options and the seconds of a rate.
    measure: Callable[[Nodes, str, float], Figures]

    @property
    def is_time(self) -> bool:
        return self.measure in (_time, _fan_out_time)


MANY_CLIENTS = Row(
    "16x16", "confirmed/s, 16 publishers and 16 consumers", "--publishers 16 --consumers 16", _load
)
# Only the table of resources has it.
FIXED_RATE = Row("rate-1000", "latency at 1,000 messages/s", "--rate 1000", _load)


def _pattern(name: str, title: str) -> Row:
    return Row(name, title, f"--pattern {name}", _time)


# In the order of the table. MANY_CLIENTS is first, so that the peak memory is its own.
ROWS = (
    MANY_CLIENTS,
    FIXED_RATE,
    Row("amqp1", "the same over AMQP 1.0", f"{MANY_CLIENTS.options} --amqp-version 1.0", _load),
    Row("16kib", "confirmed/s with 16 KiB, 4 and 4", "--size 16KiB", _load),
    Row("100kib", "confirmed/s with 100 KiB, 4 and 4", "--size 100KiB --window 16 --prefetch 16", _load),
    Row("window-1", "confirmed/s with one in flight each, 4 and 4", "--window 1", _load),
    _pattern("confirm", "a single confirm, ms"),
    _pattern("prefetch-one", "a job with prefetch 1, ms"),
    _pattern("neighbour", "a confirm beside a bulk publisher, ms"),
    _pattern("channels-commit", "50 channels of one connection commit, ms"),
    _pattern("channels-get", "50 channels of one connection get a message, ms"),
    _pattern("request-reply", "request and reply, ms"),
    _pattern("connect-publish", "connect, declare, publish and close, ms"),
    _pattern("connect-subscribe", "connect, subscribe and close, ms"),
    Row("fan-out", "one message to 50 subscribers, ms", "--pattern fan-out --size 256", _fan_out_time),
    Row(
        "fan-out-burst", "deliveries/s to 50 subscribers", "--pattern fan-out-burst --size 256", _fan_out_rate
    ),
)

# The bulk publisher leaves a backlog whose removal would slow the next row, so it is measured last.
MEASURED_LAST = "neighbour"

# The figures of the table "Resources and latency", with their units.
RESOURCES = {
    MANY_CLIENTS: {P99: "ms", CPU: "s", MEMORY: "MiB"},
    FIXED_RATE: {P50: "ms", P99: "ms"},
}
