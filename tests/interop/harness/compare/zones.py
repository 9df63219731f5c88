"""Simulates three zones with network disks on loopback. It adds packet filters: use it inside the namespace.

Many kernels lack `tc netem`, so a netfilter queue delays the packets. The disk shim of jepsen-lite can slow
a sync, but it also journals every write, which would be measured too.
"""

import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ..paths import CACHE
from ..process import HarnessError, Process, call, missing_programs, wait_for

ROUND_TRIP_US = 2_000
SYNC_US = 2_000


def missing() -> list[str]:
    """What this machine lacks for the simulation, each with its remedy."""
    found = [] if os.geteuid() == 0 else ["root: run it with sudo"]
    return found + missing_programs({"cc": "gcc libc6-dev", "iptables": "iptables"})


@contextmanager
def simulated(peer_ports: Sequence[int]) -> Iterator[dict[str, str]]:
    """Delays the traffic of these ports. Yields the environment that slows the syncs of a node."""
    with tempfile.TemporaryDirectory(prefix="zones-", dir=CACHE) as built, ExitStack() as stack:
        library = _compile("slow_sync", Path(built), SYNC_US, "-shared", "-fPIC")
        program = _compile("delay_packets", Path(built), ROUND_TRIP_US // 2)
        delay = stack.enter_context(Process([program], Path(built) / "output"))
        wait_for("the packet delay", lambda: "ready" in delay.output() or delay.status() is not None)
        _check(delay)
        print(delay.output().removesuffix("ready\n"), end="", file=sys.stderr)
        for port in peer_ports:
            for end in "--sport", "--dport":
                rule = ["INPUT", "--protocol", "tcp", end, str(port), "--jump", "NFQUEUE"]
                call(["iptables", "--append", *rule])
                stack.callback(call, ["iptables", "--delete", *rule])
        yield {"LD_PRELOAD": str(library)}
        _check(delay)


def _compile(name: str, directory: Path, delay_us: int, *flags: str) -> Path:
    source = Path(__file__).with_name(f"{name}.c")
    call(["cc", "-O2", "-Wall", f"-DDELAY_US={delay_us}", *flags, "-o", directory / name, source])
    return directory / name


def _check(delay: Process) -> None:
    if delay.status() is not None:
        raise HarnessError(f"zones need a kernel with NFQUEUE, and the delay has exited:\n{delay.output()}")
