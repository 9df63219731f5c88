"""Exchanges, bindings, users and tokens in the dashboard."""

import json
from pathlib import Path

import pika
import requests
from selenium.webdriver import Keys

from harness.cluster import Cluster
from harness.dashboard import HTML, Dashboard, counts
from harness.process import wait_for


def test_an_exchange_is_created_bound_published_to_and_deleted(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("queue", "declare", "jobs")
    page.open("/routing")
    page.click("New exchange")
    page.select("kind", "topic")
    page.type("name", "orders/eu", Keys.ENTER)
    page.click("New binding")
    page.type("routing_key", "order.#")
    page.type("name", "jobs", Keys.ENTER)
    page.wait_for("order.#", "#bindings")

    for result in ("Published", "it is a duplicate"):
        page.click("Publish")
        page.type("body", "hello")
        page.type("correlation_id", "request-7")
        page.type("routing_key", "refund", Keys.ENTER)
        page.wait_for("has no route", "dialog")
        page.type("dedup_id", "order-7")
        page.type("routing_key", "order.placed", Keys.ENTER)
        page.wait_for(result, "#notice")
    assert counts(cluster, "jobs")["ready"] == 1
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[0].url)) as connection:
        _, properties, body = connection.channel().basic_get("jobs")
    assert properties and (properties.correlation_id, body) == ("request-7", b"hello")

    page.click("orders/eu", "//table")
    page.wait_for("Exchange orders/eu")
    page.click("Delete")
    page.confirm("its 1 binding,", "Delete", "Deleted the exchange")
    assert "orders/eu" not in cluster.cli("exchange", "list")


def test_a_queue_shows_its_bindings_and_removes_only_one(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("vhost", "add", "shop")
    cluster.cli("exchange", "declare", "orders", "--kind=headers", "--vhost=shop")
    for queue in ("jobs", "other"):
        cluster.cli("queue", "declare", queue, "--vhost=shop")
        cluster.cli("bind", "orders", queue, f"--header=for={queue}", "--vhost=shop")
    page.open("/queues/jobs?vhost=shop")
    page.click("New binding")
    page.type("headers", "region=eu\nurgent")
    page.select("match", "any")
    page.click("Bind")
    page.click("Dismiss")
    page.click("Unbind", "//tr[contains(., 'urgent')]")
    page.confirm("region=eu or urgent", "Unbind", "The binding is removed.")
    wait_for("the row to go", lambda: "urgent" not in page.text("#bindings"))
    assert "for=jobs" in page.text("#bindings")
    assert "other" not in page.text("#bindings")


def test_passwords_roles_and_tokens_are_managed(cluster: Cluster, page: Dashboard) -> None:
    def status(user: str, secret: str) -> int:
        return requests.get(
            f"{cluster.nodes[0].web_url}/api/v1/users", auth=(user, secret), timeout=30
        ).status_code

    cluster.cli("user", "add", "root", "--role=admin", "--password=old")
    cluster.cli("user", "add", "robot", "--no-password")
    cluster.cli("auth", "enable")
    page.open("/users")
    page.type("name", "root")
    page.type("password", "old", Keys.ENTER)
    page.click("Change password", "//tr[td='root']")
    page.type("password", "new")
    page.type("repeated", "mew", Keys.ENTER)
    page.wait_for("differ", "dialog")
    page.type("repeated", "new", Keys.ENTER)
    page.wait_for("Changed the password", "#notice")
    assert (status("root", "old"), status("root", "new")) == (401, 200)

    page.click("New token")
    page.select("user", "robot")
    page.type("name", "deploy")
    page.type("ttl_ms", "90d", Keys.ENTER)
    token = wait_for("the secret", lambda: page.text(".secret"))
    assert status("robot", token) == 403
    page.click("Change role", "//tr[td='robot']")
    page.select("role", "admin")
    page.confirm("role of robot", "Save", "robot has the role admin.")
    assert status("robot", token) == 200
    page.click("Revoke", "//tr[td='deploy']")
    page.confirm("deploy of robot?", "Revoke", "Revoked the token")
    assert status("robot", token) == 401


def test_a_grant_replaces_no_permissions_and_edit_changes_them(cluster: Cluster, page: Dashboard) -> None:
    def patterns(listing: str) -> tuple[str, str]:
        rows = map(json.loads, cluster.cli("permission", listing, "--json").splitlines())
        return next((row["write"], row["read"]) for row in rows if row["user"] == "robot")

    cluster.cli("user", "add", "robot", "--no-password")
    page.open("/users")
    page.click("Grant", "//tr[td='robot']")
    cluster.cli("permission", "set", "robot", f"--read={HTML}")
    page.click("Grant", "//dialog")
    page.wait_for("Change them with Edit", "dialog")
    page.click("Cancel")
    assert patterns("list") == ("", HTML)

    page.click("Edit", "//tr[td='robot']")
    page.type("write", "^results$")
    page.confirm("Permissions of robot in /", "Save", "The permissions are saved.")
    assert patterns("list") == ("^results$", HTML)

    page.click("Revoke", "//tr[td='robot']")
    page.confirm("access of robot", "Revoke", "The permissions are revoked.")
    page.click("Grant", "//tr[td='robot']")
    page.confirm("Grant robot access", "Grant", "The permissions are saved.")
    assert patterns("list") == (".*", ".*")
    page.click("Dismiss")

    cluster.cli("permission", "set-topic", "robot", "orders", "--write=^eu", "--read=^us")
    page.click("Restrict topics", "//tr[td='robot']")
    page.type("exchange", "orders", Keys.ENTER)
    page.wait_for("Change them with Edit", "dialog")
    page.click("Cancel")
    page.click("Edit", "//tr[td='orders']")
    page.type("read", "^asia")
    page.confirm("robot on orders", "Save", "The topic permissions are saved.")
    assert patterns("list-topics") == ("^eu", "^asia")


def test_quotas_and_disabled_authentication_are_shown(cluster: Cluster, page: Dashboard) -> None:
    cluster.cli("vhost", "add", "shop")
    cluster.cli("user", "add", "root", "--role=admin", "--password=secret")
    cluster.cli("user", "add", "shop", "--role=monitor", "--password=secret")
    cluster.cli("quota", "set", "vhost", "shop", "--queues=1000", "--bytes=10GiB")
    cluster.cli("quota", "set", "user", "shop", "--connections=50", "--channels=0")
    page.open("/vhosts")
    page.wait_for("1,000 queues\n10 GiB", "tr[data-key=shop]")
    assert "unlimited" in page.text("tr[data-key='/']")
    page.click("authentication off", "//header")
    page.wait_for("50 connections per node\n0 channels per node", "tr[data-key=shop]")
    assert "unlimited" in page.text("tr[data-key=root]")

    page.click("Vhosts")
    page.wait_for("10 GiB")
    cluster.cli("auth", "enable")
    page.type("name", "shop")
    page.type("password", "secret", Keys.ENTER)
    page.wait_for("Consumers")
    assert "Quota" not in page.text("main")
    assert "authentication off" not in page.text("header")


def test_definitions_are_previewed_imported_and_exported(
    cluster: Cluster, page: Dashboard, logs: Path
) -> None:
    limit = 2**53 + 1
    queue = {"name": "jobs", "vhost": "/", "durable": True, "arguments": {"x-max-length-bytes": limit}}
    other = {"name": HTML, "vhost": "/", "durable": True, "arguments": {"x-queue-type": "other"}}
    page.open("/definitions")
    for name, text in [("broken.json", "{"), ("rabbit.json", json.dumps({"queues": [queue, other]}))]:
        (logs / name).write_text(text)
        wait_for("the form", lambda: page.browser.find_elements("name", "file"))[0].send_keys(
            str(logs / name)
        )
        page.click("Preview")
        page.wait_for("line 1" if name == "broken.json" else "The preview is ready", "#notice")
    for text in ("queues\t1\t0\t0\t1", HTML):
        page.wait_for(text, "#report")
    assert cluster.cli("queue", "list", "--json") == ""
    page.click("Import")
    page.confirm("Import rabbit.json?", "Import", "The import has skipped 1 definition.")

    page.browser.execute_cdp_cmd(
        "Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(logs)}
    )
    page.click("Download")
    wait_for("the file", (logs / "definitions.json").exists)
    [exported] = json.loads((logs / "definitions.json").read_text())["queues"]
    assert (exported["name"], exported["arguments"]["x-max-length-bytes"]) == ("jobs", limit)
