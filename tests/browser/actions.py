"""The actions that cleanup.py leaves, and their refusals, by keyboard at the width of a phone.

The arguments are the certificate directories of the admin `ann` and of a controller.
"""

import json
import os
import subprocess
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from harness import (
    ASHLAR,
    CLAIM,
    MARKUP,
    PHONE,
    ashlar,
    browser,
    dashboard,
    go,
    id_of,
    open_form,
    tab_to,
)
from playwright.sync_api import expect
from user import CLEANUP, User

REPOSITORY = f"file://{Path.cwd()}/repository"
AUDITED = """AcquireLock CreateSchedule CreateSnapshots CreateVolume DeleteSchedule ModifyVolume PauseSchedule
ResizeVolume RestoreVolume SetService StartScrubs UpdateSchedule"""
CONTENTS = {name: os.urandom(1 << 20) for name in ("one", "two")}


def contents(volume: str) -> bytes:
    ashlar("volume", "export", volume, "export.raw")
    data = Path("export.raw").read_bytes()
    Path("export.raw").unlink()
    return data


def check_data(user: User) -> None:
    go(user.page, "volume/two")
    one, two = id_of("volume", "one"), id_of("volume", "two")
    command = f"ashlar backup create --volume={two} --repository={REPOSITORY}"
    user.act("Back up two", {"repository": REPOSITORY}, command)
    backup = ashlar("backup", "list", f"--repository={REPOSITORY}")[0]["id"]

    go(user.page, "volume/one")
    user.act("Snapshot one", {"name": "monday"}, f"ashlar snapshot create {one} --name=monday")
    user.act("Snapshot one", {"name": MARKUP}, f"ashlar snapshot create {one} '--name={MARKUP}'", error="error:")
    monday = id_of("snapshot", "monday")
    command = f"ashlar backup restore {backup} --yes --into={one} --repository={REPOSITORY}"
    user.act("Restore over it one", {"backup": backup, "repository": REPOSITORY}, command, confirm="one")
    assert contents("one") == CONTENTS["two"]
    user.act("Clone monday", {"name": "old"}, f"ashlar volume create old --from-snapshot={monday}")
    assert contents("old") == CONTENTS["one"]
    user.act("Clone one", {"name": "copy"}, f"ashlar volume create copy --from-volume={one}")
    assert contents("copy") == CONTENTS["two"]
    user.act("Clone one", {"name": "--help"}, f"ashlar volume create --from-volume={one} -- --help", error="error:")
    user.act("Revert one monday", {}, f"ashlar snapshot revert {one} {monday} --yes", confirm="one")
    assert contents("one") == CONTENTS["one"]
    user.act("Scrub one", {}, f"ashlar scrub start {one} --wait")

    go(user.page, "backups")
    command = f"ashlar backup restore {backup} --volume=restored --repository={REPOSITORY}"
    user.act("Restore a backup", {"backup": backup, "name": "restored", "repository": REPOSITORY}, command)
    assert contents("restored") == CONTENTS["two"]

    ashlar("volume", "delete", "restored", "--yes")
    trashed = ashlar("trash", "list")[0]["id"]
    go(user.page, "trash")
    user.act("Restore restored", {"name": "back"}, f"ashlar trash restore {trashed} --name=back")
    assert contents("back") == CONTENTS["two"]


def check_settings(user: User) -> None:
    go(user.page, "volume/back")
    back, claimed = id_of("volume", "back"), id_of("volume", "pvc-1")
    user.act("Expand back", {"size": "8MiB"}, f"ashlar volume resize {back} 8MiB")
    user.act("Expand back", {"size": "4MiB"}, f"ashlar volume resize {back} 4MiB", error="error:")
    user.act("Limits back", {"write-iops": "500"}, f"ashlar volume set {back} --write-iops=500")
    user.act("Replicas back", {"replicas": "2"}, f"ashlar volume set {back} --replicas=2", confirm="back")
    expect(user.page.locator(".disk")).to_have_count(2)
    volume = ashlar("volume", "show", "back")
    assert (volume["size_bytes"], volume["limits"]["write_iops"]) == (8 << 20, 500), volume

    go(user.page, "volume/shop/db")
    [patch] = user.kubectl("Expand pvc-1", {"size": "20GiB"}, "20Gi", f"ashlar volume resize {claimed} 20GiB")
    assert patch[:6] == ["kubectl", "-n", "shop", "patch", "pvc", "db"]
    assert json.loads(patch[-1]) == {"spec": {"resources": {"requests": {"storage": "20Gi"}}}}
    user.kubectl("Replicas pvc-1", {"replicas": "2"}, '"replicas":"2"', f"ashlar volume set {claimed} --replicas=2")
    command = f"ashlar volume set {claimed} --read-bandwidth=100MiB/s"
    create, patch = user.kubectl("Limits pvc-1", {"read-bandwidth": "100MiB/s"}, "100Mi", command)
    created = json.loads(create[2])
    assert created["parameters"] == {"readBandwidth": "100Mi"}
    assert json.loads(patch[-1]) == {"spec": {"volumeAttributesClassName": created["metadata"]["name"]}}


def check_schedules(user: User) -> None:
    go(user.page, "schedules")
    fields = {"name": "leap", "cron": "0 3 29 2 *", "keep": "5", "volume": "one"}
    command = f"ashlar schedule create leap '--cron=0 3 29 2 *' --keep=5 --volume={id_of('volume', 'one')}"
    user.act("Create a schedule", fields, command)
    user.act("Edit leap", {"cron": "0 4 29 2 *"}, "ashlar schedule update leap '--cron=0 4 29 2 *'")
    expect(user.page.locator("#view")).to_contain_text("0 4 29 2 *")
    user.act("Edit leap", {"keep": "2"}, "ashlar schedule update leap --keep=2", confirm="leap")
    assert ashlar("schedule", "show", "leap")["keep"] == 2
    user.act("Pause leap", {}, "ashlar schedule pause leap")
    user.act("Resume leap", {}, "ashlar schedule resume leap")
    user.act("Delete leap", {}, "ashlar schedule delete leap --yes", confirm="leap")
    assert ashlar("schedule", "list") == []

    # The CSI driver gives a class's schedule to a new volume as this label.
    ashlar("volume", "create", "pvc-2", "--size=8MiB", "--label=csi.ashlar.io/snapshotSchedule=0 3 29 2 *;2;shop")
    expect(user.page.locator("#view")).to_contain_text("class-")
    name = ashlar("schedule", "list")[0]["name"]
    user.kubectl(f"Delete {name}", {}, "kubectl get storageclass", f"ashlar schedule delete {name} --yes")


def check_disks(user: User) -> None:
    go(user.page, "nodes")
    [old] = ashlar("disk", "list", "--node=node-1")
    path, disk = f"{Path.cwd()}/new.img", f"node-1:{old['path']}"
    command = f"ashlar disk add {path} --node={id_of('node', 'node-1')} --format --size=1GiB"
    user.act("Add a disk node-1", {"path": path, "format": " ", "size": "1GiB"}, command, confirm=path)
    user.act(f"Evacuate {disk}", {}, f"ashlar disk evacuate {old['id']} --wait")
    disks = ashlar("dashboard", "--print=nodes")["nodes"][0]["disks"]
    assert [d["path"] for d in disks if d["replicas"]] == [path], disks
    user.act(f"Uncordon {disk}", {}, f"ashlar disk uncordon {old['id']}")


def check_bundle(user: User) -> None:
    page = user.page
    go(page, "overview")
    user.act("Support bundle", {}, "ashlar support-bundle --to=ashlar-support.tar.zst")
    # The focus is back on the button, and keys work again.
    expect(page.get_by_role("button", name="Support bundle")).to_be_focused()
    page.keyboard.press("t")
    tab_to(page, page.get_by_role("button", name="Download"))
    with page.expect_download() as download:
        page.keyboard.press("Enter")
    names = subprocess.check_output(["tar", "--zstd", "-tf", download.value.path()], text=True)
    assert "volume-list" in names and "daemon-1" in names, names
    task = user.request("actions/tasks")[1]["tasks"][0]["id"]
    for path in "actions/tasks", f"actions/tasks/{task}/file":
        assert user.request(path, token=user.viewer_token)[0] == 403


def check_viewers(user: User) -> None:
    """The read-only URL shows the command, and bad requests are refused."""
    page = user.page
    page.goto(f"{user.base}#token={user.viewer_token}")
    expect(page.locator("#mode")).to_have_text("Read-only")
    go(page, "volume/one")
    open_form(page, "Revert one monday", {})
    expect(page.locator("#plan")).to_contain_text("this token is read-only")
    expect(page.locator("#run")).to_be_hidden()
    order = {"action": "scrub", "values": {"volume": "one"}, "command": "ashlar scrub start one --wait"}
    with dashboard() as other:
        base, token = other["url"].split("#token=")
        assert "actions_url" not in other
        response = page.request.post(base + "actions/tasks", data=order, headers={"Authorization": f"Bearer {token}"})
        assert response.status == 405
    for site in "cross-site", "same-site":
        assert user.request("actions/tasks", order, **{"Sec-Fetch-Site": site})[0] == 403
    assert user.request("actions/tasks", order, **{"Content-Type": "text/plain"})[0] == 415
    assert user.request("actions/tasks", order, token="0" * 32)[0] == 401
    for values in {}, {"volume": "one", "all": "true"}, {"volume": "one\ntwo"}:
        assert user.request("actions/tasks", {**order, "values": values})[0] == 400


def check_other_site(user: User) -> None:
    """A form of another origin reaches the server, which refuses it."""
    Path("site").mkdir()
    Path("site/index.html").write_text(f'<form method="post" action="{user.base}actions/tasks"><button>Go</button>')
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory="site")) as site:
        Thread(target=site.serve_forever, daemon=True).start()
        user.page.goto(f"http://127.0.0.1:{site.server_port}/")
        user.page.click("button")
        expect(user.page.locator("body")).to_contain_text("requests from other sites are refused")
        site.shutdown()


def main(admin: str, controller: str) -> None:
    refused = subprocess.run([ASHLAR, "dashboard", "--allow-actions", f"--tls-dir={controller}"], capture_output=True)
    assert refused.returncode == 2 and b"needs an admin certificate" in refused.stderr, refused
    ashlar("pool", "create", "default")
    ashlar("pool", "update", "default", "--trash-retention=1d")
    ashlar("volume", "create", "pvc-1", "--size=8MiB", *CLAIM)
    for name, data in CONTENTS.items():
        Path("import.raw").write_bytes(data)
        ashlar("volume", "import", name, "import.raw")
    with dashboard("--allow-actions", f"--tls-dir={admin}") as urls, browser(PHONE) as page:
        page.goto(urls["actions_url"])
        expect(page.locator("#mode")).to_have_text("Acting as admin/ann")
        user = User(page, urls)
        for check in check_data, check_settings, check_schedules, check_disks, check_bundle:
            check(user)
        assert user.tried == {form["action"] for form in user.request("actions")[1]["forms"]} - CLEANUP
        audited = {e["method"] for e in ashlar("dashboard", "--print=audit")["entries"] if e["name"] == "ann"}
        assert audited >= set(AUDITED.split()), audited
        check_viewers(user)
        check_other_site(user)


main(*sys.argv[1:])
