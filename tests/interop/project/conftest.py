"""Fixtures of the project's own tests. Run them with `tests/interop/run`, which sets up their namespace."""

import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest
from selenium.webdriver import Chrome, ChromeOptions, ChromeService

from harness import rabbitmq
from harness.cluster import Cluster, running_cluster
from harness.dashboard import Dashboard
from harness.management import Management


@pytest.fixture(scope="session", autouse=True)
def open_files_limit() -> None:
    """A thousand connections exceed the usual soft limit, here and in the nodes, which inherit it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


@pytest.fixture
def logs(request: pytest.FixtureRequest) -> Path:
    directory = Path(os.environ["INTEROP_LOGS"], request.node.name)
    directory.mkdir()
    return directory


@pytest.fixture
def cluster(logs: Path) -> Iterator[Cluster]:
    """Three nodes, of which the first is a follower."""
    with running_cluster(logs) as cluster:
        cluster.make_follower(cluster.nodes[0])
        yield cluster


@pytest.fixture(scope="module", params=["on_rabbitmq", "on_quorate"])
def api(request: pytest.FixtureRequest) -> Iterator[Management]:
    """An administrator of RabbitMQ, then one of a follower that enforces logins. A test must pass on both."""
    logs = Path(os.environ["INTEROP_LOGS"])
    if request.param == "on_rabbitmq":
        with rabbitmq.running_rabbitmq(rabbitmq.install(), logs, plugins=[rabbitmq.MANAGEMENT_PLUGIN]):
            yield Management().add_user("root", "administrator")
    else:
        with running_cluster(logs, management=True) as cluster:
            cluster.make_follower(cluster.nodes[0])
            root = Management().add_user("root", "administrator")
            cluster.cli("auth", "enable")
            yield root


@pytest.fixture(scope="module")
def browser() -> Iterator[Chrome]:
    options = ChromeOptions()
    for argument in (
        "--headless",
        "--no-sandbox",
        "--disable-dev-shm-usage",
        "--disable-background-networking",
    ):
        options.add_argument(argument)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    with Chrome(options, ChromeService("/usr/bin/chromedriver")) as browser:
        yield browser


@pytest.fixture
def page(cluster: Cluster, browser: Chrome) -> Iterator[Dashboard]:
    """Served by the first node. A script error or a policy violation fails the test."""
    browser.switch_to.new_window("tab")
    browser.set_window_size(1280, 900)
    yield Dashboard(browser, cluster.nodes[0].web_url)
    browser.get("about:blank")
    log = browser.execute("getLog", {"type": "browser"})["value"]
    assert [line for line in log if line["source"] != "network"] == []
