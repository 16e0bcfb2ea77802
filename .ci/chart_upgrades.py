"""Upgrades that the chart must refuse because of what is in the cluster. Usage: chart_upgrades.py CHART KUBERNETES_VERSION RENDERED.yaml

Helm looks at a small API server here, which has the DaemonSets of the rendering, each with three pods.
"""

import http.server
import json
import os
import pathlib
import subprocess
import sys
import threading

import yaml

CHART, VERSION, RENDERED = sys.argv[1:]
GROUPS = {
    "/api/v1": {"configmaps": "ConfigMap", "secrets": "Secret", "services": "Service", "persistentvolumeclaims": "PersistentVolumeClaim"},
    "/apis/apps/v1": {"daemonsets": "DaemonSet", "deployments": "Deployment", "statefulsets": "StatefulSet"},
    "/apis/storage.k8s.io/v1": {"csistoragecapacities": "CSIStorageCapacity"},
}
SCRIPTS = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ashlar-scripts"}, "data": {"storage.sh": "exit 0\n"}}
SHARE = {"metadata": {"name": "ashlar-share-a", "labels": {"csi.ashlar.io/share": "csi.ashlar.io"}}}

# What an upgrade says, and why it is refused; nothing: it is not.
WITHOUT_SHARES = [
    ("csi.shares.enabled=false", ""),
    ("storage.groups[0].name=default,storage.groups[0].nodeSelector.disks=nvme", "Give the group another name"),
    ("storage.groups[0].name=a,storage.groups[0].nodeSelector.zone=a", "--cascade=orphan"),
    ("nbdClient.stateDir=/data/nbd", "nbdClient.stateDir cannot change"),
    ("storage.dataDir=/data/daemon", "storage.dataDir cannot change"),
    ("metadata.members=5", ""),
    ("metadata.members=5,metadata.initialMembers=5", "initialMembers cannot change"),
    ("defaultStorageClass=ashlar", ""),
    ("defaultStorageClass=ashlar,metadata.members=5", "member 4 has no volume yet"),
    ("metadata.persistence.storageClassName=other", "delete statefulset ashlar-metadata --cascade=orphan"),
    ("fullnameOverride=stone", "fullnameOverride"),
]
WITH_SHARES = [
    ("csi.shares.enabled=true", ""),
    ("csi.shares.enabled=false", "RWX file systems are in use"),
]


def installed():
    for document in yaml.safe_load_all(pathlib.Path(RENDERED).read_text()):
        if document and document["kind"] == "DaemonSet":
            yield {**document, "status": {"currentNumberScheduled": 3}}


objects = {"secrets": [], "services": [], "csistoragecapacities": [], "daemonsets": list(installed())}
controller_arguments: list[str] = []
ca_labels: dict[str, str] = {}


class Api(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.split("?")[0]
        plural = path.rpartition("/")[2]
        code, answer = 404, {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}
        if path in GROUPS:
            resources = [{"name": n, "kind": k, "namespaced": True, "verbs": ["get", "list"]} for n, k in GROUPS[path].items()]
            group = path.removeprefix("/apis/").removeprefix("/api/")
            code, answer = 200, {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group, "resources": resources}
        elif path.endswith("/configmaps/ashlar-scripts"):
            code, answer = 200, SCRIPTS
        elif plural in {f"data-ashlar-metadata-{member}" for member in (1, 2, 3)}:
            code, answer = 200, {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {"volumeName": plural}}
        elif path.endswith("/secrets/ashlar-ca") and ca_labels:
            code, answer = 200, {"apiVersion": "v1", "kind": "Secret", "metadata": {"labels": ca_labels}}
        elif path.endswith("/deployments/ashlar-csi-controller"):
            template = {"spec": {"containers": [{"args": controller_arguments}, {"name": "sidecar"}]}}
            code, answer = 200, {"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": template}}
        elif path.endswith(("/statefulsets/ashlar-metadata", "/daemonsets/ashlar-csi-node", "/configmaps/ashlar-operator")):
            documents = (d for d in yaml.safe_load_all(pathlib.Path(RENDERED).read_text()) if d)
            code, answer = 200, next(d for d in documents if path.endswith(f"/{d['kind'].lower()}s/{d['metadata']['name']}"))
        elif plural in objects:
            group, kind = next((g, kinds[plural]) for g, kinds in GROUPS.items() if plural in kinds)
            version = group.removeprefix("/apis/").removeprefix("/api/")
            items = [{"kind": kind, "apiVersion": version, **o} for o in objects[plural]]
            code, answer = 200, {"kind": f"{kind}List", "apiVersion": version, "metadata": {}, "items": items}
        body = json.dumps(answer).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def upgrade(server, setting):
    command = ["helm", "template", "ashlar", CHART, "--namespace", "ashlar-system", "--kube-version", VERSION, "--is-upgrade"]
    command += ["--dry-run=server", f"--kube-apiserver=http://127.0.0.1:{server.server_port}", "--set"]
    # Keys take time to make.
    command += [f"certificates.enabled=false,{setting}"]
    environment = {**os.environ, "KUBECONFIG": os.devnull}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


def main():
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Api)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    problems = 0
    for services, upgrades in ([], WITHOUT_SHARES), ([SHARE], WITH_SHARES):
        objects["services"] = services
        for setting, why in upgrades:
            done = upgrade(server, setting)
            if bool(why) == (done.returncode == 0) or why not in done.stderr:
                print(f"WRONG {setting}: {done.stderr.strip() or 'accepted'}")
                problems += 1
    rendered = yaml.safe_load_all(upgrade(server, "csi.shares.enabled=true").stdout)
    if not any(d and d.get("data") == SCRIPTS["data"] for d in rendered):
        print("WRONG an upgrade deletes the scripts that the pods of an older release run")
        problems += 1
    objects["services"] = []
    if 'storageClassName: ""' in upgrade(server, "defaultStorageClass=ashlar").stdout:
        print("WRONG making Ashlar the default changes the members' immutable claim template")
        problems += 1
    kept = upgrade(server, "certificates.enabled=true").stdout
    for sign in "--trim-interval=", "name: first-certificate", "type: kubernetes.io/tls", '"trust":':
        if sign not in kept:
            print(f"WRONG an upgrade drops what the install turned on: {sign}")
            problems += 1
    for was_on, value, is_on in (False, "auto", False), (True, "auto", True), (False, "true", True), (True, "false", False):
        controller_arguments[:] = ["--pod-failover"] if was_on else []
        done = upgrade(server, f"csi.podFailover.enabled={value}")
        if done.returncode != 0 or ("- --pod-failover" in done.stdout) != is_on:
            print(f"WRONG csi.podFailover.enabled={value}, on before: {was_on}: {done.stderr.strip()}")
            problems += 1
    for label, is_refused in ("helm.sh/chart", True), ("app.kubernetes.io/name", False):
        ca_labels.clear()
        ca_labels[label] = "ashlar"
        done = upgrade(server, "certificates.enabled=true,certificates.source=job")
        if (done.returncode != 0, "from helm to job" in done.stderr) != (is_refused, is_refused):
            print(f"WRONG certificates.source=job, with a CA labeled {label}: {done.stderr.strip() or 'accepted'}")
            problems += 1
    sys.exit(bool(problems))


main()
