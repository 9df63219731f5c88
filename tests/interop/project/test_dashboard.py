"""The dashboard in headless Chromium, against three nodes."""

import json
import signal
from pathlib import Path
from urllib.parse import quote

import pika
import pytest
from pika.exceptions import ConnectionClosedByBroker
from selenium.webdriver import ActionChains, Keys

from harness.cluster import Cluster
from harness.dashboard import HTML, Dashboard, counts, fail_one
from harness.process import wait_for


def test_a_dead_letter_is_found_redriven_and_acked(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "shipping", "--max-deliveries=1")
    for order, error in enumerate(["carrier is down", "no such address", "no such address"]):
        cluster.cli("publish", "shipping", f'--body={{"order":{2**60 + order}}}', f"--dedup-id=order-{order}")
        fail_one(cluster, "shipping", error)

    page.open("/")
    page.wait_for("Queue shipping has 3 dead letters.")
    page.click("shipping")
    for ending in ("undo", "keep"):
        page.click("Redrive", "//tr[contains(., 'carrier is down')]")
        page.confirm("Redrive 1 message?", "Redrive", "Redrove 1 message.")
        assert (counts(cluster, "shipping")["ready"], counts(cluster, "shipping")["dead"]) == (1, 2)
        if ending == "undo":
            page.click("Undo")
            page.wait_for("Undid the redrive for 1 of 1 message.", "#notice")

    page.click("Trace")
    page.type("id", " order-0 ", Keys.ENTER)
    page.wait_for("Redriven")
    page.click("shipping")
    page.wait_for(f'"order": {2**60}', "#body")
    page.click("See its trace")
    cluster.cli("consume", "shipping", "--count=1")
    page.wait_for("Acked")
    timeline = page.text("#trace")
    steps = ["Published", "Delivered", "carrier is down", "Redriven", "Redrive undone", "Acked"]
    assert sorted(steps, key=timeline.index) == steps


@pytest.mark.parametrize("leader", [1, 0], ids=["another node", "its own node"])
def test_it_goes_on_when_the_leader_dies(cluster: Cluster, page: Dashboard, leader: int) -> None:
    cluster.make_leader(cluster.nodes[leader])
    page.open("/")
    page.wait_for("All nodes are up")
    cluster.nodes[leader].stop(signal.SIGKILL)
    cluster.cli("queue", "declare", "after")
    cluster.cli("publish", "after", "--body=x")
    page.wait_for(f"Node node-{leader} is down")
    page.wait_for("Queue after has 1 waiting message and no consumer.")
    page.wait_for("live", "#live")

    cluster.nodes[1 - leader].stop(signal.SIGKILL)
    page.wait_for("No majority: 1 of 3 nodes can be reached.")
    cluster.nodes[2].stop(signal.SIGKILL)
    page.wait_for("This data is stale", "#stale")
    cluster.start(*cluster.nodes)
    page.wait_for("live", "#live")


def test_markup_stays_text(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", HTML, "--max-deliveries=1")
    cluster.cli("exchange", "declare", HTML, "--kind=topic")
    cluster.cli("bind", HTML, HTML, f"--key={HTML}")
    cluster.cli("policy", "set", HTML, "bold", f"dead-letter-routing-key={HTML}")
    labels = ["--body", "--group", "--dedup-id", "--header=name"]
    published = json.loads(cluster.cli("publish", HTML, "--json", *(f"{label}={HTML}" for label in labels)))
    fail_one(cluster, HTML, HTML)
    name, message = quote(HTML, safe=""), published["message_ids"][0]
    queue_views = ["", "/messages", f"/messages/{message}", "/dead-letters"]
    parameters = pika.URLParameters(cluster.nodes[1].url)
    parameters.client_properties = {"connection_name": HTML}
    with pika.BlockingConnection(parameters):
        others = ["/", "/queues", f"/trace?id={name}", "/routing", "/connections", f"/queues/x{name}"]
        for view in [*others, "/policies", *(f"/queues/{name}{tab}" for tab in queue_views)]:
            page.browser.get("about:blank")
            page.open(view)
            page.wait_for(HTML)
            assert page.browser.find_elements("xpath", "//img | //b[.='bold']") == [], view


def test_queues_and_messages_are_managed(cluster: Cluster, page: Dashboard) -> None:
    for queue in ("jobs", "other"):
        cluster.cli("queue", "declare", queue)
    page.open("/queues/jobs")
    page.click("Edit settings")
    page.type("lease_ms", "soon", Keys.ENTER)
    page.wait_for("write it like 500ms", "dialog")
    page.type("lease_ms", "1m 30s", Keys.ENTER)
    page.wait_for("1m 30s")
    page.click("Publish")
    page.type("body", "later")
    page.type("headers", "tenant=a")
    page.type("delay_ms", "1h", Keys.ENTER)
    page.wait_for("Published", "#notice")
    cluster.cli("publish", "jobs", "--count=4", "--size=10")
    page.click("Pause")
    page.wait_for("paused", "#explanation")

    page.click("Messages")
    page.type("header", "tenant=a", Keys.ENTER)
    wait_for("the filter", lambda: page.text("tbody").count("\n") < 2 and "later" in page.text("tbody"))
    page.browser.find_element("css selector", "thead input").click()
    page.click("Run now")
    page.confirm("Run 1 message now?", "Run now", "Done for 1 message.")
    assert counts(cluster, "jobs")["ready"] == 5
    page.click("Move")
    page.type("to", "other", Keys.ENTER)
    page.wait_for("No messages match.")

    page.click("Purge")
    page.wait_for("Ready and delayed: 4 messages", "dialog")
    ActionChains(page.browser).send_keys(Keys.ESCAPE).perform()
    assert counts(cluster, "jobs")["ready"] == 4
    page.click("Purge")
    page.confirm("Purge jobs?", "Purge", "Purged 4 messages.")

    page.open("/queues/other/messages")
    page.wait_for("later")
    page.browser.find_element("css selector", "tbody input").click()
    page.click("Delete")
    page.confirm("Delete 1 message?", "Delete", "Done for 1 message.")
    assert counts(cluster, "other")["deleted"] == 1


def test_a_policy_is_managed_and_never_becomes_declared(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs")
    page.open("/policies")
    page.click("New policy")
    page.type("name", "limits")
    page.type("pattern", "^jobs")
    for definition, error in [("{", "is not JSON"), ('{"max-lenght": 1}', "max-lenght")]:
        page.type("definition", definition)
        page.click("Save")
        page.wait_for(error, "dialog [role=alert]")
    page.type("definition", '{"max-length": 10, "message-ttl": 60000}')
    page.click("Save")
    page.wait_for("max-length: 10")
    page.click("Edit")
    page.type("priority", "77", Keys.ENTER)
    page.wait_for("77")
    page.click("Dismiss")

    page.open("/queues/jobs")
    page.wait_for("10 policy limits")
    page.click("Edit settings")
    page.type("max_ready", "20")
    page.confirm("policy limits sets 1m", "Save", 'The policy limits overrides "Max ready')

    page.click("Dismiss")
    page.click("limits")
    page.click("Clear")
    page.confirm("Clear the policy limits?", "Clear", "Cleared the policy limits.")
    settings = json.loads(cluster.cli("queue", "show", "jobs", "--json"))["settings"]
    assert (settings["max_ready"], settings["message_ttl_ms"]) == (20, 0)


def test_topics_are_restricted_and_a_connection_is_closed(cluster: Cluster, page: Dashboard) -> None:
    page.open("/users")
    page.click("Restrict topics")
    page.type("exchange", "orders")
    page.type("write", "^eu", Keys.ENTER)
    page.wait_for("^eu")
    page.click("Clear")
    page.confirm("every routing key on orders?", "Clear", "The topic permissions are cleared.")
    assert cluster.cli("permission", "list-topics", "--json") == ""

    connection = pika.BlockingConnection(pika.URLParameters(cluster.nodes[1].url))
    page.open("/connections?search=amqp")
    page.click("Close")
    page.type("reason", "maintenance", Keys.ENTER)
    with pytest.raises(ConnectionClosedByBroker, match=r"320.*maintenance"):
        connection.sleep(60)
    page.wait_for("No connections match.")


def test_search_sort_and_routing_with_10000_queues(cluster: Cluster, page: Dashboard, logs: Path) -> None:
    bindings = {"queue-17": "order.*.eu", "queue-18": "order.#", "queue-19": "refund.#"}
    definitions = {
        "queues": [{"name": f"queue-{number}"} for number in range(10_000)],
        "bindings": [
            {"source": "amq.topic", "destination": queue, "destination_type": "queue", "routing_key": key}
            for queue, key in bindings.items()
        ],
    }
    (logs / "definitions.json").write_text(json.dumps(definitions))
    cluster.cli("definitions", "import", str(logs / "definitions.json"))
    cluster.cli("publish", "queue-7777", "--body=x")

    page.open("/queues")
    page.wait_for("1 to 50 of 10,000 queues")
    page.click("Ready")
    page.wait_for("queue-7777", "tbody tr")
    ActionChains(page.browser).send_keys("/", "E-999").perform()
    page.wait_for("1 to 11 of 11 queues")
    page.browser.refresh()
    page.wait_for("1 to 11 of 11 queues")

    page.click("Routing")
    page.type("key", "order.placed.eu")
    page.wait_for("2 queues would get this message: queue-17, queue-18", "#route")
    page.type("key", "invoice")
    page.wait_for("No queue would get this message.", "#route")


def test_logins_and_permissions_apply(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("vhost", "add", "shop")
    for queue in ("shop.orders", "payroll"):
        cluster.cli("queue", "declare", queue, "--vhost=shop")
    cluster.cli("user", "add", "root", "--role=admin", "--password=secret")
    cluster.cli("user", "add", "shop", "--password=pässword")
    cluster.cli("permission", "set", "shop", "--vhost=shop", "--read=^shop")
    cluster.cli("auth", "enable")

    page.open("/queues")
    page.type("name", "shop")
    page.type("password", "wrong", Keys.ENTER)
    page.wait_for("the password is wrong")
    page.type("password", "pässword", Keys.ENTER)
    page.wait_for("shop.orders")
    assert "payroll" not in page.text("main")
    page.click("Overview")
    page.wait_for("All nodes are up")
    page.click("Users")
    page.wait_for("does not have the role admin")
    page.click("Log out shop")
    page.wait_for("Log in")
