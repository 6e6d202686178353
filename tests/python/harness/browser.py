"""Headless Chromium for the console's tests and screenshots, driven by Playwright, and sample data.

The browser is the system's own, found on PATH or in the environment variable CHROMIUM.
"""

import contextlib
import itertools
import os
import re
import shutil
import subprocess
import time
import urllib.parse

import pytest
from playwright.sync_api import expect, sync_playwright

from harness import BINARY, ROOT, TIMEOUT_S

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium")
AXE = ROOT / "server/console/node_modules/axe-core/axe.min.js"
HOSTILE = "<img src=x onerror=alert(1)>'\""

expect.set_options(timeout=TIMEOUT_S * 1000)


def slow(test):
    """Marks a test of the slow suite, which also needs axe-core."""
    reason = "axe-core is missing; run npm ci in server/console/"
    return pytest.mark.slow(pytest.mark.skipif(not AXE.exists(), reason=reason)(test))


def write(server, lines, **parameters):
    status, _, body = server.request("/write", "\n".join(lines), precision="s", **parameters)
    assert status == 204, body


def sensor_lines(device, minutes=120, ago_s=0, spike_at=None):
    """Returns one line per minute of a repeating pattern, with an optional outlier."""
    start = int(time.time()) - ago_s - 60 * minutes
    tag = re.sub(r"([ ,=])", r"\\\1", device)
    return [
        f"sensor,device_id={tag} celsius={90 if i == spike_at else 20 + i % 5},count={i}i "
        f"{start + 60 * i}"
        for i in range(minutes)
    ]


@contextlib.contextmanager
def launch():
    """Yields a browser."""
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=CHROMIUM) as browser,
    ):
        yield browser


class Console:
    """The console of one node in a fresh browser profile. It records errors and requests."""

    def __init__(self, browser, url, width=1440, height=900, **options):
        self.url = url
        self.context = browser.new_context(viewport={"width": width, "height": height}, **options)
        self.context.set_default_timeout(TIMEOUT_S * 1000)
        self.page = self.context.new_page()
        self.errors, self.requests = [], []
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.on("dialog", lambda dialog: self.errors.append(f"dialog: {dialog.message}"))
        self.page.on("console", self._record_message)
        self.page.on("request", lambda request: self.requests.append(request.url))

    def _record_message(self, message):
        if message.type == "error":
            self.errors.append(message.text)

    def open(self, page="", **parameters):
        self.page.goto(f"{self.url}/#/{page}?{urllib.parse.urlencode(parameters)}")
        return self.page

    def sign_in(self, token):
        """Fills in the login form, and forgets the 401 that led to it."""
        field = self.page.get_by_label("Access token")
        field.fill(token)
        self.allow_errors("status of 401")
        field.press("Enter")

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True)

    def link(self, name):
        return self.page.get_by_role("link", name=name, exact=True)

    @property
    def editor(self):
        return self.page.get_by_role("textbox", name="SQL")

    def run(self, sql):
        self.editor.press("Control+a")
        self.page.keyboard.insert_text(sql)
        self.editor.press("Control+Enter")

    def wait_until_loaded(self):
        expect(self.page.locator("main")).to_be_visible()
        expect(self.page.locator(".spinner")).to_have_count(0)

    def assert_accessible(self):
        """Fails on a serious or critical finding of axe-core, in either theme."""
        self.wait_until_loaded()
        self.page.evaluate(AXE.read_text())
        for scheme in ("dark", "light"):
            self.page.emulate_media(color_scheme=scheme)
            expect(self.page.locator("html")).to_have_attribute("data-theme", scheme)
            violations = self.page.evaluate("axe.run().then((result) => result.violations)")
            findings = [
                (violation["id"], node["html"], node["failureSummary"])
                for violation in violations
                if violation["impact"] in ("serious", "critical")
                for node in violation["nodes"]
            ]
            assert not findings, (scheme, findings)

    def allow_errors(self, pattern):
        """Forgets the errors that match. Chromium logs one for every response that is not 2xx."""
        self.errors[:] = [error for error in self.errors if not re.search(pattern, error)]

    def close(self, allowed_origin=None):
        """Fails if the page logged an error, such as a CSP violation, or used another host."""
        errors, requests = list(self.errors), list(self.requests)
        self.context.close()
        assert not errors, errors
        origins = (self.url, allowed_origin or self.url)
        foreign = [url for url in requests if not url.removeprefix("blob:").startswith(origins)]
        assert not foreign, foreign


@contextlib.contextmanager
def demo_output(*arguments):
    """Runs `alluvium demo` and yields the URL of its console and its tokens, by their labels."""
    command = [BINARY, "demo", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            lines = itertools.takewhile(lambda line: "keeps writing" not in line, process.stdout)
            output = dict(re.findall(r"^  (\w+) +(\S+?)/?$", "".join(lines), re.MULTILINE))
            assert "console" in output, "the demo ended without printing the console's URL"
            yield output
        finally:
            process.terminate()
            process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0


@contextlib.contextmanager
def demo(*arguments):
    """Runs `alluvium demo` and yields the URL of its console, without the final slash."""
    with demo_output(*arguments) as output:
        yield output["console"]
