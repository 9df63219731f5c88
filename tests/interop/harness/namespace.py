"""A private network namespace, so that every run has port 5672 to itself."""

import os
import sys

from .process import call

INSIDE = "INTEROP_IN_NAMESPACE"


def enter() -> None:
    """Executes this program again in a new namespace that has only loopback. Returns there."""
    if INSIDE not in os.environ:
        user = [] if os.geteuid() == 0 else ["--map-root-user"]
        command = ["unshare", "--net", *user, sys.executable, *sys.orig_argv[1:]]
        os.execvpe("unshare", command, {**os.environ, INSIDE: "1"})
    call(["ip", "link", "set", "lo", "up"])
