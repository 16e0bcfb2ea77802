"""Every view of a member's dashboard, which is read-only, and the page while the cluster fails."""

import sys
from pathlib import Path

from harness import (
    CLAIM,
    DESKTOP,
    MARKUP,
    PHONE,
    ashlar,
    browser,
    check_layout,
    close_form,
    dashboard,
    go,
    id_of,
    open_form,
    run_form,
)
from playwright.sync_api import Page, expect

RUNBOOKS = Path(__file__).parents[2] / "docs/runbooks"
# A key, the view that it selects, and a part of that view.
VIEWS = [
    ("2", "volumes", "Volumes 1 to 3 of 3"),
    ("3", "nodes", "node-3"),
    ("4", "rebuilds", "Out-of-sync replicas"),
    ("5", "audit", "CreateVolume"),
    ("6", "snapshots", "monday"),
    ("7", "schedules", "file:///backups"),
    ("8", "backups", "Backups in the default repository"),
    ("9", "mirrors", "no mirror worker is running"),
    ("0", "trash", "mistake"),
    ("e", "events", "moved mistake to the trash"),
    ("s", "space", "Overhead"),
    ("t", "tasks", "read-only"),
    ("b", "runbooks", "AshlarPoolFull"),
    ("1", "overview", "Metadata members"),
]


def prepare() -> None:
    ashlar("pool", "create", "default")
    ashlar("pool", "update", "default", "--trash-retention=1d")
    for name, labels in [("data", []), ("logs", ["--label=note=a\u202eb"]), ("pvc-1", CLAIM), ("mistake", [])]:
        ashlar("volume", "create", name, "--size=8MiB", f"--label=team={MARKUP}", *labels)
    ashlar("volume", "delete", "mistake", "--yes")
    ashlar("snapshot", "create", "shop/db", "--name=monday")
    ashlar(
        "schedule", "create", "leap", "--volume=data", "--keep=1", "--backup-to=file:///backups", "--cron=0 3 29 2 *"
    )
    ashlar("mirror", "enable", "offsite", "--volume=logs")


def check_views(page: Page) -> None:
    view = page.locator("#view")
    for key, name, text in VIEWS:
        page.keyboard.press(key)
        expect(view).to_have_attribute("data-name", name)
        expect(view).to_contain_text(text)
        expect(page.locator("#views [aria-current]")).to_have_attribute("href", f"#{name}")
        expect(page.locator("#views [aria-current]")).to_be_visible()
        expect(page.locator("#groups [aria-current]")).to_have_count(1)
        for size in PHONE, DESKTOP:
            page.set_viewport_size(size)
            check_layout(page)

    go(page, "volumes")
    expect(view).to_contain_text(f"team={MARKUP}")
    expect(view).to_contain_text(r"note=a\u{202e}b")
    page.keyboard.press("/")
    page.keyboard.type("shop")
    expect(view).to_contain_text("Volumes 1 to 1 of 1")

    go(page, "volume/shop/db")
    for text in "Volume pvc-1", "Claim: shop/db", "Pods: Not reported", "Limits: None", "Snapshot monday":
        expect(view).to_contain_text(text)
    # Only `ashlar dashboard` asks the storage daemons.
    expect(view).to_contain_text("run ashlar volume space")
    expect(page.locator("nav [aria-current]")).to_have_text(["Volumes", "Volumes"])
    expect(page.locator(".node strong").filter(has_text="node-")).to_have_text(["node-1", "node-2", "node-3"])
    expect(page.locator(".timeline").last).to_contain_text("created volume pvc-1")
    expect(page.locator(".timeline").last).not_to_contain_text("mistake")
    check_layout(page, "volume")
    open_form(page, "Scrub pvc-1", {})
    expect(page.locator("#plan pre")).to_have_text(f"ashlar scrub start {id_of('volume', 'pvc-1')} --wait")
    expect(page.locator("#plan")).to_contain_text("this dashboard is read-only")
    expect(page.locator("#run")).to_be_hidden()
    close_form(page)

    go(page, "volume/nothing")
    expect(page.locator("#problem")).to_contain_text("does not exist")
    expect(view).to_be_empty()


def check_runbooks(page: Page) -> None:
    """Each runbook renders without Markdown that the page does not know."""
    leftovers = page.evaluate(
        """async (names) => {
          const { runbooks } = await import("./runbooks.js");
          const found = [];
          for (const name of names) {
            const [article] = await runbooks.alone(name);
            for (const code of article.querySelectorAll("code, pre")) code.remove();
            if (/[`*|]|\\]\\(|##/.test(article.textContent)) found.push(article.textContent);
          }
          return found;
        }""",
        [path.stem for path in RUNBOOKS.glob("*.md")],
    )
    assert leftovers == [], leftovers


def check_outage(page: Page, member_url: str) -> None:
    badge, view = page.locator("#health"), page.locator("#view")
    ashlar("dev", "kill", "daemon-2")
    go(page, "volume/data")
    expect(page.locator(".disk.bad")).to_contain_text("offline")
    go(page, "overview")
    page.get_by_role("link", name="AshlarNodeSilent").click()
    expect(page.locator("article h2")).to_have_text("AshlarNodeSilent")

    with dashboard("--timeout=2") as urls:
        page.goto(urls["url"].split("#")[0])
        expect(page.locator("#sign-in")).to_be_visible()
        expect(view).to_be_empty()
        page.keyboard.insert_text(urls["url"].split("=")[1])
        page.keyboard.press("Enter")
        expect(badge).to_contain_text("Degraded")
        # The test runs the member with the dashboard, so this leaves it alone.
        for process in ashlar("dev", "status")["processes"]:
            if process["name"].startswith("metadata") and process["condition"] == "running":
                ashlar("dev", "kill", process["name"])
        for url in urls["url"], member_url:
            page.goto(url)
            expect(badge).to_have_text("Impaired: no metadata leader")
            expect(view).to_contain_text("Last known state, ")
            expect(view.locator(".pill.bad").filter(has_text="unreachable").first).to_be_visible()
        check_layout(page, "no-leader")
        page.get_by_role("link", name="AshlarNoMetadataLeader").first.click()
        expect(view).to_contain_text("Restore quorum")
        go(page, "events")
        expect(view).to_contain_text("created volume")
        page.goto(urls["url"])
        expect(page.locator("#mode")).to_have_text("Read-only")
    expect(badge).to_have_text("Unreachable")

    with dashboard("--allow-actions", "--timeout=2") as urls:
        page.goto(urls["actions_url"])
        open_form(page, "Support bundle", {})
        assert run_form(page) == "done"


def main(member_url: str) -> None:
    prepare()
    with browser(DESKTOP) as page:
        page.goto(member_url)
        expect(page.locator("#view")).to_contain_text("Metadata members")
        check_views(page)
        check_runbooks(page)
        check_outage(page, member_url)


main(sys.argv[1])
