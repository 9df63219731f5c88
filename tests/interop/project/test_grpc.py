"""The gRPC API from Python."""

import re
import sys
from pathlib import Path

import grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from harness.cluster import Cluster
from harness.paths import ROOT
from harness.process import Process, wait_for_count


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

        def received_count() -> int:
            assert worker.status() is None, worker.output()[-2000:]
            assert publisher.status() in (None, 0), publisher.output()
            return len(set(re.findall(r"got (\d+)\n", worker.output())))

        for least in (100, 600):
            wait_for_count("numbers", received_count, least)
            cluster.start(cluster.kill_leader(spare=cluster.nodes[0]))
        wait_for_count("numbers", received_count, count)
        assert publisher.wait(60) == 0, publisher.output()
    assert f'"published":{count},' in cluster.cli("queue", "show", "numbers", "--json")
