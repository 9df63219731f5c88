"""The integration tests in the crates rabbitmq_http_client and rabbitmqadmin."""

import json
import re
import shutil
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import certifi

from .. import fetch
from ..management import Management
from ..process import HarnessError, Process, call
from ..results import Outcome, Result
from .suite import Context, Suite

BUILD_TIMEOUT_S = 3600
# The crates themselves ignore their TLS tests. The other modules need a plugin.
MODULES_LEFT_OUT = "tls|shovel|federation|stream_consumer|stream_publisher"
# In one workspace the crates share their dependencies, and their own profiles, which optimize, do not apply.
WORKSPACE = """
[workspace]
resolver = "3"
members = ["rabbitmq_http_client", "rabbitmqadmin"]

[profile.dev]
debug = false
incremental = false
# The client resolves a backtrace for every error response, which takes a second with symbols.
strip = true
"""
FEATURES = "rabbitmq_http_client/async,rabbitmq_http_client/zeroize"


@dataclass(frozen=True)
class Crate:
    name: str
    version: str
    sha256: str
    # Parts of the names of further tests that need a plugin.
    left_out: tuple[str, ...]


_CLIENT = Crate(
    "rabbitmq_http_client",
    "0.93.0",
    "d4fab622e711cbde87f6651294f8ba61c3c67c337b495981e2eafda489147c7d",
    # Both need the stream protocol.
    ("_stream_connections", "health_check_protocol_listener_succeeds"),
)
_ADMIN = Crate(
    "rabbitmqadmin",
    "2.35.0",
    "77e045d958ff1794375498073dd2f70ad34690d47c034d9436e41dfc302fdc6a",
    # They set federation upstreams.
    ("test_runtime_parameters_", "test_parameters_clear_idempotently"),
)


def _build(directory: Path) -> None:
    for crate in (_CLIENT, _ADMIN):
        source = directory / crate.name
        fetch.rust_source(crate.name, crate.version, crate.sha256, source)
        index = source / "tests/integration/main.rs"
        index.write_text(re.sub(rf"mod \w*({MODULES_LEFT_OUT})\w*;", "", index.read_text()))
    (directory / "Cargo.toml").write_text(WORKSPACE)
    shutil.copy(directory / _ADMIN.name / "Cargo.lock", directory)
    command = ["cargo", "test", "--no-run", "--test=integration", f"--features={FEATURES}"]
    options = ["--target-dir=target", "--message-format=json-render-diagnostics"]
    output = call([*command, *options], cwd=directory, timeout_s=BUILD_TIMEOUT_S)
    for artifact in map(json.loads, output.splitlines()):
        if artifact.get("executable") and artifact["profile"]["test"]:
            Path(artifact["manifest_path"]).with_name("integration").symlink_to(artifact["executable"])


def _run(crate: Crate, context: Context) -> Iterator[Result]:
    """One test at a time, because some change or delete the objects of others."""
    # The user and the cluster name of the crates' own bin/ci/before_build.sh.
    api = Management().add_user("guest", "administrator")
    api.put("cluster-name", name="rabbitmq@localhost")
    program = context.source / "integration"
    env = _environment(context.logs)
    listing = call([program, "--list", context.test_filter, *(f"--skip={part}" for part in crate.left_out)])
    for test in re.findall(r"(\S+): test", listing):
        log = context.logs / f"{test}.log"
        with Process([program, "--exact", "--nocapture", test], log, env, context.source) as process:
            status = process.wait(context.remaining_s())
        if status is None:
            raise HarnessError(f"the suite timed out in {test}")
        output = process.output()
        if status != 0:
            yield Result(test, Outcome.FAILED, output.partition("\nfailures:")[0])
        else:
            has_run = " 1 passed" in output and "SKIPPED: " not in output
            yield Result(test, Outcome.PASSED if has_run else Outcome.SKIPPED)


def _environment(home: Path) -> dict[str, str]:
    # Each client parses all trusted certificates when it starts, even for plain HTTP, and needs at least one.
    first, end, _ = certifi.contents().partition("-----END CERTIFICATE-----\n")
    (home / "trusted.pem").write_text(first + end)
    return {
        # rabbitmqadmin would take the address of its broker from a file in the user's home directory.
        "HOME": str(home),
        "SSL_CERT_FILE": str(home / "trusted.pem"),
        "SSL_CERT_DIR": "",
        "PROPTEST_MAX_SHRINK_ITERS": "0",
        "RUST_BACKTRACE": "0",
    }


def _suite(name: str, crate: Crate, test_count: int) -> Suite:
    modules = zlib.crc32(MODULES_LEFT_OUT.encode())
    workspace = f"{_CLIENT.name}-{_CLIENT.version}-{_ADMIN.name}-{_ADMIN.version}-{modules:x}"
    return Suite(
        name,
        f"{crate.name} {crate.version}",
        test_count,
        timeout_s=1800,
        prepare=lambda: fetch.cached(workspace, _build) / crate.name,
        run=partial(_run, crate),
        management=True,
    )


HTTP_CLIENT = _suite("rabbitmq-http-client", _CLIENT, 245)
RABBITMQADMIN = _suite("rabbitmqadmin", _ADMIN, 231)
