"""Restore points, the actions that free space, cancelled tasks and stale forms, by keyboard."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import (
    ASHLAR,
    CLAIM,
    DESKTOP,
    PHONE,
    ashlar,
    browser,
    check_layout,
    close_form,
    dashboard,
    go,
    id_of,
    tab_to,
)
from playwright.sync_api import Page, expect
from user import CLEANUP, User

MIB = 1 << 20


@contextmanager
def running(*command: str) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


def import_random(volume: str, size: int) -> None:
    Path("import.raw").write_bytes(os.urandom(size))
    ashlar("volume", "import", volume, "import.raw")


def prepare() -> str:
    """Leaves `monday` with 4 MiB of its own, and returns a backup of `db` from before it."""
    ashlar("pool", "create", "default")
    ashlar("pool", "update", "default", "--trash-retention=1d")
    ashlar("volume", "create", "pvc-1", "--size=8MiB", "--replicas=2", *CLAIM)
    ashlar("snapshot", "create", "pvc-1", "--name=owned", "--label=csi.ashlar.io/name=snapshot-1")
    import_random("db", 4 * MIB)
    backup: str = ashlar("backup", "create", "--volume=db")["id"]
    ashlar("snapshot", "delete", "--yes", *[snapshot["id"] for snapshot in ashlar("snapshot", "list", "db")])
    ashlar("snapshot", "create", "db", "--name=monday")
    import_random("other", 4 * MIB)
    other = ashlar("backup", "create", "--volume=other")["id"]
    ashlar("backup", "restore", other, "--into=db", "--yes")
    ashlar("volume", "set", "db", "--write-iops=500", "--read-bandwidth=100MiB/s")
    return backup


def press(page: Page, button: str) -> None:
    tab_to(page, page.get_by_role("button", name=button, exact=True))
    page.keyboard.press("Enter")


def screenshots(page: Page, name: str) -> None:
    for size, suffix in (DESKTOP, ""), (PHONE, "-phone"):
        page.set_viewport_size(size)
        check_layout(page, name + suffix)


def refuse(user: User, why: str, confirm: str = "") -> None:
    """Submits the open form, which must start no task."""
    page, before = user.page, user.request("actions/tasks")
    if confirm:
        page.fill("#confirm", confirm)
    press(page, "Run")
    expect(page.locator("dialog [role=alert]").last).to_contain_text(why)
    assert user.request("actions/tasks") == before
    close_form(page)


def check_points(user: User, backup: str) -> None:
    page = user.page
    go(page, "space")
    space = ashlar("dashboard", "--print=space")
    filled = page.locator(".parts rect").evaluate_all("all => all.reduce((sum, e) => sum + e.width.baseVal.value, 0)")
    assert 0 < filled < 2 * 100 * space["used_bytes"] / space["capacity_bytes"] < 100, (filled, space)
    screenshots(page, "space")

    go(page, "volume/db")
    points = page.locator("#points li")
    expect(points).to_contain_text(["Now", "Snapshot monday", f"Backup {backup}"])
    expect(points.nth(1)).to_contain_text("Alone holds 4 MiB (12 MiB with replicas)")
    expect(page.locator(".facts")).to_contain_text("Limits: 500 write IOPS, 100 MiB/s read")
    screenshots(page, "points")

    user.act("Delete monday", {}, f"ashlar snapshot delete {id_of('snapshot', 'monday')} --yes", confirm="monday")
    user.act(f"Delete {backup}", {}, f"ashlar backup delete {backup} --yes", confirm="db")
    expect(points).to_have_count(0)
    assert [kept["volume"] for kept in ashlar("backup", "list")] == ["other"]
    go(page, "backups")
    user.act("Free space", {}, "ashlar backup gc")

    go(page, "volume/shop/db")
    owned, volume = id_of("snapshot", "owned"), id_of("volume", "pvc-1")
    [find] = user.kubectl("Delete owned", {}, "volumesnapshotcontent", f"ashlar snapshot delete {owned} --yes")
    assert find[-2:] == ["grep", owned]
    guard, delete = user.kubectl("Delete pvc-1", {}, "delete pvc", f"ashlar volume delete {volume} --yes")
    assert guard[-2:] == [volume, "&&"] and delete == ["kubectl", "-n", "shop", "delete", "pvc", "db"]


def check_stale_forms(user: User) -> None:
    page = user.page
    go(page, "volume/db")
    user.open("Limits db", {"write-iops": "600"}, "--write-iops=600")
    expect(page.locator("[name=read-bandwidth]")).to_have_value("100MiB/s")
    ashlar("volume", "set", "db", "--write-iops=900")
    refuse(user, "write-iops changed from 500 to 900")

    ashlar("snapshot", "create", "db", "--name=twice")
    user.open("Delete twice", {}, "snapshot delete")
    ashlar("snapshot", "delete", "twice", "--yes")
    ashlar("snapshot", "create", "db", "--name=twice")
    refuse(user, "does not exist", confirm="twice")
    ashlar("snapshot", "delete", "twice", "--yes")

    user.open("Delete db", {}, "volume delete")
    expect(page.locator("#plan .danger")).to_contain_text("to the trash")
    ashlar("pool", "update", "default", "--trash-retention=0")
    refuse(user, "trash changed from on to off", confirm="db")
    ashlar("pool", "update", "default", "--trash-retention=1d")

    user.open("Expand db", {"size": "16MiB"}, "16MiB")
    ashlar("volume", "delete", "db", "--yes")
    ashlar("volume", "create", "db", "--size=8MiB")
    refuse(user, "volume db is trashed")

    create = ["schedule", "create", "leap", "--volume=db", "--cron=0 3 29 2 *", "--keep=5"]
    ashlar(*create)
    go(page, "schedules")
    user.open("Edit leap", {"cron": "0 4 29 2 *"}, "0 4 29 2 *")
    ashlar("schedule", "update", "leap", "--keep=50")
    refuse(user, "keep changed from 5 to 50")
    ashlar("schedule", "update", "leap", "--keep-for=daily=30d")
    expect(page.locator("#view")).to_contain_text("daily=30d")
    user.act("Edit leap", {"keep-for": "daily=7d"}, "ashlar schedule update leap --keep-for=daily=7d", confirm="leap")
    assert ashlar("schedule", "show", "leap")["keep_for"] == "daily=7d"
    user.open("Pause leap", {}, "pause leap")
    ashlar("schedule", "delete", "leap", "--yes")
    ashlar(*create)
    refuse(user, "does not exist")


def check_cancellation(user: User) -> None:
    """Three replicas on three nodes have nowhere to go, so the drain would wait for a day."""
    page, node = user.page, id_of("node", "node-3")
    go(page, "nodes")
    user.open("Drain node-3", {}, f"ashlar node drain {node} --wait")
    press(page, "Run")
    expect(page.locator("#task")).to_contain_text("waiting: volume")
    check_layout(page, "cancel")
    assert ashlar("node", "show", node)["service"] == "draining"
    cancel = f"actions/tasks/{user.request('actions/tasks')[1]['tasks'][0]['id']}/cancel"
    assert user.request(cancel, "{}", user.viewer_token)[0] == 403
    assert user.request(cancel, "{}", Origin="http://127.0.0.1:1")[0] == 403
    press(page, "Cancel the task")
    expect(page.locator("#task [role=status]")).to_have_text("cancelled")
    assert ashlar("node", "show", node)["service"] == "in-use"
    assert user.request(cancel, "{}")[0] == 409
    assert user.request("actions/tasks/999/cancel", "{}")[0] == 404
    close_form(page)


def check_trash(user: User) -> None:
    page = user.page
    go(page, "volumes")
    fields = {"name": "new", "size": "8MiB", "replicas": "2"}
    user.act("Create a volume", fields, "ashlar volume create new --size=8MiB --replicas=2")
    new = id_of("volume", "new")
    go(page, "volume/new")
    user.act("Delete new", {}, f"ashlar volume delete {new} --yes", confirm="new")
    expect(page.locator("#view")).to_have_attribute("data-name", "volumes")
    go(page, "trash")
    user.act("Purge new", {}, f"ashlar trash purge {new} --yes", confirm="new")

    [old] = ashlar("trash", "list")
    user.open("Empty the trash", {}, old["id"])
    db = id_of("volume", "db")
    ashlar("volume", "delete", db, "--yes")
    refuse(user, "changed", confirm="trash")
    user.act("Empty the trash", {}, f"ashlar trash purge --yes {db} {old['id']}", confirm="trash")
    assert ashlar("trash", "list") == []


def check_drain(user: User) -> None:
    ashlar("volume", "set", "other", "--replicas=2", "--skip-scrub")
    [busiest, *_] = sorted(ashlar("dashboard", "--print=nodes")["nodes"], key=lambda n: -n["disks"][0]["replicas"])
    name, node = busiest["name"], busiest["id"]
    go(user.page, "nodes")
    user.act(f"Drain {name}", {}, f"ashlar node drain {node} --wait")
    assert [n["disks"][0]["replicas"] for n in ashlar("dashboard", "--print=nodes")["nodes"] if n["id"] == node] == [0]
    screenshots(user.page, "nodes")
    user.act(f"Uncordon {name}", {}, f"ashlar node uncordon {node}")


def main() -> None:
    os.environ["ASHLAR_BACKUP_REPOSITORY"] = f"file://{Path.cwd()}/repository"
    with running(ASHLAR, "backup", "worker"), dashboard("--allow-actions") as urls, browser(PHONE) as page:
        backup = prepare()
        page.goto(urls["actions_url"])
        expect(page.locator("#mode")).to_contain_text("Acting as")
        user = User(page, urls)
        check_points(user, backup)
        for check in check_stale_forms, check_cancellation, check_trash, check_drain:
            check(user)
        assert user.tried == CLEANUP | {"schedule-update"}


main()
