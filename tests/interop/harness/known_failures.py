"""Reads known_failures.toml."""

import functools
import tomllib

from .paths import INTEROP
from .results import Run


def reason(run: Run, test: str) -> str | None:
    """Why `test` is expected to fail on the broker of `run`, or None if it must pass."""
    broker = "rabbitmq" if run.target == "rabbitmq" else "quorate"
    return _reasons().get((broker, run.suite, test))


@functools.cache
def _reasons() -> dict[tuple[str, str, str], str]:
    entries = tomllib.loads((INTEROP / "known_failures.toml").read_text()).get("failure", [])
    return {
        (broker, entry["suite"], test): entry["reason"]
        for entry in entries
        for broker in entry["brokers"]
        for test in entry["tests"]
    }
