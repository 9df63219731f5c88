"""The rates of connections and exchanges in the dashboard, and sorting by them."""

import re

import pika
from selenium.webdriver import Keys

from harness.cluster import Cluster, Node
from harness.dashboard import Dashboard
from harness.process import wait_for


def connect(node: Node, name: str) -> pika.BlockingConnection:
    parameters = pika.URLParameters(node.url)
    parameters.client_properties = {"connection_name": name}
    return pika.BlockingConnection(parameters)


def test_the_connection_that_floods_a_queue_is_found_among_many(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs", "--max-length=100")
    # The flood is the newest connection of its node, so that the unsorted list ends before it.
    idle = [connect(cluster.nodes[2], "idle") for _ in range(200)]
    channel = connect(cluster.nodes[2], "importer").channel()

    def flood_until(pattern: str, selector: str) -> None:
        def is_shown() -> bool:
            channel.basic_publish("", "jobs", bytes(10_000))
            return bool(re.search(pattern, page.text(selector), re.DOTALL))

        wait_for(pattern, is_shown)

    page.open("/connections?search=amqp")
    page.wait_for("idle", "tbody")
    assert page.text("tbody").count("idle") == len(idle)
    assert "importer" not in page.text("tbody")

    page.open("/queues/jobs")
    flood_until(r"In/s\n[1-9]", ".tiles")
    page.click("Busiest connections")
    flood_until(r"importer.*node-2\t[\d.,]+ [KM]iB/s", "tbody tr")
    page.click(page.text("tbody a"))
    flood_until(r"importer.*In\n[\d.,]+ [KM]iB/s", "main")


def test_exchanges_are_sorted_by_rate_for_a_plain_user(cluster: Cluster, page: Dashboard) -> None:
    for exchange, queues in {"orders": [], "wide": ["a", "b", "c", "d"]}.items():
        cluster.cli("exchange", "declare", exchange, "--kind=fanout")
        for queue in queues:
            cluster.cli("queue", "declare", queue)
            cluster.cli("bind", exchange, queue)
    cluster.cli("user", "add", "root", "--role=admin", "--password=secret")
    cluster.cli("user", "add", "shop", "--password=secret")
    cluster.cli("permission", "set", "shop", "--read=.*", "--write=.*")
    cluster.cli("auth", "enable")
    parameters = pika.URLParameters(cluster.nodes[1].url)
    parameters.credentials = pika.PlainCredentials("shop", "secret")
    channel = pika.BlockingConnection(parameters).channel()

    def publish_until_first(row: str) -> None:
        def is_first() -> bool:
            for exchange in ("orders", "orders", "wide"):
                channel.basic_publish(exchange, "", "x")
            return bool(re.match(row, page.text("tbody tr")))

        wait_for(row, is_first)

    page.open("/routing")
    page.type("name", "shop")
    page.type("password", "secret", Keys.ENTER)
    page.click("In/s")
    publish_until_first(r"orders\s+fanout\s+[1-9][\d.]*\t0\t")
    page.click("Out/s")
    publish_until_first(r"wide\s+fanout\s+[1-9][\d.]*\t[1-9]")
    page.click("Out/s ↓")
    publish_until_first(r"amq\.")


def test_unknown_rates_are_not_shown_as_zero(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("exchange", "declare", "orders", "--kind=fanout")
    page.open("/")
    page.wait_for("Nodes")
    # The connections of the first node have no rates, and the management API is refused.
    page.browser.execute_script("""
        const send = fetch;
        window.fetch = async (url, options) => {
            if (url.includes("api/exchanges")) return new Response("", { status: 403 });
            const response = await send(url, options);
            const answer = await response.json();
            for (const it of answer.connections ?? []) {
                if (it.node_name === "node-0") it.received_bytes_per_second = it.sent_bytes_per_second = null;
            }
            return Response.json(answer, { status: response.status });
        };""")
    page.click("Routing")
    page.wait_for("?\t?\t0\t0", "tr[data-key=orders]")
    with connect(cluster.nodes[0], "old"), connect(cluster.nodes[1], "new"):
        for order, arrow in (("in", "↑"), ("-in", "↓")):
            page.open(f"/connections?search=amqp&sort={order}")
            page.wait_for(f"In {arrow}", "thead")
            assert re.search(r"new.*B/s.*old.*\?\t\?", page.text("tbody"), re.DOTALL)


def test_a_phone_shows_counts_without_scrolling_and_can_sort(cluster: Cluster, page: Dashboard) -> None:
    for queue in ("billing.invoices.europe", "jobs"):
        cluster.cli("queue", "declare", queue)
    cluster.cli("publish", "jobs", "--count=7", "--size=1")
    screen = {"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": True}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
    right_edge = """
        const cells = [...document.querySelectorAll("td")];
        return Math.max(...cells.map((cell) => cell.getBoundingClientRect().right))"""
    with connect(cluster.nodes[1], "importer"):
        for view, column, label, first in [
            ("/queues", "Ready", "Ready", "7"),
            ("/connections?search=amqp", "In", "Name", "importer"),
        ]:
            page.open(view)
            page.click(column)
            page.wait_for(f"{column} ↓", "thead")
            assert page.text(f"td[data-label={label}]") == first
            assert page.browser.execute_script(right_edge) <= screen["width"]


def test_the_sockets_of_the_page_are_listed_only_on_request(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs")
    page.open("/queues/jobs")
    page.wait_for("Bindings")
    with connect(cluster.nodes[1], "importer"):
        page.click("Connections")
        page.wait_for("such as those of this page")
        assert re.fullmatch(r"amqp\t(?!.*http).*", page.text("tbody"), re.DOTALL)
        page.browser.execute_script("window.source = new EventSource('api/v1/queues/jobs/events')")
        page.wait_for("http", "tbody")
        page.click("Show them")
        wait_for("the page's sockets", lambda: page.text("tbody").count("http") > 1)
