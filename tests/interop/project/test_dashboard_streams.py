"""Streams, histories and replay in the dashboard."""

import json
import signal

from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import HTML, Dashboard, Network, counts
from harness.process import wait_for


def test_a_stream_has_readers_and_no_backlog(cluster: Cluster, page: Dashboard) -> None:
    page.open("/queues")
    page.click("New stream")
    for name, text in (("name", "log"), ("max_age_ms", "7d"), ("max_bytes", "1.5 GiB")):
        page.type(name, text)
    page.confirm("New stream", "Create", "Stream log was created.")
    cluster.cli("publish", "log", f"--body={HTML}", "--count=30")
    page.wait_for("log\tstreamok" + 4 * "\t\N{EN DASH}" + "\t30", "tbody")
    page.open("/")
    page.wait_for("Ready\n0\n", ".tiles")
    page.wait_for("In streams\n30", ".tiles")

    page.browser.execute_script("""
        window.offsets = [];
        window.source = new EventSource("api/v1/queues/log/read?from=28&name=<b>tab");
        source.onmessage = (event) => offsets.push(JSON.parse(event.data).offset);""")
    page.open("/queues/log")
    page.wait_for(f"<b>tab\t{cluster.nodes[0].name}\t30\t0")
    assert [text in page.text("main") for text in ("of 1.5 GiB", "kept for 7d", "Purge")] == [
        True,
        True,
        False,
    ]
    page.click("Trim")
    page.type("before", "3")
    page.confirm("Trim log?", "Trim", "Removed 3 messages.")
    page.click("Dismiss")
    page.click("Edit settings")
    page.type("max_age_ms", "1h")
    page.confirm("Settings of log", "Save", "The settings are saved.")
    page.open("/queues/log/messages")
    page.click("Next page")
    page.wait_for("First page")
    assert page.text("tbody td") == "28"
    page.browser.find_element("css selector", "tbody a").click()
    page.wait_for(HTML, "#body")

    # The browser connects again by itself, and gets each message once.
    cluster.nodes[0].stop(signal.SIGTERM)
    cluster.cli("publish", "log", "--body=later")
    cluster.start(cluster.nodes[0])
    wait_for("the next message", lambda: page.browser.execute_script("return offsets") == [28, 29, 30])


def test_a_replay_stops_and_continues(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs", "--keep-acked=1h", "--keep-bytes=1MiB")
    cluster.cli("queue", "declare", "staging")
    cluster.cli("publish", "jobs", "--body=wanted", "--header=tenant=acme", "--count=30")
    other = json.loads(cluster.cli("publish", "jobs", f"--body={HTML}", "--json"))["message_ids"][0]
    cluster.cli("consume", "jobs", "--count=31")
    page.open(f"/trace?id={other}")
    page.wait_for(HTML, "#body")
    page.click("jobs", "//li[contains(., 'Acked')]")
    page.wait_for(f"Message {other}")
    page.click("Purge")
    page.wait_for("drops the history", "dialog")

    page.open("/queues/jobs/acked?before=2020-01-01 10:00 UTC%2B1")
    page.wait_for("No messages match.")
    page.open("/queues/jobs/acked?since=1h")
    page.wait_for("wanted")
    page.type("header", "tenant=acme", Keys.ENTER)
    wait_for("the filter", lambda: page.browser.find_elements("css selector", "a[href*=tenant][href*=from]"))
    network = Network(page)
    page.type("to", "staging")
    page.type("rate", "10/s", Keys.ENTER)
    page.wait_for("Replay 30 messages to staging?", "dialog")
    network.hold("POST")
    page.click("Replay", "//dialog")
    network.wait_until_held("replay")
    page.click("Stop")
    network.release()
    page.wait_for("has stopped", "#notice")
    page.browser.refresh()
    page.wait_for(f"has stopped after {counts(cluster, 'staging')['ready']} of 30 messages", "#replay")
    page.click("Continue")
    page.wait_for("Replayed 30 messages.", "#notice")
    assert [counts(cluster, queue)["ready"] for queue in ("jobs", "staging")] == [0, 30]
    page.click("Clear history")
    page.confirm("Clear the history of jobs?", "Clear history", "Removed 31 acked messages.")


def test_a_replay_takes_and_names_the_filter_that_is_typed(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs", "--keep-acked=1h", "--keep-bytes=1MiB")
    for tenant in ("acme", "other", "other"):
        cluster.cli("publish", "jobs", "--body=x", f"--header=tenant={tenant}")
    cluster.cli("consume", "jobs", "--count=3")
    page.open("/queues/jobs/acked")
    page.click("Count and replay")
    page.wait_for("Replay 3 messages to jobs?", "dialog")
    assert "No filter is set." in page.text("dialog")
    page.click("Cancel")

    page.type("header", "tenant")
    page.click("Count and replay")
    page.wait_for('Header: "tenant" is not of the form', "#notice")
    page.type("header", "tenant=acme")
    page.type("since", "2020-01-01 10:00 UTC")
    page.click("Count and replay")
    page.wait_for("Filter: acked since 2020-01-01", "dialog")
    page.confirm("header tenant=acme.", "Replay", "Replayed 1 message.")
    assert counts(cluster, "jobs")["ready"] == 1


def test_routing_names_streams_and_queues_on_a_phone_too(cluster: Cluster, page: Dashboard) -> None:
    for queue, kind in (("log", "stream"), ("jobs", "quorum")):
        cluster.cli("queue", "declare", queue, f"--type={kind}")
        cluster.cli("bind", "amq.topic", queue, "--key=order.#")
    page.open("/routing")
    page.wait_for("Unbind")
    kinds = {
        queue: page.browser.find_element("css selector", f".graph [href$='/{queue}'] .kind").text
        for queue in ("log", "jobs")
    }
    assert kinds == {"log": "stream", "jobs": "queue"}
    page.resize(390, 800)
    assert page.browser.find_element("class name", "routes").is_displayed()
    for text in ("order.#\n→ log stream", "order.#\n→ jobs queue"):
        page.wait_for(text, ".routes")
