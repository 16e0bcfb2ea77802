"""A user who runs actions by keyboard, and checks the refusals of each on the way."""

import shlex
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from harness import check_layout, close_form, open_form, run_form, tab_to
from playwright.sync_api import Page, expect

# cleanup.py tries these actions, and actions.py all others.
CLEANUP = set(
    """backup-delete backup-gc node-drain node-uncordon snapshot-delete trash-empty trash-purge volume-create
    volume-delete""".split()
)


class User:
    def __init__(self, page: Page, urls: dict[str, str]) -> None:
        self.page = page
        self.base, self.token = urls["actions_url"].split("#token=")
        self.viewer_token = urls["url"].split("#token=")[1]
        self.tried: set[str] = set()
        self.plans: list[str] = []
        page.on("request", lambda request: self.plans.append(request.url) if "/actions/plan/" in request.url else None)

    def request(self, path: str, order: Any = None, token: str = "", **headers: str) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {token or self.token}", **headers}
        response = self.page.request.fetch(
            self.base + path, method="POST" if order else "GET", data=order, headers=headers
        )
        return response.status, response.json()

    def open(self, button: str, fields: dict[str, str], shown: str) -> dict[str, Any]:
        """Fills a form, waits for a plan that contains `shown`, and returns its action and values."""
        open_form(self.page, button, fields)
        expect(self.page.locator("#plan pre")).to_contain_text(shown)
        url = urlsplit(self.plans[-1])
        return {"action": url.path.split("/")[-1], "values": dict(parse_qsl(url.query))}

    def act(self, button: str, fields: dict[str, str], command: str, confirm: str = "", error: str = "") -> None:
        """Checks an action's command and refusals, and then runs it."""
        page = self.page
        order = {**self.open(button, fields, command), "command": command}
        self.tried.add(order["action"])
        confirmed = {**order, "confirm": confirm}
        before = self.request("actions/tasks")
        assert self.request("actions/tasks", confirmed, self.viewer_token)[0] == 403
        assert self.request("actions/tasks", confirmed, Origin="http://127.0.0.1:1")[0] == 403
        assert self.request("actions/tasks", {**confirmed, "command": "ashlar status"})[0] == 409
        if confirm:
            expect(page.locator("#plan .danger")).to_contain_text(confirm)
            assert self.request("actions/tasks", order)[0] == 409
            assert self.request("actions/tasks", {**order, "confirm": "other"})[0] == 409
            tab_to(page, page.locator("#confirm"))
            page.keyboard.insert_text(confirm[:-1])
            page.keyboard.press("Enter")
            expect(page.locator("#run")).to_be_disabled()
            page.keyboard.insert_text(confirm[-1])
        else:
            expect(page.locator("#confirm")).to_be_hidden()
        assert self.request("actions/tasks") == before
        check_layout(page, order["action"] if order["action"] in ("revert", "trash-empty") else "")
        state, report = run_form(page), page.inner_text("#task")
        assert state == ("failed" if error else "done") and error in report, report
        expect(page.locator("#task pre").first).to_have_text(command)
        check_layout(page)
        close_form(page)

    def kubectl(self, button: str, fields: dict[str, str], part: str, command: str) -> list[list[str]]:
        """Checks that an action is left to kubectl, and returns the words of its commands."""
        order = self.open(button, fields, part)
        expect(self.page.locator("#run")).to_be_hidden()
        status, body = self.request("actions/tasks", {**order, "command": command, "confirm": "pvc-1"})
        assert status == 409 and "Kubernetes owns" in body["error"], body
        lines = self.page.locator("#plan pre div").all_inner_texts()
        check_layout(self.page, "kubectl")
        close_form(self.page)
        return [shlex.split(line) for line in lines]
