"""Child processes that are stopped with their descendants, and waiting for conditions."""

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal, Self, TypeVar

T = TypeVar("T")
Command = Sequence[str | Path]
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class HarnessError(Exception):
    """A step outside the tests failed: a download, a build, the start of a broker."""


class Process:
    """A child in a process group of its own. Its output is appended to `log`."""

    def __init__(
        self, command: Command, log: Path, env: Mapping[str, str] | None = None, cwd: Path | None = None
    ) -> None:
        self.log = log
        with log.open("ab") as output:
            self._child = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**os.environ, **(env or {})},
                cwd=cwd,
                start_new_session=True,
            )
        self.pid = self._child.pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def status(self) -> int | None:
        """The exit status, or None while the process runs."""
        return self._child.poll()

    def wait(self, timeout_s: float) -> int | None:
        """The exit status, or None if the process still runs after the timeout."""
        with suppress(subprocess.TimeoutExpired):
            return self._child.wait(timeout_s)
        return None

    def stop(self, first: signal.Signals, grace_s: float = 20) -> None:
        """Sends `first`, and kills what is left after the grace period."""
        self._child.send_signal(first)
        self.wait(grace_s)
        self.kill()

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._child.wait()

    def output(self) -> str:
        return self.log.read_text(errors="replace")


def call(
    command: Command, env: Mapping[str, str] | None = None, cwd: Path | None = None, timeout_s: float = 600
) -> str:
    """Runs a command that must succeed, and returns its standard output."""
    line = " ".join(map(str, command))
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env={**os.environ, **(env or {})},
            cwd=cwd,
            timeout=timeout_s,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HarnessError(f"`{line}` failed: {error}") from error
    if done.returncode != 0:
        raise HarnessError(f"`{line}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def interrupt_on_stop_signals() -> None:
    """The first one raises KeyboardInterrupt. Further ones are ignored: they would cut the cleanup short."""

    def interrupt(*_: object) -> None:
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    for number in STOP_SIGNALS:
        signal.signal(number, interrupt)


def missing_programs(packages: Mapping[str, str]) -> list[str]:
    """Takes the Debian packages of each program. Returns the programs that are absent, with their remedy."""
    absent = (program for program in packages if not shutil.which(program))
    return [f"{program}: apt-get install {packages[program]}" for program in absent]


def is_running(pid: int) -> bool:
    """False also for a process that has exited, but that its parent has not waited for."""
    try:
        return _stat(pid)[0] != "Z"
    except OSError:
        return False


def cpu_seconds(pid: int) -> float:
    """The user and system time of all threads of a process."""
    fields = _stat(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _stat(pid: int) -> list[str]:
    """The fields of /proc/PID/stat from the state on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def memory_bytes(pid: int, field: Literal["VmRSS", "VmHWM"]) -> int:
    """The resident set of a process, or its peak."""
    status = Path(f"/proc/{pid}/status").read_text()
    if not (found := re.search(rf"{field}:\s+(\d+) kB", status)):
        raise HarnessError(f"process {pid} has exited")
    return int(found[1]) * 1024


def wait_for(what: str, condition: Callable[[], T | None], timeout_s: float = 120) -> T:
    """Polls until `condition` returns a true value. The timeout only ends a hang."""
    deadline = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise HarnessError(f"timed out after {timeout_s:.0f} s waiting for {what}")
        time.sleep(0.05)
    return value


def wait_for_count(what: str, count: Callable[[], int], least: int) -> None:
    """Polls until `count` reaches `least`. Each increase restarts the timeout, so a slow machine passes."""
    while (seen := count()) < least:
        wait_for(f"more than {seen} of {least} {what}", lambda: count() > seen)
