"""Every view of the dashboard fits a laptop and a phone, with long names and large numbers."""

import json
import shlex
from collections.abc import Iterator

import pika
import pytest
from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import STACK_TRACE, Dashboard, fail_one

LONG = "billing.invoices.europe-west.generate-pdf-and-send.high-priority"
SETUP = f"""
    vhost add staging-europe-west
    placement create fulfilment --partitions=2
    queue declare {LONG} --max-deliveries=1 --keep-acked=1h --keep-bytes=1GiB --rate-limit=100/min
    queue declare shipping.labels --placement=fulfilment
    queue declare failed
    queue declare {LONG}.retries --max-length=1 --overflow=drop-head --dead-letter=failed
    publish {LONG}.retries --count=3 --size=100 --group=customer-4711-acme-gmbh
    publish failed --delay=1h --body=later
    queue declare audit.order-events --type=stream --max-age=7d
    policy set billing-retention-and-limits ^billing message-ttl=86400000 max-length=1000000
    policy set cluster-wide-safety-cap ^billing max-length=500000 --operator
    exchange declare orders.europe-west --kind=topic
    bind orders.europe-west {LONG} --key=order.*.invoice-requested
    bind orders.europe-west audit.order-events --key=#
    publish --exchange=orders.europe-west --routing-key=order.eu.invoice-requested --count=5
        --group=customer-4711-acme-gmbh --header=tenant=acme
        '--body={{"order":"2027-000123","customer":"Acme GmbH","items":[{{"sku":"A-1","quantity":2}}]}}'
    publish {LONG} --delay=1h --body=reminder
    consume {LONG} --count=2
    cron add nightly-invoice-reconciliation --queue={LONG}
        '--at=30 2 * * mon-fri' --zone=Europe/Berlin --body=x
    user add billing-service-production --password=secret
    permission set billing-service-production --read=^billing.* --write=^(orders|billing).*
    permission set-topic billing-service-production orders.europe-west --write=^order.eu --read=.*
    quota set user billing-service-production --connections=500 --channels=2000
"""
# The node cannot be filled with that many in a test.
LARGE_COUNTS = """
    const send = fetch;
    window.fetch = async (url, options) => {
        const response = await send(url, options);
        if (!String(url).includes("queue-summaries")) return response;
        const answer = await response.json();
        for (const queue of answer.queues) {
            Object.assign(queue.counts, { ready: 1e7, delayed: 1e6, leased: 1e4, dead: 1e5, bytes: 1e9 });
            Object.assign(queue, { in_per_second: 12345, out_per_second: 12345, drain_ms: 86e6 });
        }
        return Response.json(answer);
    };"""
CUT_OFF = """
    const boxes = [document.documentElement, ...document.querySelectorAll(".scroll")];
    return boxes.filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.innerText.slice(0, 80))
"""


@pytest.fixture
def views(cluster: Cluster) -> Iterator[dict[str, str]]:
    """Each view with a text that it shows once it has loaded."""
    for command in SETUP.replace("\n        ", " ").strip().splitlines():
        cluster.cli(*shlex.split(command))
    fail_one(cluster, LONG, STACK_TRACE)
    fail_one(cluster, "failed", STACK_TRACE)
    dead = json.loads(cluster.cli("browse", LONG, "--state=dead", "--json"))["message_id"]
    parameters = pika.URLParameters(cluster.nodes[1].url)
    parameters.heartbeat = 0
    parameters.credentials = pika.PlainCredentials("billing-service-production", "secret")
    parameters.client_properties = {"connection_name": "celery@invoice-worker-7d9f8b6c5d-x2k4p"}
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=1)
        channel.basic_consume(LONG, lambda *_: None)
        listed = json.loads(cluster.cli("connections", "--json"))["connections"]
        worker = next(it["id"] for it in listed if it["protocol"] == "amqp")
        yield {
            "/": "Replicas",
            "/queues": "audit.order-events",
            f"/queues/{LONG}?defaults=true": "celery@",
            f"/queues/{LONG}/messages": "reminder",
            f"/queues/{LONG}/messages/{dead}": "TimeoutError",
            f"/queues/{LONG}/dead-letters": "TimeoutError",
            f"/queues/{LONG}/acked": "Acme",
            "/queues/failed/messages": "Traceback",
            "/queues/audit.order-events": "Next offset",
            "/queues/audit.order-events/messages": "Acme",
            "/schedules": "nightly",
            "/schedules/nightly-invoice-reconciliation": "Occurrences",
            f"/trace?id={dead}": "TimeoutError",
            "/routing": "Unbind",
            "/policies": "safety-cap",
            "/connections": "celery@",
            f"/connections/{worker}": "Prefetch",
            "/events": "elected",
            "/users": "billing-service",
            "/vhosts": "staging",
            "/definitions": "Preview",
        }


def test_no_table_is_cut_off(views: dict[str, str], page: Dashboard) -> None:
    page.browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": LARGE_COUNTS})
    cut_off = {}
    for view, text in views.items():
        page.browser.get("about:blank")
        page.resize(1280, 800)
        page.open(view)
        page.wait_for(text)
        for width in (1280, 390):
            page.resize(width, 800)
            if boxes := page.browser.execute_script(CUT_OFF):
                cut_off[view, width] = boxes
    assert cut_off == {}


def test_the_header_has_one_line(cluster: Cluster, page: Dashboard) -> None:
    def is_one_line() -> bool:
        header, link = (page.browser.find_element("css selector", it) for it in ("header", "header nav a"))
        return bool(header.size["height"] < 1.5 * link.size["height"])

    cluster.cli("vhost", "add", "staging-europe-west")
    cluster.cli("user", "add", "operations-on-call", "--role=admin", "--password=secret")
    # With a scroll bar.
    page.resize(1280, 300)
    page.open("/")
    for text in ("staging", "authentication off"):
        page.wait_for(text, "header")
    assert is_one_line()
    cluster.cli("auth", "enable")
    page.type("name", "operations-on-call")
    page.type("password", "secret", Keys.ENTER)
    for text in ("Log out", "staging"):
        page.wait_for(text, "header")
    assert is_one_line()


def test_a_phone_shows_the_counts_of_a_queue_in_columns(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs")
    cluster.cli("queue", "declare", LONG)
    cluster.cli("publish", "jobs", "--count=1000", "--size=1")
    page.resize(390, 800)
    page.open("/queues")
    page.wait_for("1,000", "tbody")
    for label in ("Delayed", "Dead", "Out/s"):
        cells = page.browser.find_elements("css selector", f"td[data-label='{label}']")
        assert len({cell.rect["x"] for cell in cells}) == 1
