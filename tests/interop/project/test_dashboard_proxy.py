"""The dashboard behind nginx."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from selenium.webdriver import Chrome, ChromeOptions, ChromeService

from harness.broker import HOST
from harness.cluster import Cluster, running_cluster
from harness.dashboard import Dashboard
from harness.paths import ROOT
from harness.process import Process, wait_for

PORT = 8080
NODE = "http://127.0.0.1:7407"
DEFAULT = f"location / {{ proxy_pass {NODE}; }}"
HOST_WITHOUT_PORT = f"location / {{ proxy_pass {NODE}; proxy_set_header Host $host; }}"
SUB_PATH = f"location /quorate/ {{ proxy_pass {NODE}/; }}"
RECIPE = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs" / "http.md").read_text(), re.DOTALL)[0]


@pytest.fixture
def cluster(logs: Path) -> Iterator[Cluster]:
    """Open, because a request with `X-Forwarded-For`, as from the recipe, otherwise needs a login."""
    with running_cluster(logs, flags=["open"]) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def browser() -> Iterator[Chrome]:
    """It resolves all names to the proxy. Over plain HTTP, only `localhost` gets `Sec-Fetch-Site`."""
    options = ChromeOptions()
    for name in ("headless", "no-sandbox", "disable-dev-shm-usage", "no-proxy-server"):
        options.add_argument(f"--{name}")
    options.add_argument(f"--host-resolver-rules=MAP * {HOST}:{PORT}")
    with Chrome(options, ChromeService("/usr/bin/chromedriver")) as browser:
        yield browser


@contextmanager
def nginx(logs: Path, location: str) -> Iterator[None]:
    (logs / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}\n"
        f"http {{ access_log off; server {{ listen {HOST}:{PORT}; {location} }} }}"
    )
    with Process(["nginx", "-p", logs, "-c", "nginx.conf"], logs / "nginx.log"):
        wait_for("nginx", (logs / "nginx.pid").exists)
        yield


@pytest.mark.parametrize(
    ("location", "site", "queue", "result"),
    [
        pytest.param(DEFAULT, f"localhost:{PORT}", "eu/jobs", "was created", id="default"),
        pytest.param(DEFAULT, f"mq:{PORT}", "jobs", "was created", id="plain_http"),
        pytest.param(DEFAULT, "mq.test", "jobs", "--web-origin http://mq.test", id="unknown_name"),
        pytest.param(HOST_WITHOUT_PORT, f"mq:{PORT}", "jobs", "was created", id="host_without_port"),
        pytest.param(SUB_PATH, f"mq:{PORT}/quorate", "größe: 1+1", "was created", id="sub_path"),
        pytest.param(SUB_PATH, f"mq:{PORT}/quorate", "/jobs", "A proxy has changed", id="decoded_slash"),
        pytest.param(RECIPE, f"mq:{PORT}/quorate", "/jobs", "was created", id="recipe"),
    ],
)
def test_behind_nginx_it_works_or_says_why_not(
    cluster: Cluster, browser: Chrome, logs: Path, *, location: str, site: str, queue: str, result: str
) -> None:
    browser.get("about:blank")
    with nginx(logs, location):
        page = Dashboard(browser, f"http://{site}")
        page.open("/queues")
        page.click("New queue")
        page.type("name", queue)
        page.click("Create", "//dialog")
        page.wait_for(result, "body")
    queues = cluster.cli("queue", "list", "--json")
    assert f'"{queue}"' in queues if result == "was created" else not queues
