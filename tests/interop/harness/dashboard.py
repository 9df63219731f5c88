"""Drives the dashboard in a browser, for the tests in project/test_dashboard*.py."""

import json

from selenium.common import WebDriverException
from selenium.webdriver import Chrome, Keys
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.select import Select

from .cluster import Cluster
from .process import wait_for

HTML = "<img src=x onerror=document.body.remove()><b>bold</b>"
STACK_TRACE = """Traceback (most recent call last):
  File "/srv/app/billing/tasks.py", line 88, in generate_invoice
    pdf = renderer.render(template, order, timeout=settings.RENDER_TIMEOUT)
  File "/srv/app/.venv/lib/python3.11/site-packages/renderer/client.py", line 214, in render
    raise TimeoutError(url)
TimeoutError: the renderer did not answer"""


class Dashboard:
    def __init__(self, browser: Chrome, base: str) -> None:
        self.browser = browser
        self._base = base

    def open(self, view: str) -> None:
        self.browser.get(f"{self._base}/#{view}")

    def resize(self, width: int, height: int) -> None:
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)

    def text(self, selector: str) -> str:
        script = "return document.querySelector(arguments[0])?.innerText ?? ''"
        return str(self.browser.execute_script(script, selector))

    def wait_for(self, text: str, selector: str = "main") -> None:
        try:
            wait_for(repr(text), lambda: text in self.text(selector))
        except Exception as error:
            raise AssertionError(f"no {text!r} in {selector} of:\n{self.text('body')}") from error

    def click(self, text: str, within: str = "") -> None:
        """`within` is an XPath. An update may replace the element, so it is looked up until it is clicked."""
        wait_for(f"a click on {text!r}", lambda: self.try_click(text, within))

    def try_click(self, text: str, within: str = "") -> bool:
        try:
            target = self.browser.find_element("xpath", f"{within}//*[self::a or self::button][.='{text}']")
            # The driver does not scroll to an element that lies behind a sticky bar.
            self.browser.execute_script("arguments[0].scrollIntoView({ block: 'nearest' })", target)
            target.click()
        except WebDriverException:
            return False
        return True

    def type(self, name: str, *keys: str) -> None:
        self.field(name).send_keys(Keys.CONTROL, "a", Keys.NULL, *keys)

    def select(self, name: str, value: str) -> None:
        Select(self.field(name)).select_by_value(value)

    def field(self, name: str) -> WebElement:
        """Unfolds its group."""
        field = wait_for(f"the field {name}", lambda: self.browser.find_elements("name", name))[-1]
        self.browser.execute_script("arguments[0].closest('details')?.toggleAttribute('open', true)", field)
        return field

    def confirm(self, question: str, button: str, result: str) -> None:
        self.wait_for(question, "dialog")
        self.click(button, "//dialog")
        self.wait_for(result, "#notice")


class Network:
    """Records a loaded page's requests as `METHOD PATH?QUERY`, and delays their responses."""

    def __init__(self, page: Dashboard) -> None:
        self._run = page.browser.execute_script
        self._run("""
            const send = fetch;
            window.network = { sent: [], held: [], pattern: null };
            window.fetch = async (url, options) => {
                const request = `${options?.method ?? "GET"} ${url.split("api/v1/").at(-1)}`;
                network.sent.push(request);
                const response = await send(url, options);
                const text = await response.text();
                if (network.pattern && request.match(network.pattern))
                    await new Promise((release) => network.held.push({ request, release }));
                return new Response(text, response);
            };""")

    def hold(self, pattern: str | None) -> None:
        """Replaces the regular expression of the requests whose responses are held."""
        self._run("network.pattern = arguments[0]", pattern)

    def wait_until_held(self, text: str) -> None:
        script = "return network.held.some(({ request }) => request.includes(arguments[0]))"
        wait_for(f"a response to {text!r}", lambda: self._run(script, text))

    def release(self) -> None:
        self._run("network.pattern = null; for (const { release } of network.held.splice(0)) release()")

    def writes(self) -> list[str]:
        return [request for request in self._run("return network.sent") if not request.startswith("GET")]


def counts(cluster: Cluster, queue: str, vhost: str = "/") -> dict[str, int]:
    return dict(json.loads(cluster.cli("queue", "show", queue, f"--vhost={vhost}", "--json"))["counts"])


def fail_one(cluster: Cluster, queue: str, error: str) -> None:
    cluster.cli("consume", queue, "--count=1", "--prefetch=1", f"--exec=echo '{error}' >&2; exit 1")
