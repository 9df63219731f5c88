"""The forms of the dashboard: their groups, the values that they accept, and their errors."""

import json
import signal
from typing import Any

from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import Dashboard
from harness.process import wait_for


def settings(cluster: Cluster, queue: str) -> dict[str, Any]:
    return dict(json.loads(cluster.cli("queue", "show", queue, "--json"))["settings"])


def unfolded(page: Dashboard) -> list[str]:
    return [it.text for it in page.browser.find_elements("css selector", "details[open] summary")]


def focused(page: Dashboard) -> str | None:
    """The name of the field that has the focus, unless it is out of sight or covered."""
    name: str | None = page.browser.execute_script("""
        const field = document.activeElement;
        const { x, y, width, height } = field.getBoundingClientRect();
        return document.elementFromPoint(x + width / 2, y + height / 2) === field ? field.name : null""")
    return name


def test_durations_and_sizes_are_those_of_the_command_line(cluster: Cluster, page: Dashboard) -> None:
    typed = {"message_ttl_ms": "7D", "idle_ttl_ms": "2 weeks", "max_bytes": "2G", "max_ready_bytes": "1.5 MB"}
    flags = ["--message-ttl=7D", "--idle-ttl=2 weeks", "--max-bytes=2G", "--max-ready-bytes=1.5 MB"]
    cluster.cli("queue", "declare", "model", *flags)
    cluster.cli("queue", "declare", "jobs", "--keep-acked=1h", "--keep-bytes=1MiB")
    cluster.cli("publish", "jobs", "--body=done")
    cluster.cli("consume", "jobs", "--count=1")
    page.open("/queues/jobs/acked?since=7 days")
    page.wait_for("done", "tbody")
    page.type("before", "soon", Keys.ENTER)
    page.wait_for('Acked before: "soon" is not an age or a time')

    # Another node parses when the one that served the page is gone.
    cluster.nodes[0].stop(signal.SIGKILL)
    page.click("Summary")
    page.click("Edit settings")
    for name, text in typed.items():
        page.type(name, text)
    page.confirm("Settings of jobs", "Save", "The settings are saved.")
    saved, model = settings(cluster, "jobs"), settings(cluster, "model")
    assert [saved[name] for name in typed] == [model[name] for name in typed]
    for text in ("Max bytes\n2 GiB", "Max ready bytes\n1500000 B"):
        page.wait_for(text, "#settings")


def test_unlimited_is_an_empty_field_and_zero_can_be_a_limit(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs", "--max-length=5", "--max-ready-bytes=0", "--message-ttl=1h")
    page.open("/queues/jobs")
    page.click("Edit settings")
    for name in ("max_bytes", "max_ready", "rate_limit", "max_leased"):
        field = page.field(name)
        assert (field.get_property("value"), field.get_attribute("placeholder")) == ("", "unlimited")
    assert page.field("max_ready_bytes").get_property("value") == "0 B"
    for name in ("max_length", "max_ready_bytes", "message_ttl_ms", "max_deliveries"):
        page.type(name, Keys.BACKSPACE)
    page.type("max_ready", "0", Keys.ENTER)
    page.wait_for("Max ready\n0", "#settings")
    expected = {
        "max_length": 0,
        "max_ready_bytes": None,
        "message_ttl_ms": 0,
        "max_deliveries": 0,
        "max_ready": 0,
    }
    assert expected.items() <= settings(cluster, "jobs").items()


def test_an_error_names_the_label_and_leads_to_the_field(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs")
    page.open("/queues/jobs")
    for name, text, error in [
        ("lease_ms", "1ms", "Lease: 100 to"),
        ("backoff_max_ms", Keys.BACKSPACE, "Longest retry delay: give a value."),
        ("max_ready", "many", 'Max ready: "many" is not a whole number.'),
        ("rate_limit", "fast", "Rate limit: expected a rate"),
        ("idle_ttl_ms", "5M", "Idle TTL: the unit M is ambiguous"),
        ("keep_acked_ms", "1h", 'set "Max bytes of the history" too'),
    ]:
        page.click("Edit settings")
        page.type(name, text)
        page.field(name).find_element("xpath", "ancestor::details/summary").click()
        page.click("Save")
        page.wait_for(error, "dialog [role=alert]")
        assert "_" not in page.text("dialog [role=alert]")
        assert focused(page) == name
        page.click("Cancel")
        wait_for("the dialog to go", lambda: not page.browser.find_elements("tag name", "dialog"))


def test_long_forms_show_the_common_fields_first(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs", "--dedup-window=1h")
    page.open("/queues/jobs")
    page.click("Edit settings")
    assert unfolded(page) == ["Size limits", "Delivery rate", "Retries", "Deduplication"]

    page.open("/schedules")
    page.click("New schedule")
    fields = page.browser.find_elements("css selector", "dialog [name]")
    shown = [field.get_attribute("name") for field in fields if field.is_displayed()]
    assert shown == ["name", "kind", "target", "cron", "zone", "every_ms", "body", "headers"]
    for name, text in [("name", "tick"), ("target", "jobs"), ("every_ms", "1ms")]:
        page.type(name, text)
    page.click("Add")
    page.wait_for("Interval: ", "dialog [role=alert]")
    page.type("every_ms", "1 Day", Keys.ENTER)
    page.wait_for("every 1d", "tbody")


def test_change_the_limit_opens_at_that_limit(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "small", "--max-length=1000", "--max-ready=2")
    cluster.cli("queue", "declare", "fair", "--group-rate-limit=1/h")
    for queue in ("small", "fair"):
        cluster.cli("publish", queue, "--count=2", "--size=1", "--group=a")
    cluster.cli("consume", "fair", "--count=1")
    page.resize(390, 600)
    for queue, name, group in [
        ("small", "max_ready", "Size limits"),
        ("fair", "group_rate_limit", "Message groups"),
    ]:
        page.open(f"/queues/{queue}")
        page.wait_for(queue, "h1")
        page.click("Change the limit")
        assert (focused(page), unfolded(page)) == (name, [group])
    page.click("Cancel", "//dialog")
    cluster.cli("policy", "set", "slow", "^fair$", "group-rate-limit=1/day")
    page.click("Change the limit in policy slow")
    page.wait_for("Policies", "h1")
