"""Starts three nodes and two chat servers. Ctrl-C stops all."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from bus import TRANSPORTS

HERE = Path(__file__).parent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--via", choices=TRANSPORTS, default="amqp", help="how the servers share messages")
    parser.add_argument("--data", type=Path, default=Path("chat-data"), help="for the nodes")
    options = parser.parse_args()
    quorate = shutil.which(os.environ.get("QUORATE_BIN", "quorate"))
    if not quorate:
        sys.exit("quorate is not on the PATH; put it there, or name the program in QUORATE_BIN")
    options.data.mkdir(parents=True, exist_ok=True)
    server = [sys.executable, str(HERE / "server.py"), f"--via={options.via}"]
    commands: list[list[str | Path]] = [
        [quorate, "dev", "--data", options.data],
        [*server, "--port=8080", "--node=0"],
        [*server, "--port=8081", "--node=1"],
    ]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack, suppress(KeyboardInterrupt):
        for command in commands:
            # In a session of its own, so that Ctrl-C reaches it once.
            process = stack.enter_context(subprocess.Popen(command, start_new_session=True))
            stack.callback(process.terminate)
        print("open http://127.0.0.1:8080 and http://127.0.0.1:8081", flush=True)
        os.wait()


if __name__ == "__main__":
    main()
