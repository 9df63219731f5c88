"""Prints generated cron expressions with their next times according to cronsim, which follows Debian's cron.

Usage: cron_cases.py [SEED [COUNT]]. The node's test `the_times_are_those_of_cronsim` reads the output.
"""

import json
import random
import sys
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import islice
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

# Their clocks change at midnight, by half an hour, or off the hour.
UNUSUAL_ZONES = [
    "America/Santiago",
    "America/Havana",
    "Africa/Cairo",
    "Australia/Lord_Howe",
    "Pacific/Chatham",
]
ZONES = [
    *UNUSUAL_ZONES,
    "UTC",
    "Europe/Berlin",
    "Europe/Dublin",
    "America/New_York",
    "America/St_Johns",
    "Australia/Sydney",
    "Asia/Kolkata",
]
DAYS = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"]
MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]
START = datetime(2027, 1, 1, tzinfo=UTC)
HOURS = 2 * 365 * 24
TIMES_PER_CASE = 6
LONGEST_CHANGE = timedelta(hours=1)


def field(rng: random.Random, low: int, high: int, star: float, names: list[str] | None = None) -> str:
    """One field, which is `*` with the probability `star`."""

    def text(value: int) -> str:
        return names[value - low] if names and value - low < len(names) and rng.random() < 0.4 else str(value)

    def term() -> str:
        first, last = sorted(rng.randint(low, high) for _ in range(2))
        return rng.choice(
            [text(first), text(last), f"{text(first)}-{text(last)}", f"{first}-{last}/{rng.randint(1, 4)}"]
        )

    if rng.random() < star:
        return "*"
    if rng.random() < 0.2:
        return f"*/{rng.randint(2, max(2, high // 2))}"
    return ",".join(term() for _ in range(rng.choice([1, 1, 2, 3])))


def expression(rng: random.Random) -> str:
    hour = field(rng, 0, rng.choice([3, 3, 23]), 0.25)
    day = "L" if rng.random() < 0.03 else field(rng, 1, 31, 0.75)
    weekday = (
        f"{rng.randint(0, 7)}{rng.choice(['L', '#1', '#5'])}"
        if rng.random() < 0.03
        else field(rng, 0, 7, 0.7, DAYS)
    )
    return " ".join([field(rng, 0, 59, 0.05), hour, day, field(rng, 1, 12, 0.8, MONTHS), weekday])


@cache
def clock_changes(zone: str) -> list[datetime]:
    hours = [START + timedelta(hours=hour) for hour in range(HOURS)]
    offsets = [hour.astimezone(ZoneInfo(zone)).utcoffset() for hour in hours]
    return [
        hour
        for hour, offset, following in zip(hours, offsets, offsets[1:], strict=False)
        if offset != following
    ]


def start(rng: random.Random, zone: str) -> datetime:
    """Mostly shortly before a clock change."""
    if clock_changes(zone) and rng.random() < 0.8:
        return rng.choice(clock_changes(zone)) - timedelta(
            minutes=rng.randint(1, rng.choice([30, 180, 1500]))
        )
    return START + timedelta(minutes=rng.randrange(HOURS * 60))


def by_the_clock(text: str, since: datetime) -> list[int]:
    """The instants after `since` at which the local clock shows a time that matches."""
    found: set[int] = set()
    for local in CronSim(text, since.replace(tzinfo=None) - LONGEST_CHANGE):
        for fold in (0, 1):
            instant = local.replace(tzinfo=since.tzinfo, fold=fold).timestamp()
            is_shown = datetime.fromtimestamp(instant, since.tzinfo).replace(tzinfo=None) == local
            if is_shown and instant > since.timestamp():
                found.add(int(instant))
        first = sorted(found)[:TIMES_PER_CASE]
        if len(first) == TIMES_PER_CASE and instant > first[-1] + LONGEST_CHANGE.total_seconds():
            break
    return sorted(found)[:TIMES_PER_CASE]


def case(rng: random.Random, corrected: Counter[str]) -> tuple[str, str, int, list[int]]:
    text, zone = expression(rng), rng.choice(ZONES)
    since = start(rng, zone).astimezone(ZoneInfo(zone))
    try:
        times = [int(time.timestamp()) for time in islice(CronSim(text, since), TIMES_PER_CASE)]
    except CronSimError:
        times = []
    # With a wildcard, cronsim steps by whole hours and from midnight. Where clocks change off the hour or at
    # midnight, it then skips matching times or returns others. Debian's cron looks at the clock every minute.
    has_wildcard = any(part.startswith("*") for part in text.split()[:2])
    if times and has_wildcard and zone in UNUSUAL_ZONES and times != by_the_clock(text, since):
        corrected[zone] += 1
        times = by_the_clock(text, since)
    return text, zone, int(since.timestamp()) * 1000, [time * 1000 for time in times]


def main(seed: int = 1, count: int = 20_000) -> None:
    rng, corrected = random.Random(seed), Counter[str]()
    json.dump([case(rng, corrected) for _ in range(count)], sys.stdout)
    print(f"seed {seed}, {count} cases; cronsim corrected by the clock: {dict(corrected)}", file=sys.stderr)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
