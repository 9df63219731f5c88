"""Formats the results as the Markdown tables of docs/performance.md."""

import math
import statistics
from collections.abc import Sequence

from .brokers import BASELINE, QUORATE, RABBITMQ, WITH_SECRET
from .rows import FIGURE, FIXED_RATE, RESOURCES, Figures, Row

# For a setting, a broker and a row, the figures of each run. Those of a failed run are empty.
Results = dict[tuple[str, str, Row], list[Figures]]

UNKNOWN = "unknown"
# RabbitMQ wins a row if it is better by this factor. A smaller difference is level.
WIN_FACTOR = 1.05
# The columns that divide the figure of one kind of nodes by that of another.
RATIOS = {"ratio to baseline": (QUORATE, BASELINE), "ratio to plain text": (WITH_SECRET, QUORATE)}


def comparison(results: Results, settings: Sequence[str], brokers: Sequence[str], rows: Sequence[Row]) -> str:
    """The table "On loopback and across zones", or nothing if it has none of the rows."""
    ratios = _measured(RATIOS, brokers)
    columns = []
    for setting in settings:
        columns += [f"{setting}: {brokers[0]}", *brokers[1:], *ratios]
    lines = []
    for row in rows:
        if row == FIXED_RATE:
            continue
        cells = [row.title]
        for setting in settings:
            runs = {broker: _values(results[setting, broker, row], FIGURE) for broker in brokers}
            for broker in brokers:
                is_bold = broker == RABBITMQ and _wins(runs[broker], runs.get(QUORATE), row.is_time)
                cells.append(f"**{_median(runs[broker])}**" if is_bold else _median(runs[broker]))
            cells += [_ratio(runs[dividend], runs[divisor]) for dividend, divisor in ratios.values()]
        lines.append([*cells, f"`{row.options}`"])
    return _table(["measure", *columns, "`quorate bench`"], ["---", *["---:"] * len(columns), "---"], lines)


def resources(results: Results, setting: str, brokers: Sequence[str], rows: Sequence[Row]) -> str:
    """The table "Resources and latency", or nothing if it has none of the rows."""
    ratios = _measured({"ratio": (QUORATE, RABBITMQ), **RATIOS}, brokers)
    columns = [*brokers, *ratios]
    lines = []
    for row in rows:
        for index, (figure, unit) in enumerate(RESOURCES.get(row, {}).items()):
            runs = {broker: _values(results[setting, broker, row], figure) for broker in brokers}
            medians = [_median(runs[broker], f" {unit}") for broker in brokers]
            quotients = [_ratio(runs[dividend], runs[divisor]) for dividend, divisor in ratios.values()]
            lines.append(["" if index else f"`{row.options}`", figure, *medians, *quotients])
    heading = ["`quorate bench --amqp URL,URL,URL` with", "measure", *columns]
    return _table(heading, ["---", "---", *["---:"] * len(columns)], lines)


def number(value: float) -> str:
    """Two significant digits below 100, and three from there."""
    rounded = float(f"{value:.2g}" if value < 100 else f"{value:.3g}")
    return f"{rounded:,.{max(0, 1 - math.floor(math.log10(rounded)))}f}"


def _measured(ratios: dict[str, tuple[str, str]], brokers: Sequence[str]) -> dict[str, tuple[str, str]]:
    return {title: pair for title, pair in ratios.items() if set(pair) <= set(brokers)}


def _values(runs: list[Figures], figure: str) -> list[float] | None:
    """None if any run failed, because the median of the other runs would hide that."""
    return [figures[figure] for figures in runs] if all(runs) else None


def _median(values: list[float] | None, unit: str = "") -> str:
    return number(statistics.median(values)) + unit if values else UNKNOWN


def _ratio(ours: list[float] | None, theirs: list[float] | None) -> str:
    """The median of the ratios of each run, which a machine's drift between the runs does not change."""
    if not ours or not theirs:
        return UNKNOWN
    ratio = statistics.median(our / their for our, their in zip(ours, theirs, strict=True))
    return f"{ratio:.2f}"


def _wins(theirs: list[float] | None, ours: list[float] | None, is_time: bool) -> bool:
    if not ours or not theirs:
        return False
    ratio = statistics.median(theirs) / statistics.median(ours)
    return (1 / ratio if is_time else ratio) >= WIN_FACTOR


def _table(heading: list[str], alignments: list[str], lines: list[list[str]]) -> str:
    if not lines:
        return ""
    return "\n".join(
        "|" + "".join(f" {cell} |" if cell else " |" for cell in cells)
        for cells in [heading, alignments, *lines]
    )
