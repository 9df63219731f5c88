"""The rules and boards of deploy/monitoring, with a real Prometheus that scrapes three nodes under load."""

import json
import math
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from string import Template
from typing import Any

import pika
import requests

from harness import prometheus
from harness.broker import HOST
from harness.cluster import Cluster
from harness.paths import ROOT
from harness.process import Process, call, wait_for

CONFIG = ROOT / "deploy" / "monitoring" / "prometheus"
BOARDS = ROOT / "deploy" / "monitoring" / "grafana" / "dashboards"
PORT = 9090
TIMEOUT_S = 30
SLOW_FLUSH_S = 0.2
# Each vhost has a queue `jobs` with this many dead messages, to expose a query that mixes vhosts or nodes.
DEAD_COUNTS = {"/": 2, "shop": 3}
TROUBLED = ["paused", "stuck", "unread"]
STREAM = "visits"
DELAY_QUEUE = "wait"
FINDING_ALERTS = {"QuorateQueueFull", "QuorateConsumerStuck", "QuorateQueuePaused", "QuorateNoConsumer"}
LOSS_ALERTS = {"QuorateScheduleRefused", "QuorateScheduleUnroutable", "QuorateUnroutableMessages"}
ALERTS = FINDING_ALERTS | LOSS_ALERTS | {"QuorateReaderNearRetention"}
# A healthy cluster without TLS and standbys has no such series. The Rust tests check their names.
ABSENT = ("quorate_node_finding", "quorate_certificate_expiry_seconds", "quorate_standby_")


def test_promtool_accepts_the_configuration() -> None:
    call([prometheus.programs() / "promtool", "check", "config", CONFIG / "prometheus.yml"])


def test_every_alert_fires_and_is_quiet_in_the_rule_tests() -> None:
    call([prometheus.programs() / "promtool", "test", "rules", CONFIG / "rules.test.yml"])
    tests = (CONFIG / "rules.test.yml").read_text()
    alerts = set(re.findall(r"- alert: (\w+)", (CONFIG / "rules.yml").read_text()))
    assert set(re.findall(r"alertname: (\w+)\s+eval_time: \w+\s+exp_alerts:", tests)) == alerts
    assert set(re.findall(r"{ alertname: (\w+), eval_time: \w+ }", tests)) == alerts


def test_every_query_returns_data_before_and_after_a_leader_change(
    cluster: Cluster, logs: Path, tmp_path: Path
) -> None:
    fill(cluster)
    with troubled_queues(cluster), running_prometheus(cluster, logs, tmp_path):
        check_boards(cluster)
        wait_for_alerts(ALERTS)
        check_rules()

        killed = cluster.leader()
        cluster.kill_leader(spare=cluster.nodes[0])
        leader = f"{HOST}:{cluster.leader().client_port + 80}"
        wait_for("the new source", lambda: values(f'quorate:queue_source{{instance="{leader}"}}'), TIMEOUT_S)
        check_boards(cluster)
        wait_for_alerts({"QuorateNodeDown", "QuorateShardDegraded", *ALERTS})
        check_rules()
        assert len(values("quorate_follower_lag_entries")) == 2
        assert values(f'quorate_follower_lag_entries{{node="{killed.name}"}} > 0')


def fill(cluster: Cluster) -> None:
    """Leaves dead, leased and ready messages in each vhost."""
    cluster.cli("vhost", "add", "shop")
    cluster.cli("placement", "create", "unused")
    for vhost, dead_count in DEAD_COUNTS.items():
        option = f"--vhost={vhost}"
        cluster.cli(
            "queue", "declare", "jobs", "--lease=10m", "--rate-limit=5000/s", "--max-leased=500", option
        )
        cluster.cli("exchange", "declare", "orders", "--kind=fanout", option)
        cluster.cli("bind", "orders", "jobs", option)
        cluster.cli("publish", "jobs", "--count=20", "--size=100", option)
        tokens = [json.loads(cluster.cli("lease", "jobs", "--json", option))["token"] for _ in range(4)]
        for token in tokens[:dead_count]:
            cluster.cli("dead-letter", token, option)


@contextmanager
def troubled_queues(cluster: Cluster) -> Iterator[None]:
    """Causes each finding that has an alert. A delay queue has none."""
    for queue in TROUBLED:
        cluster.cli("queue", "declare", queue, "--lease=1s", "--max-ready=2")
        cluster.cli("publish", queue, "--count=2")
    cluster.cli("queue", "pause", "paused")
    cluster.cli("cron", "add", "poll", "--queue=unread", "--every=1s", "--body=x")
    cluster.cli("exchange", "declare", "unbound", "--kind=fanout")
    unbound = ("--exchange=unbound", "--allow-unroutable")
    cluster.cli("cron", "add", "digest", *unbound, "--every=200ms", "--body=x")
    cluster.cli("queue", "declare", STREAM, "--type=stream", "--max-age=1s")
    cluster.cli("reader", "reset", STREAM, "billing", "--to=first")
    cluster.cli("publish", STREAM, "--count=2")
    cluster.cli("queue", "declare", DELAY_QUEUE, "--message-ttl=1h", "--dead-letter=jobs")
    cluster.cli("publish", DELAY_QUEUE, "--body=x")
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[0].url)) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=10)
        for queue in ("stuck", STREAM):
            channel.basic_consume(queue, lambda *_: None)
        yield


def work(cluster: Cluster) -> None:
    for vhost in DEAD_COUNTS:
        cluster.cli("publish", "--exchange=orders", "--count=50", "--size=100", f"--vhost={vhost}")
        cluster.cli("consume", "jobs", "--count=50", f"--vhost={vhost}")


@contextmanager
def running_prometheus(cluster: Cluster, logs: Path, directory: Path) -> Iterator[None]:
    """With the shipped configuration, apart from the addresses and shorter intervals."""
    config = (CONFIG / "prometheus.yml").read_text().replace("_interval: 5s", "_interval: 500ms")
    for number, node in enumerate(cluster.nodes, start=1):
        config = config.replace(f"quorate-{number}:7480", f"{HOST}:{node.client_port + 80}")
    (directory / "prometheus.yml").write_text(config)
    shutil.copy(CONFIG / "rules.yml", directory)
    command = [str(prometheus.programs() / "prometheus"), f"--web.listen-address={HOST}:{PORT}"]
    command += [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/data"]
    with Process(command, logs / "prometheus.log") as process:
        wait_for("Prometheus", lambda: "Server is ready" in process.output(), TIMEOUT_S)
        wait_for("three scrapes", lambda: values("up") == [1, 1, 1], TIMEOUT_S)
        yield


def check_boards(cluster: Cluster) -> None:
    boards = {path.stem: json.loads(path.read_text()) for path in BOARDS.glob("*.json")}
    queries = {
        (name, panel["title"], target["refId"], vhost): expand(target["expr"], vhost)
        for name, board in boards.items()
        for panel in board["panels"]
        for target in panel["targets"]
        for vhost in DEAD_COUNTS
    }
    without_data = set(queries.values())

    def all_have_data() -> bool:
        work(cluster)
        without_data.difference_update([query for query in without_data if values(query)])
        return not without_data

    try:
        wait_for("data for every query", all_have_data, TIMEOUT_S)
    finally:
        print(*sorted(without_data), sep="\n")

    for vhost, dead_count in DEAD_COUNTS.items():
        assert values(queries["queue", "Dead", "A", vhost]) == [dead_count]
        options = {
            variable["name"]: label_values(expand(variable["query"], vhost))
            for board in boards.values()
            for variable in board["templating"]["list"]
        }
        others = [*TROUBLED, STREAM, DELAY_QUEUE] if vhost == "/" else []
        assert options == {"vhost": list(DEAD_COUNTS), "queue": ["jobs", *others]}
    assert values(queries["cluster", "Queues", "A", "/"]) == [len(DEAD_COUNTS) + len(TROUBLED) + 2]
    wait_for("one leader", lambda: values(queries["cluster", "Leaders", "A", "/"]) == [1], TIMEOUT_S)


def check_rules() -> None:
    """A quiet alert returns nothing, and so would one with a wrong name in it: each selector needs data."""
    for group in api("rules")["groups"]:
        for rule in group["rules"]:
            assert rule["health"] == "ok", rule
            assert values(rule["query"]) or rule["type"] == "alerting", rule
            selectors = re.findall(r"\b(?:quorate[_:][\w:]+|up\b)(?:{.*?})?", rule["query"])
            assert selectors, rule
            for selector in (selector for selector in selectors if not selector.startswith(ABSENT)):
                wait_for(f"data for {selector} of {rule['name']}", partial(values, selector), TIMEOUT_S)


def wait_for_alerts(names: set[str]) -> None:
    """Waits until exactly these alerts are pending or firing."""
    wait_for(f"the alerts to be {sorted(names)}", lambda: active_alerts() == names, TIMEOUT_S)


def active_alerts() -> set[str]:
    """Without the alerts that the machine's disk has caused. A slow disk must show in the flush times."""
    names = set()
    for labels in (alert["labels"] for alert in api("alerts")["alerts"]):
        slow_flush = f'quorate_log_flush_max_seconds{{instance="{labels.get("instance")}"}} >= {SLOW_FLUSH_S}'
        if labels["alertname"] != "QuorateSlowDisk" or not values(slow_flush):
            names.add(labels["alertname"])
    return names - {"QuorateDiskFilling"}


def expand(query: str, vhost: str) -> str:
    """Replaces the variables, as Grafana does."""
    return Template(query).substitute(vhost=vhost, queue="jobs", __rate_interval="3s", __range="5m")


def label_values(query: str) -> list[str]:
    """Makes the request that Grafana makes for a variable's `label_values(selector, label)`."""
    match = re.fullmatch(r"label_values\((.+), (\w+)\)", query)
    assert match, query
    return sorted(api(f"label/{match[2]}/values", {"match[]": match[1]}))


def values(query: str) -> list[float]:
    """Leaves out NaN, which is the quantile of a histogram without observations."""
    numbers = (float(series["value"][1]) for series in api("query", {"query": query})["result"])
    return [number for number in numbers if not math.isnan(number)]


def api(path: str, parameters: dict[str, str] | None = None) -> Any:  # noqa: ANN401
    response = requests.get(f"http://{HOST}:{PORT}/api/v1/{path}", parameters, timeout=TIMEOUT_S)
    assert response.ok, f"{parameters}: {response.text}"
    return response.json()["data"]
