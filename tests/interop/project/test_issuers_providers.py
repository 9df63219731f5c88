"""Logins with the tokens of two real providers, through a change of their keys."""

import json
import signal
from pathlib import Path

import pika
import pytest
from pika.exceptions import AMQPError
from selenium.webdriver import Chrome, ChromeOptions, ChromeService

from harness import providers
from harness.broker import HOST
from harness.cluster import Cluster, Node, binary
from harness.dashboard import Dashboard
from harness.process import HarnessError, Process, wait_for
from harness.providers import GLEWLWYD_AUDIENCE, GLEWLWYD_ISSUER, GLEWLWYD_SCOPES, PASSWORD

DASHBOARD = "http://localhost:7407/"


@pytest.fixture
def secured(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster.cli("user", "add", "root", "--role=admin", f"--password={PASSWORD}")
    cluster.cli("queue", "declare", "jobs")
    cluster.cli("auth", "enable")
    monkeypatch.setenv("QUORATE_USER", "root")
    monkeypatch.setenv("QUORATE_PASSWORD", PASSWORD)
    return cluster


def can_publish(node: Node, token: str) -> bool:
    login = pika.PlainCredentials("", token)
    try:
        with pika.BlockingConnection(
            pika.ConnectionParameters(HOST, node.amqp_port, credentials=login)
        ) as opened:
            channel = opened.channel()
            channel.confirm_delivery()
            channel.basic_publish("", "jobs", b"x")
    except AMQPError:
        return False
    return True


def add_glewlwyd(cluster: Cluster, provider: providers.Glewlwyd, *flags: str) -> None:
    where = [f"--url={GLEWLWYD_ISSUER}", f"--ca-file={provider.ca_file}", f"--audience={GLEWLWYD_AUDIENCE}"]
    added = json.loads(cluster.cli("issuer", "add", "corp", *where, "--scope-prefix=mq.", *flags, "--json"))
    assert added["fetch_error"] is None


def test_a_client_of_glewlwyd_logs_in_after_a_rotation_and_without_the_provider(
    secured: Cluster, logs: Path
) -> None:
    follower = secured.nodes[0]
    with providers.running_glewlwyd(logs, DASHBOARD) as provider:
        add_glewlwyd(secured, provider)
        old = provider.token()
        assert can_publish(follower, old)
        provider.rotate_key()
        new = provider.token()
        wait_for("the new key", lambda: can_publish(follower, new))
        assert not can_publish(follower, old)

    for node in secured.nodes:
        node.stop(signal.SIGKILL)
    secured.start(*secured.nodes)
    assert all(can_publish(node, new) for node in secured.nodes)
    wait_for("the finding", lambda: "cannot fetch the keys" in secured.cli("cluster", "status"))


def test_the_dashboard_signs_in_through_glewlwyd(secured: Cluster, logs: Path) -> None:
    options = ChromeOptions()
    for name in ("headless", "no-sandbox", "disable-dev-shm-usage", "no-proxy-server"):
        options.add_argument(f"--{name}")
    options.accept_insecure_certs = True
    scope = " ".join(["openid", *GLEWLWYD_SCOPES])
    with (
        providers.running_glewlwyd(logs, DASHBOARD) as provider,
        Chrome(options, ChromeService("/usr/bin/chromedriver")) as browser,
    ):
        # With `g_continue`, glewlwyd shows no page of its own to a user who has a session.
        parameters = [f"scope={scope}", f"resource={GLEWLWYD_AUDIENCE}", "g_continue="]
        flags = [f"--dashboard-parameter={parameter}" for parameter in parameters]
        add_glewlwyd(secured, provider, "--dashboard-client-id=dashboard", *flags)
        browser.get(f"{GLEWLWYD_ISSUER}/jwks")
        for method, path, body in [
            ("POST", "/api/auth/", {"username": "ann", "password": PASSWORD}),
            ("PUT", "/api/auth/grant/dashboard", {"scope": scope}),
        ]:
            request = {
                "method": method,
                "body": json.dumps(body),
                "headers": {"content-type": "application/json"},
            }
            assert browser.execute_script("return fetch(...arguments).then((it) => it.ok)", path, request)

        page = Dashboard(browser, DASHBOARD.rstrip("/"))
        browser.get(f"{DASHBOARD}?code=stolen&state=forged")
        page.wait_for("was not started in this tab")
        page.open("/queues")
        page.wait_for("Sign in with corp")
        browser.save_screenshot(str(logs / "login.png"))
        page.click("Sign in with corp")
        page.wait_for("jobs")
        page.wait_for("Log out", "header")
        assert browser.current_url == f"{DASHBOARD}#/queues"
        page.open("/users")
        page.wait_for("does not have the role admin")


def test_a_pod_logs_in_with_its_service_account_through_a_rotation(secured: Cluster, logs: Path) -> None:
    kubernetes = providers.Kubernetes(logs, providers.KUBERNETES_ISSUER)
    of_node, of_pod = Path(logs, "token-of-node"), Path(logs, "token-of-pod")
    secured.cli("user", "add", "worker", "--no-password")
    secured.cli("permission", "set", "worker", "--write=^jobs$", "--read=^jobs$")
    add = ["issuer", "add", "k8s", f"--url={providers.KUBERNETES_ISSUER}", "--audience=quorate"]
    add += [f"--ca-file={kubernetes.ca_file}", "--replace"]
    with kubernetes.running():
        with pytest.raises(HarnessError, match="403"):
            secured.cli(*add)
        of_node.write_text(kubernetes.token("quorate"))
        assert "keys: 1\n" in secured.cli(*add, f"--bearer-file={of_node}")
        secured.cli("issuer", "map", "k8s", "--claim=sub=system:serviceaccount:default:worker", "--as=worker")
        old = kubernetes.token("worker", "quorate")
        assert can_publish(secured.nodes[0], old)
        assert not can_publish(secured.nodes[0], kubernetes.token("other", "quorate"))
        assert not can_publish(secured.nodes[0], kubernetes.token("worker"))

    with kubernetes.running():
        of_node.write_text(kubernetes.token("quorate"))
        of_pod.write_text(kubernetes.token("worker", "quorate"))
        wait_for("the new key", lambda: can_publish(secured.nodes[0], of_pod.read_text()))
    assert not can_publish(secured.nodes[0], old)
    consume = [str(binary()), "consume", "jobs", "--count=2", f"--token-file={of_pod}"]
    with Process(consume, logs / "consume.log", {"QUORATE_USER": ""}) as worker:
        assert worker.wait(60) == 0, worker.output()
