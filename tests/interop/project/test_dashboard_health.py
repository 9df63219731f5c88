"""Findings with their repairs, consumers, charts and events in the dashboard."""

import json
import re
import signal

import pika
import pytest
from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import HTML, Dashboard, Network, fail_one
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
    wait_for("weekdays", lambda: re.search(r"\w{3} \d\d:\d\d UTC", page.text("#charts")))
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


def test_the_list_has_the_state_and_the_overview_counts_all_dead_letters(
    cluster: Cluster, page: Dashboard
) -> None:
    for queue in ("failed", "idle"):
        cluster.cli("queue", "declare", queue)
    cluster.cli("queue", "declare", "jobs", "--max-deliveries=1", "--dead-letter=failed")
    cluster.cli("policy", "set", "limits", "^jobs", "max-length=10")
    cluster.cli("publish", "jobs", "--count=2", "--size=1")
    fail_one(cluster, "jobs", "broken")
    page.open("/queues")
    rows = r"failed\s+dead letters.*idle\s+ok.*jobs\s+policy limits\s+no consumer"
    wait_for("the states", lambda: re.search(rows, page.text("tbody"), re.DOTALL))
    page.click("Overview")
    page.wait_for("Dead\n0\nand 1 ready in dead-letter queues", ".tiles")


@pytest.mark.parametrize("placement", ["root", "shop"])
def test_the_overview_charts_unroutable_messages(cluster: Cluster, page: Dashboard, placement: str) -> None:
    cluster.cli("placement", "create", "shop")
    cluster.cli("exchange", "declare", "orders", "--kind=topic", f"--placement={placement}")
    page.open("/")
    page.wait_for("unroutable 0", "#charts")

    def is_charted() -> bool:
        cluster.cli("publish", "--exchange=orders", "--allow-unroutable", "--count=20", "--size=1")
        return bool(re.search(r"unroutable [1-9].*\s+Messages by state", page.text("#charts"), re.DOTALL))

    wait_for("the rate", is_charted)
    assert "in 0" in page.text("#charts")


def test_nodes_have_their_watermarks_and_times_their_zone(page: Dashboard) -> None:
    page.browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Kolkata"})
    page.open("/")
    levels = r"(\s+[\d.,]+ \wiB\s+watermark [\d.,]+ \wiB){2}"
    wait_for("memory and disk of each node", lambda: len(re.findall(levels, page.text("main"))) == 3)
    page.wait_for(" UTC+5:30, seen by")
    page.wait_for(" UTC+5:30", "#charts")


def test_settings_are_shown_without_defaults_and_hints(cluster: Cluster, page: Dashboard) -> None:
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[1].url)) as connection:
        connection.channel().queue_declare("jobs", auto_delete=True, arguments={"x-message-ttl": 60_000})
    page.open("/queues/jobs")
    for text in ("Type\nclassic", "transient, but replicated; deleted when its last consumer", "TTL\n1m"):
        page.wait_for(text, "#settings")
    assert "Rate limit" not in page.text("#settings")
    page.browser.find_element("partial link text", "defaults").click()
    for text in ("Delivery rate\nRate limit\nunlimited", "Max length\nunlimited", "Idle TTL\nnone"):
        page.wait_for(text, "#settings")


def test_a_connection_shows_its_channels(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "packing")
    cluster.cli("publish", "packing", "--count=2", "--size=1")
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[1].url)) as connection:
        connection.channel().confirm_delivery()
        channel = connection.channel()
        channel.basic_qos(prefetch_count=7)
        channel.basic_consume("packing", lambda *_: None, consumer_tag=HTML)
        page.open("/connections?search=amqp")
        page.wait_for("amqp", "tbody")
        page.click(page.text("tbody a"))
        for text in ("1\tconfirms\tunlimited", "2\t\N{EN DASH}\t7\tunlimited\t2\t0", f"packing as {HTML}"):
            page.wait_for(text, "tbody")
    page.wait_for("This connection has ended.")


def test_without_a_leader_the_overview_keeps_its_last_totals(cluster: Cluster, page: Dashboard) -> None:
    cluster.make_leader(cluster.nodes[0])
    cluster.cli("queue", "declare", "jobs")
    cluster.cli("publish", "jobs", "--count=3", "--size=1")
    page.open("/")
    page.wait_for("no consumer", "#problems")
    assert page.text("td .badge.good") == "leader"
    for node in cluster.nodes[1:]:
        node.stop(signal.SIGKILL)
    page.wait_for("need a leader. Those below are", "#problems")
    assert "Queue jobs has 3 waiting messages" in page.text("#problems")
    assert "Ready\n≈ 3" in page.text(".tiles")
    assert page.text("td .badge.good") == ""

    page.browser.refresh()
    page.wait_for("need a leader. They are unknown.", "#problems")
    cluster.start(*cluster.nodes[1:])
    page.wait_for("Ready\n3", ".tiles")


def test_events_are_paged(cluster: Cluster, page: Dashboard) -> None:
    connections = [pika.BlockingConnection(pika.URLParameters(cluster.nodes[1].url)) for _ in range(23)]
    listed = json.loads(cluster.cli("connections", "--json"))["connections"]
    ids = [it["id"] for it in listed if it["protocol"] == "amqp"]
    assert len(ids) == len(connections)
    cluster.cli("connections", "close", *ids)
    page.open("/events?kind=connection-closed")
    page.wait_for("1 to 20 of 23 events")
    first = page.text(".timeline")
    page.click("Next")
    page.wait_for("21 to 23 of 23 events")
    addresses = [re.findall(r"from (\S+)", text) for text in (first, page.text(".timeline"))]
    assert [len(found) for found in addresses] == [20, 3]
    assert len({*addresses[0], *addresses[1]}) == 23


def test_a_red_alert_is_not_dimmed_with_stale_data(cluster: Cluster, page: Dashboard) -> None:
    opacity = """
        let product = 1;
        for (let it = document.querySelector(arguments[0]); it; it = it.parentElement)
            product *= getComputedStyle(it).opacity;
        return product"""
    page.open("/")
    page.wait_for("All nodes are up")
    for node in cluster.nodes[1:]:
        node.stop(signal.SIGKILL)
    page.wait_for("No majority", "#problems")
    Network(page).hold("GET")
    page.wait_for("This data is stale", "#stale")
    assert page.browser.execute_script(opacity, "#problems .danger") == 1
    assert page.browser.execute_script(opacity, ".tiles") < 1
