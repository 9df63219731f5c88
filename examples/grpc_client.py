"""A publisher and a worker on the gRPC API that survive a failover. docs/grpc.md explains them."""

import json
import os
import sys
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc

# grpcio-tools compiles the API when it is imported.
sys.path.append(str(Path(__file__).resolve().parent.parent / "proto"))
api: Any
services: Any
api, services = grpc.protos_and_services("quorate/v1/broker.proto")

NODES = os.environ.get("QUORATE_GRPC", "ipv4:127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420")
QUEUE = "numbers"
# Only the leader reports this service as healthy, so the channel sends every call to it.
SERVICE_CONFIG = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "healthCheckConfig": {"serviceName": "quorate.v1.Broker"},
}
RETRYABLE = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
}

# The default authority would be the whole address list, which is not a valid host.
OPTIONS = [("grpc.service_config", json.dumps(SERVICE_CONFIG)), ("grpc.default_authority", "quorate")]
channel = grpc.insecure_channel(NODES, OPTIONS)
broker = services.BrokerStub(channel)


def call(method: Callable[..., Any], request: object) -> Any:  # noqa: ANN401
    """Repeats a call until a leader answers it."""
    while True:
        try:
            return method(request, timeout=10, wait_for_ready=True)
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE:
                raise
            time.sleep(0.1)


def publish(count: int) -> None:
    for number in range(count):
        # With a dedup id, a repeated publish is stored once.
        message = api.OutgoingMessage(body=str(number).encode(), dedup_id=uuid.uuid4().hex)
        call(broker.Publish, api.PublishRequest(queue=QUEUE, messages=[message]))
    print(f"published {count}")


def work() -> None:
    while True:
        request = api.LeaseRequest(queue=QUEUE, max_messages=1, lease_ms=5_000, wait_ms=5_000)
        for delivery in call(broker.Lease, request).deliveries:
            print(f"got {delivery.body.decode()}", flush=True)
            ack = api.Settlement(token=delivery.token, ack=api.Ack())
            call(broker.Settle, api.SettleRequest(settlements=[ack]))


if __name__ == "__main__":
    if sys.argv[1:] != ["work"] and not (sys.argv[1:2] == ["publish"] and sys.argv[-1].isdigit()):
        sys.exit("usage: grpc_client.py work | publish COUNT")
    call(broker.DeclareQueue, api.DeclareQueueRequest(name=QUEUE))
    if sys.argv[1] == "work":
        work()
    else:
        publish(int(sys.argv[-1]))
