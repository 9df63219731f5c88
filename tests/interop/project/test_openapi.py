"""schemathesis finds no 500 and no answer outside the schema."""

import base64
import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pika
import schemathesis

from harness.broker import HOST
from harness.cluster import Cluster
from harness.process import Process
from harness.providers import new_key

# These dial a given address, lock the caller out, end a node's service, or wait by design.
LEFT_OUT = (
    *("add_node", "set_issuer", "set_auth", "remove_node", "switch_voters", "transfer_leader"),
    *("events", "read_stream", "websocket", "lease"),
)
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"


class Api:
    """Calls that must succeed with an answer in the schema. A name in a path is `x` unless it is given."""

    def __init__(self, cluster: Cluster) -> None:
        self._schema = schemathesis.openapi.from_url(f"{cluster.nodes[0].web_url}/openapi.json")
        self.uncalled: dict[str, str] = {
            operation["operationId"]: method
            for methods in self._schema.raw_schema["paths"].values()
            for method, operation in methods.items()
        }

    def __call__(self, operation_id: str, body: object = None, **values: str) -> dict[str, Any]:
        operation = self._schema.find_operation_by_id(operation_id)
        path = {it.name: values.pop(it.name, "x") for it in operation.path_parameters}
        content: dict[str, Any] = {} if body is None else {"body": body}
        response = operation.Case(path_parameters=path, query=values, **content).call()
        assert response.status_code in (200, 201), f"{operation_id}: {response.text}"
        operation.validate_response(response)
        self.uncalled.pop(operation_id, None)
        return dict(response.json())


def test_schemathesis(cluster: Cluster, logs: Path) -> None:
    command = [
        *(str(Path(sys.executable).with_name("schemathesis")), "run", "--seed=1", "--max-examples=25"),
        *("--phases=coverage,fuzzing", f"--checks={CHECKS}", "--suppress-health-check=all"),
        *(f"--exclude-operation-id={operation}" for operation in LEFT_OUT),
        f"http://{HOST}:{cluster.nodes[0].port('web')}/openapi.json",
    ]
    with Process(command, logs / "schemathesis.log", cwd=logs) as process:
        assert process.wait(550) == 0, process.output()[-8000:]


def test_every_operation_succeeds_within_its_schema(cluster: Cluster, tmp_path: Path) -> None:
    """Random names are mostly refused, so these calls build up the state that fills each answer."""
    api = Api(cluster)
    declare_everything(api)
    use_messages(api)
    use_history(api)
    use_issuer(api, tmp_path / "key")
    api("safe_to_stop", node=api("cluster_status")["nodes"][0]["node_id"])
    with pika.BlockingConnection(pika.ConnectionParameters(HOST, cluster.nodes[0].amqp_port)) as amqp:
        amqp.channel().basic_consume("x", lambda *_: None)
        api("list_connections", details="true")
        for name, method in list(api.uncalled.items()):
            if method == "get" and name not in LEFT_OUT:
                api(name)
    api("import_definitions", api("export_definitions"), dry_run="true")
    for name in ("pause_schedule", "resume_schedule", "delete_schedule"):
        api(name)
    api("unbind", {"queue": "x", "headers": {"present": ["n"]}})
    for name in (
        *("pause_queue", "resume_queue", "purge_queue", "delete_queue", "delete_exchange", "clear_policy"),
        *("revoke_token", "clear_topic_permissions", "clear_permissions", "delete_user", "delete_vhost"),
        *("close_connection", "delete_placement", "rebalance", "snapshot", "transfer_leader"),
    ):
        api(name)
    api("switch_voters", {"nodes": [node["node_id"] for node in api("cluster_status")["nodes"]]})
    api("remove_node", node=api("cluster_status")["nodes"][-1]["node_id"])
    # An offset is stored with a token from the events of `read_stream`.
    streaming = {"backup", "events", "read_stream", "store_offset", "websocket"}
    assert set(api.uncalled) == {"add_node", *streaming}


def declare_everything(api: Api) -> None:
    for name in ("add_vhost", "add_user", "set_permissions", "set_topic_permissions", "create_token"):
        api(name)
    api("change_user", {"role": "monitor"})
    api("set_auth", {"enabled": False})
    api("create_placement", {"partitions": 1})
    api("set_default_placement", {"placement": "root"})
    api("move_queues", {"all": True, "to": "root"})
    api("cancel_move")
    api("set_user_quota", {"queues": 5})
    api("set_vhost_quota", {"queues": 5})
    api("set_policy", {"pattern": "x", "definition": {"max-length": 100}})
    api("declare_queue")
    api(
        "declare_queue",
        {"dead_letter_queue": "x", "keep_acked_ms": 600_000, "keep_bytes": 9999},
        queue="origin",
    )
    api("update_queue", {"max_ready": 200, "rate_limit": "1000/s", "max_leased": 50})
    api("declare_exchange", {"kind": "headers"})
    api("update_exchange", {"dedup_window_ms": 1000})
    api("bind", {"queue": "x", "headers": {"present": ["n"]}})
    api("move_queues", {"queues": ["x"], "to": "x", "dry_run": True})


def use_messages(api: Api) -> None:
    message = {"body_base64": "/w==", "properties": {"correlation_id": "c", "headers": {"n": 1}}}
    ids = api("publish", {"queue": "origin", "messages": [message] * 9})["message_ids"]
    tokens = [it["token"] for it in api("lease", {"max": 6}, queue="origin")["deliveries"]]
    dropped = {"exchange": "x", "body": "", "dedup_id": "d", "mandatory": False}
    api("transact", {"ack": tokens[:1], "publish": [dropped] * 2})
    for name, token in zip(("dead_letter", "ack", "nack", "release", "extend"), tokens[1:], strict=True):
        api(name, {"tokens": [token, tokens[0]]})
    api("undo_redrive", {"redrive": api("redrive")["redrive"]}, queue="origin")
    api("delete_messages", {"message_ids": [ids[6], ids[0]]}, queue="origin")
    api("move_messages", {"message_ids": ids[7:], "to": "x"}, queue="origin")
    api("reschedule_messages", {"message_ids": ids[8:], "delay_ms": 60_000})
    api("dead_letter", {"token": tokens[5], "reason": "broken"})
    api("dead_letter", {"token": api("lease", {"max": 3})["deliveries"][0]["token"]})
    api("to_topic", b"text")
    api("set_schedule", {"queue": "x", "cron": "@yearly", "zone": "Europe/Berlin", "message": message})
    api("run_schedule")
    api("get_message", message_id=ids[5])
    api("trace", message_id=ids[1])


def use_history(api: Api) -> None:
    assert api("browse", queue="origin", state="acked")["messages"]
    assert api("show_stream", queue="origin")["messages"]
    assert api("replay", {"cursor": api("replay", queue="origin")["cursor"]}, queue="origin")["replayed"]
    api("trim_stream", {"before": "next"}, queue="origin")
    api("declare_queue", {"type": "stream"}, queue="log")
    api("reset_reader", {"to": "first"}, queue="log", reader="billing")
    assert api("show_stream", queue="log")["named_readers"]
    api("delete_reader", queue="log", reader="billing")


def use_issuer(api: Api, key: Path) -> None:
    def encoded(part: bytes) -> bytes:
        return base64.urlsafe_b64encode(part).rstrip(b"=")

    api("set_issuer", {"audience": "mq", "keys": {"main": new_key(key).read_text()}})
    claims = {"aud": "mq", "sub": "ann", "scope": "mq.read:*/*", "exp": time.time() + 600}
    signed = b".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
    signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", key], input=signed)
    token = {"token": (signed + b"." + encoded(signature)).decode()}
    api("map_claim", {"user": "x"}, claim="sub", value="ann")
    api("explain_token", token)
    api("list_issuers")
    api("unmap_claim", claim="sub", value="ann")
    api("explain_token", token)
    api("delete_issuer")
