"""examples/chat in headless Chromium."""

import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from selenium.webdriver import Chrome, Keys

from harness.broker import HOST, is_listening
from harness.cluster import Cluster
from harness.paths import ROOT
from harness.process import Process, wait_for

CHAT = ROOT / "examples" / "chat"
HTML = "<img src=x onerror=document.body.remove()> <b>bold</b>"


class Page:
    def __init__(self, browser: Chrome, port: int, name: str) -> None:
        wait_for("the chat server", lambda: is_listening(port))
        browser.switch_to.new_window("tab")
        browser.get(f"http://{HOST}:{port}/")
        browser.find_element("id", "name").send_keys(name)
        self._browser = browser
        self._window = browser.current_window_handle

    def say(self, text: str) -> None:
        self._browser.switch_to.window(self._window)
        self._browser.find_element("id", "text").send_keys(text, Keys.ENTER)

    def wait_for(self, lines: list[str]) -> None:
        self._browser.switch_to.window(self._window)
        messages = self._browser.find_element("id", "messages")
        wait_for(f"the lines {lines}", lambda: sorted(messages.text.splitlines()) == sorted(lines))

    def close(self) -> None:
        self._browser.switch_to.window(self._window)
        self._browser.get("about:blank")


@pytest.mark.parametrize("via", ["amqp", "redis", "zeromq"])
def test_a_new_or_returning_page_sees_everything(
    cluster: Cluster, logs: Path, browser: Chrome, via: str
) -> None:
    with ExitStack() as stack:

        def start_server(node: int) -> Process:
            command = [sys.executable, "server.py", f"--via={via}", f"--port={8080 + node}", f"--node={node}"]
            return stack.enter_context(Process(command, logs / f"server-{node}.log", cwd=CHAT))

        def open_page(port: int, name: str) -> Page:
            page = Page(browser, port, name)
            stack.callback(page.close)
            return page

        # The first server's own node is the one that is killed.
        cluster.make_leader(cluster.nodes[0])
        servers = [start_server(node) for node in (0, 1)]
        wait_for("the stream's binding", lambda: '"chat"' in cluster.cli("exchange", "list", "--json"))
        first, second = open_page(8080, "first"), open_page(8081, "second")

        first.say(HTML)
        second.wait_for([f"first: {HTML}"])
        cluster.nodes[0].stop(signal.SIGKILL)
        second.say("the leader is gone")
        everything = [f"first: {HTML}", "second: the leader is gone"]
        first.wait_for(everything)

        servers[1].stop(signal.SIGKILL)
        first.say("so is a server")
        everything.append("first: so is a server")
        first.wait_for(everything)
        start_server(1)
        second.wait_for(everything)
        open_page(8081, "third").wait_for(everything)
