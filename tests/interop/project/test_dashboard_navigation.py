"""A button acts on the object that the page shows, or does nothing, while the URL or the login changes."""

import json
from pathlib import Path

import pytest
from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import Dashboard, Network, counts
from harness.process import wait_for

VHOSTS = ("production", "staging")


@pytest.fixture
def twins(cluster: Cluster) -> Cluster:
    """Two vhosts with the same names in them."""
    for vhost in VHOSTS:
        cluster.cli("vhost", "add", vhost)
        for command in (
            "queue declare jobs",
            "publish jobs --count=3 --size=1",
            "exchange declare orders --kind=fanout",
            "bind orders jobs",
            "policy set limits ^none max-length=9",
            "cron add nightly --queue=jobs --every=24h --body=x",
        ):
            cluster.cli(*command.split(), f"--vhost={vhost}")
    return cluster


def overflow(cluster: Cluster, vhost: str, letters: int) -> None:
    """Leaves dead letters from `narrow` in `dead`, and space for them in `narrow`."""
    for command in (
        "queue declare dead",
        "queue declare narrow --max-length=1 --overflow=drop-head --dead-letter=dead",
        f"publish narrow --body=a --count={letters + 1}",
        "queue update narrow --max-length=5000",
    ):
        cluster.cli(*command.split(), f"--vhost={vhost}")


def log_in(page: Dashboard, user: str) -> None:
    page.wait_for("Log in", "h1")
    page.type("name", user)
    page.type("password", "secret", Keys.ENTER)
    page.wait_for(f"Log out {user}", "header")


def chosen(page: Dashboard, name: str) -> str:
    return str(page.browser.execute_script(f"return document.querySelector('[name={name}]')?.value"))


@pytest.mark.usefixtures("twins")
def test_no_button_of_the_old_page_reaches_the_next_vhost(page: Dashboard) -> None:
    # A script also reaches the buttons of an inert page.
    press_all = """
        for (const button of document.querySelectorAll("main button[type=button]")) {
            button.click();
            const dialog = document.querySelector("dialog[open]");
            for (const field of dialog?.querySelectorAll("[required]") ?? []) field.value ||= "1";
            dialog?.querySelector("form").requestSubmit();
            dialog?.close();
        }"""
    views = {
        "/queues": "jobs",
        "/queues/jobs": "Unbind",
        "/routing": "Unbind",
        "/policies": "limits",
        "/schedules/nightly": "Run now",
    }
    writes = []
    for view, text in views.items():
        page.browser.get("about:blank")
        page.open(f"{view}?vhost=staging")
        page.wait_for(text)
        network = Network(page)
        network.hold("GET .*/vhosts$|GET .*vhost=production")
        page.open(f"{view}?vhost=production")
        network.wait_until_held("vhost=production")
        page.browser.execute_script(press_all)
        writes += network.writes()
    assert writes == [
        "POST queues/jobs/pause?vhost=staging",
        "POST schedules/nightly/pause?vhost=staging",
    ]


def test_back_disables_the_page_and_forward_enables_it(twins: Cluster, page: Dashboard) -> None:
    page.open("/queues?vhost=production")
    page.wait_for("jobs")
    page.open("/queues/jobs?vhost=staging")
    page.click("Purge")
    page.wait_for("Purge jobs?", "dialog")
    network = Network(page)
    network.hold("queue-summaries")
    page.browser.back()
    network.wait_until_held("vhost=production")
    wait_for("the dialog to close", lambda: not page.text("dialog"))
    assert not page.try_click("Purge")

    page.browser.forward()
    page.click("Purge")
    network.release()
    page.confirm("Queue jobs in vhost staging", "Purge", "Purged 3 messages.")
    assert page.text("h1").strip() == "jobs"
    assert [counts(twins, "jobs", vhost)["ready"] for vhost in VHOSTS] == [3, 0]


@pytest.mark.usefixtures("twins")
def test_the_selector_names_the_vhost_of_the_page(page: Dashboard) -> None:
    page.open("/queues?vhost=staging")
    page.wait_for("jobs")
    wait_for("the selector", lambda: chosen(page, "vhost") == "staging")
    network = Network(page)
    network.hold("vhost=production")
    page.select("vhost", "production")
    network.wait_until_held("vhost=production")
    page.browser.back()
    page.click("New queue")
    assert chosen(page, "vhost") == "staging"

    page.open("/queues?vhost=absent")
    page.wait_for("absent")
    assert chosen(page, "vhost") == "absent"


def test_a_new_exchange_does_not_change_the_chosen_one(cluster: Cluster, page: Dashboard) -> None:
    for name in ("orders", "refunds"):
        cluster.cli("exchange", "declare", name, "--kind=fanout")
    page.open("/routing")
    page.wait_for("refunds")
    for key, name in [(Keys.DOWN, "refunds"), (Keys.UP, "orders")]:
        page.browser.find_element("name", "exchange").send_keys(key)
        page.wait_for(f"Exchange {name}")
    cluster.cli("exchange", "declare", "billing", "--kind=fanout")
    page.wait_for("billing")
    assert chosen(page, "exchange") == "orders"


@pytest.mark.usefixtures("twins")
def test_a_late_result_names_its_vhost_and_leaves_the_next_page_alone(page: Dashboard) -> None:
    for view, button, result in [
        ("/schedules/nightly", "Delete schedule", "Deleted the schedule"),
        ("/queues/jobs", "Delete queue", "Deleted the queue"),
    ]:
        page.browser.get("about:blank")
        page.open(f"{view}?vhost=staging")
        network = Network(page)
        network.hold("DELETE")
        page.click(button)
        page.click(button, "//dialog")
        network.wait_until_held("DELETE")
        page.open(f"{view}?vhost=production")
        network.release()
        page.wait_for(result, "#notice")
        assert page.browser.current_url.endswith(f"#{view}?vhost=production")
        assert "in vhost staging" in page.text("#notice")


def test_a_redrive_and_its_undo_stay_in_their_vhost(twins: Cluster, page: Dashboard) -> None:
    overflow(twins, "production", 2)
    overflow(twins, "staging", 1001)
    page.open("/queues/dead/dead-letters?vhost=staging")
    network = Network(page)
    network.hold("POST")
    page.click("Redrive all")
    page.click("Redrive", "//dialog")
    network.wait_until_held("POST")
    page.open("/queues/dead/dead-letters?vhost=production")
    network.release()
    page.wait_for("Redrove 1,001 messages.", "#notice")
    assert "Queue dead in vhost staging" in page.text("#notice")
    page.click("Undo")
    page.wait_for("1,001 of 1,001", "#notice")
    assert [counts(twins, "dead", vhost)["ready"] for vhost in VHOSTS] == [2, 1001]


def test_an_action_does_not_pass_to_the_next_user(cluster: Cluster, page: Dashboard) -> None:
    overflow(cluster, "/", 1001)
    for user in ("first", "second", "third"):
        cluster.cli("user", "add", user, "--role=admin", "--password=secret")
    cluster.cli("auth", "enable")
    page.open("/queues/dead/dead-letters")
    log_in(page, "first")
    network = Network(page)
    network.hold("POST")
    page.click("Redrive all")
    page.click("Redrive", "//dialog")
    network.wait_until_held("POST")
    cluster.cli("user", "delete", "first", "--user=third", "--password=secret")
    page.wait_for("Log in", "h1")
    wait_for("the dialog to close", lambda: not page.text("dialog"))

    log_in(page, "second")
    network.release()
    page.click("Redrive all")
    page.wait_for("Redrive 1 message?", "dialog")
    assert (len(network.writes()), page.text("#notice")) == (1, "")
    page.confirm("Redrive 1 message?", "Redrive", "Undo")
    cluster.cli("user", "delete", "second", "--user=third", "--password=secret")
    page.wait_for("Log in", "h1")
    assert page.text("#notice") == ""


def test_the_last_preview_is_the_one_to_import(cluster: Cluster, page: Dashboard, logs: Path) -> None:
    def preview(name: str) -> None:
        file = logs / f"{name}.json"
        file.write_text(json.dumps({"queues": [{"name": name}]}))
        wait_for("the form", lambda: page.browser.find_elements("name", "file"))[0].send_keys(str(file))
        page.click("Preview")

    page.open("/definitions")
    network = Network(page)
    network.hold("POST")
    preview("slow")
    network.wait_until_held("POST")
    network.hold(None)
    preview("fast")
    page.wait_for("fast.json", "#report")
    page.click("Dismiss")
    network.release()
    page.wait_for("The preview is ready", "#notice")
    page.click("Trace")
    page.wait_for("Paste")
    page.click("Definitions")
    page.click("Import")
    page.confirm("Import", "Import", "The definitions are imported.")
    assert json.loads(cluster.cli("queue", "list", "--json"))["name"] == "fast"


def test_a_notice_covers_nothing_and_stays_with_its_queue(cluster: Cluster, page: Dashboard) -> None:
    overlap = """
        scrollTo(0, document.body.scrollHeight);
        const box = (id) => document.getElementById(id).getBoundingClientRect();
        return Math.round(box("view").bottom - box("notice").top)"""
    cluster.cli("queue", "declare", "jobs")
    page.resize(390, 600)
    page.open("/queues/jobs")
    page.click("Pause")
    page.wait_for("is paused", "#notice")
    assert page.browser.execute_script(overlap) <= 0
    page.click("Messages")
    page.wait_for("No messages match.")
    assert "is paused" in page.text("#notice")
    page.click("Policies")
    page.wait_for("Operator policies")
    assert page.text("#notice") == ""

    page.open("/queues/jobs")
    page.click("Delete queue")
    page.click("Delete queue", "//dialog")
    page.wait_for("This vhost has no queues.")
    assert "Deleted the queue" in page.text("#notice")
