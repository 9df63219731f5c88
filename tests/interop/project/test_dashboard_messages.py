"""Messages, dead letters and traces in the dashboard."""

import json

import pika
from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import STACK_TRACE, Dashboard, counts, fail_one


def test_only_the_chosen_copies_change(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("exchange", "declare", "sales", "--kind=fanout")
    cluster.cli("queue", "declare", "shared")
    for queue in ("billing", "mailing"):
        cluster.cli("queue", "declare", queue, "--max-deliveries=1", "--dead-letter=shared")
        cluster.cli("bind", "sales", queue)
    for order in (8, 9, 10):
        cluster.cli("publish", "--exchange=sales", "--body=a")
        for queue in ("billing", "mailing"):
            fail_one(cluster, queue, f"order {order} failed")

    page.open("/queues/shared/messages")
    page.wait_for("order 8 failed")
    page.browser.find_element("css selector", "tbody input").click()
    page.click("Delete", "//main/div[last()]")
    page.confirm("Delete 1 message?", "Delete", "Done for 1 message.")
    page.open("/queues/shared/dead-letters")
    page.wait_for("order # failed")
    page.click("Redrive", "//tr[contains(., 'billing')]")
    page.confirm("Redrive 2 messages?", "Redrive", "Redrove 2 messages.")
    page.click("Delete", "//tr[contains(., 'mailing')]")
    page.wait_for("from mailing", "dialog")
    page.confirm("Delete 3 messages?", "Delete", "Done for 3 messages.")
    assert [counts(cluster, queue)["ready"] for queue in ("billing", "mailing", "shared")] == [2, 0, 0]


def test_all_includes_every_page(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "deep")
    cluster.cli("queue", "declare", "narrow", "--max-length=1", "--overflow=drop-head", "--dead-letter=deep")
    cluster.cli("publish", "deep", "--body=a", "--count=1100")
    cluster.cli("publish", "narrow", "--body=a", "--count=4201")

    page.open("/queues/deep/dead-letters")
    page.click("Redrive all")
    cluster.cli("queue", "update", "narrow", "--max-length=5000")
    page.confirm("Redrive 4,200 messages?", "Redrive", "Redrove 4,200 messages.")
    page.click("Undo", "//*[@id='notice']")
    page.wait_for("4,200 of 4,200", "#notice")
    cluster.cli("redrive", "deep")
    page.open("/queues/deep/messages")
    page.wait_for("Next page")
    page.browser.find_element("id", "select-all").click()
    page.browser.find_element("css selector", "tbody input").click()
    page.click("Delete", "//main/div[last()]")
    page.confirm("Delete 1,099 messages?", "Delete", "Done for 1,099 messages.")
    assert counts(cluster, "deep")["ready"] == 1


def test_amqp_properties_are_shown_and_traced(cluster: Cluster, page: Dashboard) -> None:
    with pika.BlockingConnection(pika.URLParameters(cluster.leader().url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("rejects", durable=True)
        target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "rejects"}
        channel.queue_declare("calls", durable=True, arguments=target)
        channel.basic_publish(
            "", "calls", b"", pika.BasicProperties(message_id="call-1", correlation_id="YQ==")
        )
        method = channel.basic_get("calls")[0]
        assert method
        assert method.delivery_tag
        channel.basic_reject(method.delivery_tag, requeue=False)

    page.open("/trace?id=call-1")
    page.click("rejects", "//ol")
    page.wait_for("x-death")
    page.wait_for("YQ==")
    properties = json.loads(cluster.cli("consume", "rejects", "--count=1", "--json"))["properties"]
    assert (properties["message_id"], properties["headers"]["x-death"][0]["queue"]) == ("call-1", "calls")
    for text in ("YQ==", "correlation_id=YQ==", "message_id = call-1"):
        page.open("/trace")
        page.wait_for("Paste")
        page.type("id", text, Keys.ENTER)
        page.wait_for("Acked")


def test_a_stack_trace_keeps_its_lines(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs", "--max-deliveries=1")
    message = json.loads(cluster.cli("publish", "jobs", "--body=x", "--json"))["message_ids"][0]
    fail_one(cluster, "jobs", STACK_TRACE)
    for view in ("/queues/jobs/dead-letters", f"/queues/jobs/messages/{message}", f"/trace?id={message}"):
        page.browser.get("about:blank")
        page.open(view)
        page.wait_for(STACK_TRACE)
