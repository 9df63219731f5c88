"""Schedules and delivery limits in the dashboard."""

import json
import re
from urllib.parse import quote

import requests
from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import HTML, Dashboard, counts
from harness.process import wait_for


def test_a_schedule_is_added_run_paused_and_deleted(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("vhost", "add", "shop")
    cluster.cli("queue", "declare", "reports", "--vhost=shop")
    page.open("/schedules?vhost=shop")
    page.click("New schedule")
    page.type("name", "eu/leap")
    page.type("target", "reports")
    page.type("zone", "Asia/Tokyo")
    page.select("if_pending", "skip")
    page.type("body", '{"kind":"sales"}')
    page.type("headers", "tenant=a")
    page.type("correlation_id", "request-7")
    page.type("cron", "0 0 30 2 *", Keys.ENTER)
    page.wait_for("never", "dialog [role=alert]")
    page.type("cron", "30 2 29 feb *", Keys.ENTER)
    page.wait_for("is saved", "#notice")
    assert page.text("#notice").count("-02-29 02:30:00.000 UTC+9") == 3
    page.wait_for("Asia/Tokyo", "tbody")

    page.click("eu/leap")
    for text in ('"kind": "sales"', "tenant", "request-7"):
        page.wait_for(text)
    page.click("Pause")
    page.wait_for("paused", "h1")
    for result in ("Published", "Skipped: the previous message"):
        page.click("Run now")
        page.confirm("Run eu/leap now?", "Run now", result)
    page.click("Resume")
    page.wait_for("active", "h1")
    page.click("Delete schedule")
    page.confirm("Delete eu/leap?", "Delete schedule", "Deleted the schedule")
    page.wait_for("This vhost has no schedules.")
    assert (
        json.loads(cluster.cli("queue", "show", "reports", "--vhost=shop", "--json"))["counts"]["ready"] == 1
    )


def test_the_times_of_a_schedule_have_one_format(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "reports")
    url = f"{cluster.nodes[0].web_url}/api/v1/schedules/leap"
    schedule = {"queue": "reports", "cron": "30 2 29 2 *", "zone": "Pacific/Marquesas"}
    requests.put(url, json.dumps({**schedule, "message": {"body": ""}}), timeout=30).raise_for_status()
    requests.post(f"{url}/run", timeout=30).raise_for_status()
    page.browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Kolkata"})
    page.open("/schedules/leap")
    page.wait_for("In its zone")
    times = re.findall(r"\d{4}-\d\d-\d\d ([\d:.]+) (UTC\S+)", page.text("main"))
    assert times[:6] == 3 * [("17:30:00.000", "UTC+5:30")] + 3 * [("02:30:00.000", "UTC-9:30")]
    assert [zone for _, zone in times[6:]] == ["UTC+5:30"]


def test_a_refused_schedule_is_found_among_many_and_markup_stays_text(
    cluster: Cluster, page: Dashboard
) -> None:
    cluster.cli("queue", "declare", HTML, "--max-length=1")
    schedule = json.dumps({"queue": HTML, "cron": "0 0 29 2 *", "message": {"body": ""}})
    for number in range(60):
        url = f"{cluster.nodes[0].web_url}/api/v1/schedules/{number:02}"
        requests.put(url, schedule, timeout=30).raise_for_status()
    cluster.cli("cron", "add", HTML, f"--queue={HTML}", "--every=200ms", f"--body={HTML}")

    page.open("/schedules")
    page.click("Next page")
    page.wait_for("is full", "tbody")
    page.click("First page")
    wait_for("the first page", lambda: "is full" not in page.text("tbody"))
    page.browser.find_element("name", "last").send_keys("refused")
    page.wait_for("is full", "tbody tr")
    assert page.browser.find_elements("xpath", "//img | //b[.='bold']") == []
    page.open(f"/schedules/{quote(HTML, safe='')}")
    page.wait_for(HTML, "#body")
    page.wait_for("is full", ".alert.danger")
    assert page.browser.find_elements("xpath", "//img | //b[.='bold']") == []


def test_a_rate_limit_is_set_explained_and_lifted(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "mail")
    cluster.cli("publish", "mail", "--count=3", "--size=1")
    page.open("/queues/mail")
    page.click("Edit settings")
    page.type("max_leased", "8")
    page.type("rate_limit", "fast", Keys.ENTER)
    page.wait_for("expected a rate", "dialog [role=alert]")
    page.type("rate_limit", "1 per hour", Keys.ENTER)
    page.wait_for("1/h", ".tiles")
    page.wait_for("Max leased\n8", ".tiles")

    cluster.cli("consume", "mail", "--count=1")
    page.wait_for("1/h", "#explanation")
    page.click("Change the limit")
    page.type("rate_limit", Keys.BACKSPACE, Keys.ENTER)
    wait_for("the limit to go", lambda: "1/h" not in page.text("main"))
    cluster.cli("consume", "mail", "--count=2")
    assert counts(cluster, "mail")["acked"] == 3
