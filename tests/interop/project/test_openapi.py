"""schemathesis finds no 500 and no answer outside the schema."""

import sys
from pathlib import Path

from harness.broker import HOST
from harness.cluster import Cluster
from harness.process import Process

# These dial a given address, lock the caller out, end a node, or wait by design.
LEFT_OUT = ("add_node", "set_auth", "remove_node", "transfer_leader", "events", "websocket", "lease")
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"


def test_schemathesis(cluster: Cluster, logs: Path) -> None:
    command = [
        *(str(Path(sys.executable).with_name("schemathesis")), "run", "--seed=1", "--max-examples=25"),
        *("--phases=coverage,fuzzing", f"--checks={CHECKS}", "--suppress-health-check=all"),
        *(f"--exclude-operation-id={operation}" for operation in LEFT_OUT),
        f"http://{HOST}:{cluster.nodes[0].port('web')}/openapi.json",
    ]
    with Process(command, logs / "schemathesis.log", cwd=logs) as process:
        assert process.wait(550) == 0, process.output()[-8000:]
