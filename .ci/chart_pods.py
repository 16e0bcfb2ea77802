"""Runs the chart's metadata, storage, nbd-client, backup and hook pods with the real binaries, without a kubelet.

Usage: chart_pods.py DIRECTORY_OF_PROGRAMS RENDERED.yaml

Commands, arguments, variables, probes, users, mounts and certificates are exactly the rendered ones. Each of three
nodes is a network namespace, and each container has its own mount and PID namespaces and a read-only root. A node's
host paths, including /dev, are temporary directories: disks are files. Needs root.
"""

import base64
import fcntl
import http.client
import json
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]

NODES = (1, 2, 3)
LIMIT_SECONDS = 120
# Longer than a storage daemon takes to settle, so a gate that fails open would open within it.
HOLD_SECONDS = 5
DISK = "dev/nvme1n1"
EXCLUDED_DISK = "dev/nvme2n1"


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def address(node: int) -> str:
    return f"10.0.0.{node}"


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + LIMIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.25)


class Machine:
    """The release, and the nodes that it runs on."""

    def __init__(self, programs: Path, rendered: Path, work: Path) -> None:
        documents = [d for d in yaml.safe_load_all(rendered.read_text()) if d]
        self.objects: dict[tuple[str, str], Object] = {(d["kind"], d["metadata"]["name"]): d for d in documents}
        self.programs, self.work = programs, work
        shell("""mount -t tmpfs run /run
            ip link add br0 type bridge forward_delay 0
            ip addr add 10.0.0.254/24 dev br0
            ip link set br0 up""")
        for node in NODES:
            shell(f"""ip netns add node-{node}
                ip link add node-{node} type veth peer name eth0 netns node-{node}
                ip link set node-{node} master br0 up
                ip -n node-{node} addr add {address(node)}/24 dev eth0
                ip -n node-{node} link set eth0 up
                ip -n node-{node} link set lo up""")
            links = self.host_path(node, "dev/disk/by-id")
            links.mkdir(parents=True)
            for serial, disk in enumerate((DISK, EXCLUDED_DISK)):
                with self.host_path(node, disk).open("wb") as file:
                    file.truncate(256 << 20)
                (links / f"nvme-MODEL_{serial}").symlink_to(f"../../{Path(disk).name}")

    def host_path(self, node: int, path: str) -> Path:
        return self.work / f"node-{node}" / path.lstrip("/")

    def directory(self, name: str) -> Path:
        path = Path(tempfile.mkdtemp(prefix=f"{name}.", dir=self.work))
        path.chmod(0o755)
        return path


class Pod:
    """A pod of a workload on a node. Its init containers have run, and the container at `index` has started."""

    def __init__(self, machine: Machine, kind: str, workload: str, node: int, index: int = 0) -> None:
        self.machine, self.node, self.name = machine, node, f"ashlar-{workload}-{node}"
        self.workload = machine.objects[kind, f"ashlar-{workload}"]["spec"]
        spec = self.workload["template"]["spec"]
        claims = [{"hostPath": {"path": "/claim"}, **c["metadata"]} for c in self.workload.get("volumeClaimTemplates", [])]
        group = spec.get("securityContext", {}).get("fsGroup", 0)
        self.volumes = {volume["name"]: self.volume(volume, group) for volume in spec["volumes"] + claims}
        self.log = machine.directory(self.name) / "log"
        for container in spec.get("initContainers", []):
            assert self.start(container).wait(LIMIT_SECONDS) == 0, f"{self.name}: {container['name']} failed"
        self.container = spec["containers"][index]
        self.process = self.start(self.container)

    def volume(self, volume: Object, group: int) -> Path:
        if "hostPath" in volume:
            path = self.machine.host_path(self.node, volume["hostPath"]["path"])
            path.mkdir(parents=True, exist_ok=True)
            return path
        path = self.machine.directory(volume["name"])
        if "emptyDir" in volume:
            path.chmod(0o777)
        else:
            secret = self.machine.objects["Secret", volume["secret"]["secretName"]]
            for name, content in secret["data"].items():
                (path / name).write_bytes(base64.b64decode(content))
                (path / name).chmod(volume["secret"]["defaultMode"])
                os.chown(path / name, 0, group)
        return path

    def environment(self, container: Object) -> dict[str, str]:
        fields = {
            "status.podIP": address(self.node),
            "metadata.name": self.name,
            "spec.nodeName": f"node-{self.node}",
            "metadata.labels['apps.kubernetes.io/pod-index']": str(self.node),
            "metadata.labels['topology.kubernetes.io/zone']": "east" if self.node == 1 else "",
        }
        return {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"} | {
            e["name"]: e["value"] if "value" in e else fields[e["valueFrom"]["fieldRef"]["fieldPath"]]
            for e in container.get("env", [])
        }

    def enter(self, container: Object, root: Path, command: list[str]) -> list[str]:
        """The command line that runs `command` in `root`, with the container's user and variables."""
        security = container["securityContext"]
        user = f"--userspec={security['runAsUser']}:{security.get('runAsGroup', 0)}"
        variables = [f"{name}={value}" for name, value in self.environment(container).items()]
        return ["chroot", user, str(root), "/usr/bin/env", "-i", *variables, *command]

    def start(self, container: Object) -> subprocess.Popen[bytes]:
        self.root = root = self.machine.directory("root")
        for name in "etc", "proc", "dev", "lib":
            (root / name).mkdir()
        # Links, so that /lib/modules can be a mount point.
        for library in set(os.listdir("/lib")) - {"modules"}:
            (root / "lib" / library).symlink_to(f"/image-lib/{library}")
        names = (f"{address(n)} ashlar-metadata-{n}.ashlar-metadata.ashlar-system.svc\n" for n in NODES)
        (root / "etc/hosts").write_text("".join(names))
        image = [Path(name) for name in ("/usr", "/bin", "/lib64") if Path(name).exists()]
        mounts = [(path, str(path), True) for path in image]
        mounts += [(Path("/lib"), "/image-lib", True), (self.machine.programs, "/usr/local/bin", True)]
        mounts += [(self.volumes[m["name"]], m["mountPath"], m.get("readOnly", False)) for m in container["volumeMounts"]]
        steps = [["mount", "--bind", str(root), str(root)], ["mount", "-t", "proc", "proc", f"{root}/proc"]]
        for source, target, is_read_only in mounts:
            (root / target.lstrip("/")).mkdir(parents=True, exist_ok=True)
            steps.append(["mount", "--bind", "-o", "ro" if is_read_only else "rw", str(source), f"{root}{target}"])
        message = self.machine.directory("message") / "termination-log"
        message.touch()
        for file in Path("/dev/null"), Path("/dev/urandom"), message:
            steps += [["touch", f"{root}/dev/{file.name}"], ["mount", "--bind", str(file), f"{root}/dev/{file.name}"]]
        steps.append(["mount", "-o", "remount,bind,ro", str(root)])
        variables = self.environment(container)
        words = container["command"] + container.get("args", [])
        command = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], word) for word in words]
        steps.append(["exec", *self.enter(container, root, command)])
        isolated = ["nsenter", f"--net=/run/netns/node-{self.node}", "unshare", "--mount", "--pid", "--kill-child"]
        with self.log.open("ab") as log:
            return subprocess.Popen([*isolated, "sh", "-ec", "\n".join(map(shlex.join, steps))], stdout=log, stderr=log)

    def pid(self) -> int:
        """The container's first process, once it runs the container's command."""
        search = ["pgrep", "-P", str(self.process.pid), "-x", Path(self.container["command"][0]).name]

        def find() -> bytes:
            assert self.process.poll() is None, f"{self.name} has exited"
            return subprocess.run(search, stdout=subprocess.PIPE, check=False).stdout

        wait_until(f"{self.name} runs", find)
        return int(find())

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """As `kubectl exec`."""
        inside = ["nsenter", f"--target={self.pid()}", "--mount", "--net", "--pid"]
        inside += self.enter(self.container, self.root, list(command))
        return subprocess.run(inside, capture_output=True, text=True, check=False, timeout=LIMIT_SECONDS)

    def passes(self, kind: str) -> bool:
        probe = self.container[kind]
        if "exec" in probe:
            return self.execute(*probe["exec"]["command"]).returncode == 0
        self.pid()
        port = (probe.get("httpGet") or probe["tcpSocket"])["port"]
        port = {p["name"]: p["containerPort"] for p in self.container.get("ports", [])}.get(port, port)
        try:
            if "tcpSocket" in probe:
                socket.create_connection((address(self.node), port), timeout=5).close()
                return True
            connection = http.client.HTTPConnection(address(self.node), port, timeout=5)
            connection.request("GET", probe["httpGet"]["path"])
            return connection.getresponse().status == 200
        except OSError:
            return False

    def wait_ready(self) -> None:
        probes = [kind for kind in ("startupProbe", "livenessProbe", "readinessProbe") if kind in self.container]
        wait_until(f"{self.name} passes its probes", lambda: all(map(self.passes, probes)))

    def assert_stays_unready(self) -> None:
        wait_until(f"{self.name} is live", lambda: self.passes("livenessProbe"))
        deadline = time.monotonic() + HOLD_SECONDS
        while time.monotonic() < deadline:
            assert not self.passes("readinessProbe"), f"{self.name} is ready"
            time.sleep(0.5)

    def delete(self) -> None:
        os.kill(self.pid(), signal.SIGTERM)
        assert self.process.wait(LIMIT_SECONDS) == 0, f"{self.name} failed at SIGTERM"


def check_local_sockets(machine: Machine, storage: list[Pod], ashlar: Callable[..., Any]) -> None:
    """Serves a volume from node 1's client pod. It is an export, which needs no kernel module."""
    workload = machine.objects["DaemonSet", "ashlar-export"] = deepcopy(machine.objects["DaemonSet", "ashlar-nbd-client"])
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    container["command"][1:] = ["serve", "--volume=first", "--socket=/run/ashlar/first.sock"]
    container["args"] = [a for a in container["args"] if a.startswith(("--node=", "--local-sockets="))]
    daemon = machine.objects["DaemonSet", "ashlar-storage-default"]["spec"]["template"]["spec"]["containers"][0]
    run = machine.host_path(1, "/run/ashlar")

    def is_connected(selector: list[str]) -> bool:
        return bool(subprocess.check_output(["ss", "--net=node-1", "--no-header", *selector]))

    def transfer(*commands: str) -> None:
        command = ["qemu-io", "--format=raw", *(f"--cmd={c}" for c in commands), "nbd+unix:///first?socket=first.sock"]
        subprocess.run(command, cwd=run, stdout=subprocess.DEVNULL, check=True, timeout=LIMIT_SECONDS)

    # A rejected copy of node 2's disk would have this socket on node 1.
    (remote,) = machine.host_path(2, "/run/ashlar/disks").iterdir()
    with socket.socket(socket.AF_UNIX) as copy:
        # The full path may be too long for a socket.
        with chdir(run / "disks"):
            copy.bind(remote.name)
        copy.listen()
        ashlar("volume", "publish", "first", "--node=node-1")
        export = Pod(machine, "DaemonSet", "export", 1)
        wait_until("the volume is exported", (run / "first.sock").exists)
        transfer("write -P 1 0 1M")
        assert not select.select([copy], [], [], 0)[0], "the client connected to a copy of a remote disk"
    unix, tcp = ["--unix", "src", "/run/ashlar/disks/*"], ["--tcp", "dst", f"{address(1)}:7301"]
    wait_until("the client uses the unix socket", partial(is_connected, unix))

    # A restart, a rollback to a chart without the flag, which leaves a stale socket, and an upgrade.
    current = daemon["args"]
    released = [a for a in current if not a.startswith("--local-sockets=")]
    for pattern, (arguments, transport) in enumerate([(current, unix), (released, tcp), (current, unix)], start=1):
        storage[0].delete()
        daemon["args"] = arguments
        storage[0] = Pod(machine, "DaemonSet", "storage-default", 1)
        transfer(f"read -P {pattern} 0 1M", f"write -P {pattern + 1} 0 1M")
        storage[0].wait_ready()
        wait_until(f"the client reconnects with {transport[0]}", partial(is_connected, transport))
    export.delete()
    print("ok: a client reaches only its own node's disk by unix socket, across restarts and a rollback")


def check_release(machine: Machine) -> None:
    def hook(name: str) -> int:
        return Pod(machine, "Job", name, 1).process.wait(LIMIT_SECONDS)

    def ashlar(*arguments: str) -> Any:
        done = members[0].execute("ashlar", "--output=json", *arguments)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    # As in an install, nothing waits for the metadata cluster.
    storage = [Pod(machine, "DaemonSet", "storage-default", node) for node in NODES]
    client = Pod(machine, "DaemonSet", "nbd-client", 1)
    post_install = Pod(machine, "Job", "post-install", 1)
    storage[0].assert_stays_unready()
    members = [Pod(machine, "StatefulSet", "metadata", node) for node in NODES]
    for pod in *members, *storage, client:
        pod.wait_ready()
    assert post_install.process.wait(LIMIT_SECONDS) == 0
    assert [disk["path"] for disk in ashlar("disk", "list")] == [f"/{DISK}"] * 3
    with machine.host_path(1, EXCLUDED_DISK).open("rb") as excluded:
        assert not any(excluded.read(1 << 20))
    zones = {node["name"]: node["labels"].get("topology.kubernetes.io/zone") for node in ashlar("node", "list")}
    assert zones == {"node-1": "east", "node-2": None, "node-3": None}, zones
    print("ok: the pods of an install become ready, and the hook creates the pool")

    for name in "pre-upgrade", "pre-rollback", "pre-delete":
        assert hook(name) == 0, name
    ashlar("volume", "create", "first", "--size=16MiB", "--pool=main")
    refusal = Pod(machine, "Job", "pre-delete", 1)
    (final,) = refusal.workload["podFailurePolicy"]["rules"]
    assert refusal.process.wait(LIMIT_SECONDS) in final["onExitCodes"]["values"]
    assert "1 volumes exist" in refusal.log.read_text()
    print("ok: the hooks pass a healthy cluster, and refuse to uninstall one with volumes")

    worker, toolbox = (Pod(machine, "Deployment", "backup", 2, index) for index in (0, 1))
    worker.wait_ready()
    create = ["ashlar", "--output=json", "backup", "create", "--volume=first", "--to=file:///tmp/backups"]
    assert "the backup role" in worker.execute(*create).stderr
    backup = json.loads(toolbox.execute(*create).stdout)["id"]
    restore = ["ashlar", "backup", "restore", backup, "--volume=second", "--from=file:///tmp/backups"]
    # A restore is rejected until the new cluster has raised its feature level.
    wait_until("the toolbox restores the backup", lambda: toolbox.execute(*restore).returncode == 0)
    for pod in worker, toolbox:
        pod.delete()
    print("ok: the backup worker has only its own role, and the toolbox backs up and restores")

    successor = Pod(machine, "DaemonSet", "nbd-client", 1)
    successor.wait_ready()
    wait_until("the old client is in standby", lambda: "in standby" in client.log.read_text())
    client.wait_ready()
    successor.delete()
    wait_until("the old client serves again", lambda: client.execute("nbd-client", "list").returncode == 0)
    client.wait_ready()
    print("ok: an nbd-client pod hands over, and serves again when its successor is withdrawn")

    storage[0].delete()
    with machine.host_path(1, DISK).open("rb") as disk:
        fcntl.flock(disk, fcntl.LOCK_EX)
        storage[0] = Pod(machine, "DaemonSet", "storage-default", 1)
        storage[0].assert_stays_unready()
    storage[0].wait_ready()
    print("ok: a new storage pod is not ready while its disk is locked")

    check_local_sockets(machine, storage, ashlar)

    members[2].delete()
    assert hook("post-install") == 0
    Pod(machine, "StatefulSet", "metadata", 3).wait_ready()
    print("ok: a metadata pod restarts with its data, and the post-upgrade hook does not wait for it")


def main() -> int:
    programs, rendered = (Path(argument).resolve() for argument in sys.argv[1:3])
    if len(sys.argv) == 4:
        assert os.getpid() == 1, "the third argument is for internal use"
        check_release(Machine(programs, rendered, Path(sys.argv[3])))
        return 0
    # Every process, mount and network interface ends with these namespaces.
    isolated = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    with tempfile.TemporaryDirectory(prefix="pods.", dir=rendered.parent) as work:
        done = subprocess.run([*isolated, sys.executable, __file__, str(programs), str(rendered), work], check=False)
        if done.returncode != 0:
            for log in sorted(Path(work).glob("ashlar-*/log")):
                print(f"--- {log.parent.name}", *log.read_text().splitlines()[-15:], sep="\n")
    return done.returncode


sys.exit(main())
