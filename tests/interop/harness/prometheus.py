"""Debian's Prometheus. The package is only unpacked, because installing it would start a system service."""

from pathlib import Path

from . import fetch

VERSION = "2.42"


def programs() -> Path:
    """The directory with `prometheus` and `promtool`. The first call downloads them."""

    def unpack(into: Path) -> None:
        fetch.debian_packages({"prometheus": f"{VERSION}.*"}, into)

    return fetch.cached(f"prometheus-{VERSION}", unpack) / "usr" / "bin"
