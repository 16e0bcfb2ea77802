"""The dashboard of 1,000 volumes: paging, search and an action, by keyboard."""

from concurrent.futures import ThreadPoolExecutor

from harness import (
    DESKTOP,
    PHONE,
    ashlar,
    browser,
    check_layout,
    dashboard,
    go,
    open_form,
    run_form,
    tab_to,
)
from playwright.sync_api import expect

VOLUMES = 1000


def create(number: int) -> None:
    ashlar("volume", "create", f"volume-{number:04}", "--size=4MiB", "--replicas=1")


def main() -> None:
    ashlar("pool", "create", "default")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(create, range(VOLUMES)))
    with dashboard("--allow-actions") as urls, browser(DESKTOP) as page:
        page.goto(urls["actions_url"])
        view = page.locator("#view")
        expect(view).to_contain_text("1,000 ok")
        go(page, "volumes")
        for first in range(1, VOLUMES, 50):
            expect(view).to_contain_text(f"Volumes {first:,} to {first + 49:,} of 1,000")
            expect(view.locator("tbody th").first).to_have_text(f"volume-{first - 1:04}")
            page.keyboard.press("n")
        expect(page.get_by_role("button", name="Next")).to_be_disabled()
        check_layout(page, "thousand")

        page.set_viewport_size(PHONE)
        for name in "events", "space", "nodes", "volumes":
            go(page, name)
            check_layout(page)
        page.keyboard.press("/")
        page.keyboard.type("0777")
        expect(view).to_contain_text("Volumes 1 to 1 of 1")
        tab_to(page, page.get_by_role("link", name="volume-0777"))
        page.keyboard.press("Enter")
        open_form(page, "Expand volume-0777", {"size": "8MiB"})
        assert run_form(page) == "done"
        assert ashlar("volume", "show", "volume-0777")["size_bytes"] == 8 << 20


main()
