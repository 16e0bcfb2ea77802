"""Shared parts of the dashboard's browser tests: the CLI, a dashboard process and a keyboard user.

tests/tests/e2e/monitoring/dashboard/browser.rs starts the cluster and sets the environment.
"""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any

from playwright.sync_api import Locator, Page, ViewportSize, expect, sync_playwright

ASHLAR = os.environ["ASHLAR_BINARY"]
DESKTOP: ViewportSize = {"width": 1280, "height": 800}
PHONE: ViewportSize = {"width": 360, "height": 740}
TIMEOUT_MS = 90_000
TABS_MAX = 200
# The number of Tab presses from the focus to an element, or 1 if that is unknown.
TABS_TO = """target => {
  const scope = document.querySelector("dialog") ?? document;
  const all = [...scope.querySelectorAll("a, button, input, select, [tabindex]")];
  const stops = all.filter((e) => e.checkVisibility() && !e.disabled);
  const [from, to] = [stops.indexOf(document.activeElement), stops.indexOf(target)];
  return target === document.activeElement ? 0 : from >= 0 && to > from ? to - from : 1;
}"""
MARKUP = "<img src=x onerror=alert(1)>"
CLAIM = ["--label=csi.storage.k8s.io/pvc/namespace=shop", "--label=csi.storage.k8s.io/pvc/name=db"]


def ashlar(*words: str) -> Any:
    """Runs a command that must succeed, and returns its JSON."""
    done = subprocess.run([ASHLAR, "-o", "json", "--timeout=60", *words], stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout or "null")


def id_of(kind: str, name: str) -> str:
    return str(ashlar(kind, "show", name)["id"])


@contextmanager
def dashboard(*options: str) -> Iterator[dict[str, str]]:
    """Runs `ashlar dashboard`, and yields its URLs."""
    with subprocess.Popen([ASHLAR, "-o", "json", "dashboard", *options], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield json.loads("".join(takewhile(lambda line: line != "}\n", process.stdout)) + "}")
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
        finally:
            process.kill()


@contextmanager
def browser(viewport: ViewportSize) -> Iterator[Page]:
    """A page that must throw no exception, open no alert and load nothing from another host."""
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        options = ["--disable-gpu", "--disable-background-networking"]
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=options)
        page = chromium.new_page(viewport=viewport)
        page.set_default_timeout(TIMEOUT_MS)
        problems: list[str] = []
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("dialog", lambda dialog: problems.append(dialog.message))
        page.on("request", lambda request: None if "://127.0.0.1:" in request.url else problems.append(request.url))
        try:
            yield page
        except Exception:
            print(problems, page.inner_text("body"))
            raise
        assert not problems, problems


def check_layout(page: Page, screenshot: str = "") -> None:
    """Checks that nothing is wider than the window, and that no user's text became an element."""
    if screenshot:
        path = Path(os.environ["SCREENSHOT_DIR"], f"dashboard-{screenshot}.png")
        page.screenshot(path=path, full_page=page.locator("dialog").count() == 0)
    for element in page.locator("html, dialog").all():
        assert element.evaluate("e => e.scrollWidth <= e.clientWidth"), page.url
    assert page.locator("img").count() == 0


def go(page: Page, fragment: str) -> None:
    page.evaluate("fragment => { location.hash = fragment }", fragment)
    expect(page.locator("#view")).to_have_attribute("data-name", fragment)


def tab_to(page: Page, target: Locator) -> None:
    expect(target).to_be_visible()
    for _ in range(TABS_MAX):
        presses = target.evaluate(TABS_TO)
        if presses == 0:
            return
        for _ in range(presses):
            page.keyboard.press("Tab")
    raise AssertionError(f"Tab does not reach {target}")


def open_form(page: Page, button: str, fields: dict[str, str]) -> None:
    """Opens an action and types into its fields, by name. A space ticks a checkbox."""
    page.locator("#main").focus()
    tab_to(page, page.get_by_role("button", name=button, exact=True))
    page.keyboard.press("Enter")
    for name, value in fields.items():
        tab_to(page, page.locator(f"dialog [name={name}]"))
        if value == " ":
            page.keyboard.press("Space")
        else:
            page.keyboard.press("Control+A")
            page.keyboard.insert_text(value)


def run_form(page: Page) -> str:
    """Submits the form, waits for its task, and returns the task's state."""
    expect(page.locator("#run")).to_be_enabled()
    tab_to(page, page.locator("#run"))
    page.keyboard.press("Enter")
    state = page.locator("#task [role=status]")
    expect(state).not_to_have_text("running")
    return state.inner_text()


def close_form(page: Page) -> None:
    page.keyboard.press("Escape")
    expect(page.locator("dialog")).to_have_count(0)
