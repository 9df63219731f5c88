"""The dashboard while one of a queue's two partitions has no majority."""

import json
import shutil
import signal
from typing import Any
from urllib.request import urlopen

import pika

from harness.cluster import Cluster, Node
from harness.dashboard import Dashboard
from harness.process import wait_for


def read(node: Node, path: str) -> dict[str, Any]:
    with urlopen(f"{node.web_url}/api/{path}") as response:
        return dict(json.load(response))


def fill(cluster: Cluster) -> tuple[str, int]:
    """Leaves a dead letter in each shard. Returns a group of shard 1, and the ready messages of shard 2."""
    cluster.cli("placement", "create", "shop", "--partitions=2")
    cluster.cli("queue", "declare", "parcels", "--placement=shop")

    def publish(group: str) -> str:
        published = cluster.cli("publish", "parcels", "--body=fragile", f"--group={group}", "--json")
        return str(json.loads(published)["message_ids"][0]).split(":")[0]

    groups = {}
    for group in map(str, range(100)):
        groups[shard := publish(group)] = group
        token = json.loads(cluster.cli("lease", "parcels", "--wait=10s", "--json"))["token"]
        cluster.cli("dead-letter", token, f"--reason=lost in {'north' if shard == 's1' else 'south'}")
        if len(groups) == 2:
            break
    for shard in ("s2", "s2", "s2", "s1"):
        publish(groups[shard])
    return groups["s1"], 3


def lose_shard_1(cluster: Cluster) -> None:
    """The first node keeps its last read of the shard, and the others have none."""
    for node in cluster.nodes[1:]:
        node.stop(signal.SIGKILL)
    for node in cluster.nodes[1:]:
        for replica in node.data.glob("shards/1-*"):
            shutil.rmtree(replica)
    # A node that lacks a replica is not ready.
    cluster.start(*cluster.nodes[1:], until_ready=False)


def test_nothing_unknown_looks_current(cluster: Cluster, page: Dashboard) -> None:
    group, ready = fill(cluster)
    witness, restarted = cluster.nodes[:2]
    wait_for("all replicas", lambda: "degraded" not in cluster.cli("placement", "show", "shop"))
    cluster.cli("publish", "parcels", "--body=x", f"--group={group}")
    assert read(witness, "v1/queues/parcels/summary")["counts"]["ready"] == ready + 2
    lose_shard_1(cluster)

    page.open("/queues")
    for text in ("partition down", "shop", f"≈ {ready + 2}", "?\t?\t?"):
        page.wait_for(text, "tbody")
    assert "publish_details" not in read(witness, "queues/%2F/parcels")["message_stats"]
    page.open("/events")
    page.wait_for("Shard 1 of placement shop has no leader with a majority.")

    page = Dashboard(page.browser, restarted.web_url)
    page.open("/")
    page.wait_for("Shard 1 of placement shop is unavailable", "#problems")
    assert "quorate cluster recover" in page.text("#problems code")
    assert "`" not in page.text("main")
    page.wait_for(f"Ready\n≥ {ready}\nDelayed\n?", ".tiles")
    page.wait_for("unavailable\t?\t?", "#placements")

    page.open("/queues/parcels")
    page.wait_for(f"Ready\n≥ {ready}", ".tiles")
    page.wait_for("(a partial count)", "#explanation")
    page.click("Messages")
    for text in ("Shard 1 does not answer", "fragile"):
        page.wait_for(text)
    page.click("Dead letters")
    page.wait_for("lost in south")
    assert "Shard 1 does not answer" in page.text("main")
    assert "lost in north" not in page.text("main")

    channel = pika.BlockingConnection(pika.URLParameters(restarted.url)).channel()
    channel.basic_publish("", "parcels", "x", pika.BasicProperties(headers={"x-group": group}))
    page.open("/connections?search=amqp")
    page.wait_for("blocked", "tbody")

    page.open("/queues/parcels")
    page.click("Delete queue")
    page.confirm("deletes an unknown number of messages", "Delete queue", "an unknown number of messages")
