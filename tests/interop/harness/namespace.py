"""A private network namespace, so that every run has port 5672 to itself."""

import os
import sys

from .process import call

INSIDE = "INTEROP_IN_NAMESPACE"


def enter() -> None:
    """Executes this program again in a new namespace that has only loopback. Returns there."""
    if INSIDE not in os.environ:
        command = [*unshare(), sys.executable, *sys.orig_argv[1:]]
        os.execvpe("unshare", command, {**os.environ, INSIDE: "1"})
    call(["ip", "link", "set", "lo", "up"])


def unshare() -> list[str]:
    """The start of a command that runs a program in a new namespace."""
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    return ["unshare", "--net", *user]
