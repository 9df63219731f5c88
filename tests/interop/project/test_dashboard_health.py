"""Findings with their repairs, consumers, charts and events in the dashboard."""

import json
import signal

import pika
from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import HTML, Dashboard
from harness.process import wait_for


def test_the_overview_resumes_the_paused_queue_of_its_own_vhost(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("vhost", "add", "eu")
    for vhost in ("/", "eu"):
        cluster.cli("queue", "declare", "billing", f"--vhost={vhost}")
        cluster.cli("queue", "pause", "billing", f"--vhost={vhost}")
    cluster.cli("publish", "billing", "--body=x", "--vhost=eu")
    page.open("/")
    page.wait_for("Queue billing in vhost eu is paused with 1 waiting message.", "#problems")
    page.click("Resume")
    page.wait_for("no consumer", "#problems")
    assert json.loads(cluster.cli("queue", "show", "billing", "--json"))["paused"]


def test_a_consumer_is_closed_from_its_queue_and_history_remains(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "packing")
    cluster.cli("publish", "packing", "--body=x")
    parameters = pika.URLParameters(cluster.nodes[1].url)
    parameters.client_properties = {"connection_name": HTML}
    channel = pika.BlockingConnection(parameters).channel()
    channel.basic_consume("packing", lambda *_: None)
    wait_for("a sample", lambda: json.loads(cluster.cli("queue", "history", "packing", "--json"))["samples"])

    page.open("/queues/packing")
    for text in (HTML, "node-1", "no timeout"):
        page.wait_for(text)
    page.click("Day")
    page.wait_for("1d ago", "#charts")
    assert page.browser.find_elements("css selector", "#charts path.leased[d*=L]")
    page.click("Close")
    page.confirm("Close the connection", "Close connection", "The connection is closed.")
    page.click("Events")
    page.wait_for(f"connection '{HTML}' of user guest")
    page.wait_for("was elected leader")


def test_a_placed_queue_is_declared_and_a_degraded_shard_is_named(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("placement", "create", "shop")
    page.open("/queues")
    page.click("New queue")
    page.type("name", "parcels")
    page.type("placement", "shop", Keys.ENTER)
    page.wait_for("was created", "#notice")
    message_id = json.loads(cluster.cli("publish", "parcels", "--body=fragile", "--json"))["message_ids"][0]
    page.open(f"/queues/parcels/messages/{message_id}")
    for text in ("placement shop", "fragile"):
        page.wait_for(text)
    cluster.cli("queue", "purge", "parcels")
    page.open("/queues/parcels")
    page.wait_for("Ready\n0", ".tiles")
    page.click("Delete queue")
    page.confirm("This deletes 0 messages", "Delete queue", "Deleted the queue")
    page.click("Dismiss")

    page.open("/")
    page.wait_for("leader", "#placements")
    page.click("Rebalance")
    page.confirm("Rebalance the shards?", "Start", "balance")
    cluster.nodes[2].stop(signal.SIGKILL)
    page.wait_for("Shard 1 of placement shop is degraded", "#problems")
