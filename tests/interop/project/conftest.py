"""Fixtures of the project's own tests. Run them with `tests/interop/run`, which sets up their namespace."""

import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest
from selenium.webdriver import Chrome, ChromeOptions, ChromeService

from harness.cluster import Cluster, running_cluster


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
