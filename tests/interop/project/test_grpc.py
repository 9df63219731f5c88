"""The gRPC API from Python."""

import re
import sys
from pathlib import Path

import grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from harness.cluster import Cluster
from harness.paths import ROOT
from harness.process import Process, wait_for


def test_reflection_lists_health(cluster: Cluster) -> None:
    with grpc.insecure_channel(cluster.nodes[0].address) as channel:
        services = set(ProtoReflectionDescriptorDatabase(channel).get_services())
    assert {"grpc.health.v1.Health", "quorate.v1.Broker"} <= services


def test_the_example_survives_two_failovers(cluster: Cluster, logs: Path) -> None:
    count = 3000
    example = [sys.executable, str(ROOT / "examples" / "grpc_client.py")]
    with (
        Process([*example, "work"], logs / "worker.log") as worker,
        Process([*example, "publish", str(count)], logs / "publisher.log") as publisher,
    ):

        def wait_until_received(least: int) -> None:
            def received() -> set[str]:
                assert worker.status() is None, worker.output()[-2000:]
                return set(re.findall(r"got (\d+)\n", worker.output()))

            wait_for(f"{least} numbers", lambda: len(received()) >= least)

        for least in (100, 600):
            wait_until_received(least)
            cluster.start(cluster.kill_leader(spare=cluster.nodes[0]))
        wait_until_received(count)
        assert publisher.wait(60) == 0, publisher.output()
    assert f'"published":{count},' in cluster.cli("queue", "show", "numbers", "--json")
