"""Checks that values take effect in the rendered chart. Usage: chart_settings.py CHART KUBERNETES_VERSION"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

CHART, VERSION = sys.argv[1:]

Object = dict[str, Any]
Release = dict[tuple[str, str], Object]

problems: list[str] = []


def render(*settings: str, upgrade: bool = False, options: tuple[str, ...] = ()) -> Release:
    """The objects of a release, by kind and name."""
    command = ["helm", "template", "ashlar", CHART, "--kube-version", VERSION, *options]
    command += [f"--set={setting}" for setting in ("certificates.enabled=false", *settings)]
    command += ["--is-upgrade"] if upgrade else []
    text = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return {(d["kind"], d["metadata"]["name"]): d for d in yaml.safe_load_all(text) if d}


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        problems.append(f"{what}: {actual!r}, expected {expected!r}")


def pod(release: Release, kind: str, name: str) -> Object:
    spec: Object = release[kind, f"ashlar-{name}"]["spec"]["template"]["spec"]
    return spec


def check_hooks() -> None:
    # Argo CD runs pre-install and pre-upgrade hooks before it has created any other object.
    jobs = [job for (kind, _), job in render().items() if kind == "Job"]
    events = {e for job in jobs for e in job["metadata"]["annotations"]["helm.sh/hook"].split(",")}
    expect("hooks of an install", events, {"post-install", "post-upgrade", "pre-rollback", "pre-delete"})
    for force in False, True:
        release = render(f"upgrade.force={force}".lower(), f"uninstall.force={force}".lower(), upgrade=True)
        flag = ["--force"] if force else []
        for job, arguments in [
            ("pre-upgrade", ["upgrade", "--members=3", *flag]),
            ("pre-rollback", ["rollback", "--members=3"]),
            ("pre-delete", ["uninstall", *flag]),
        ]:
            expect(job, pod(release, "Job", job)["containers"][0]["args"][2:], ["preflight", *arguments])


def check_disks() -> None:
    release = render("storage.disks={/dev/a*,/dev/b}", "storage.exclude={/dev/a1}", "storage.resyncWaitSeconds=7200")
    storage = pod(release, "DaemonSet", "storage-default")
    selectors = ["--disk=/dev/a*", "--disk=/dev/b", "--exclude=/dev/a1"]
    expect("disk selectors", storage["initContainers"][0]["args"][-3:], selectors)
    later = [a for a in storage["containers"][0]["args"] if a.startswith(("--discover=", "--exclude="))]
    expect("disks that appear later", later, [s.replace("--disk=", "--discover=") for s in selectors])
    expect("resync wait", "--resync-wait=7200" in storage["containers"][0]["args"], True)


def check_threads() -> None:
    def flags(*settings: str) -> list[str]:
        release = render(*settings)
        pods = [pod(release, "DaemonSet", name) for name in ("storage-default", "nbd-client")]
        return [a for spec in pods for a in spec["containers"][0]["args"] if "threads" in a or "cache" in a]

    expect("automatic sizes", flags(), [])
    given = flags("storage.cacheMiBPerDisk=64", "storage.ioThreads=0", "nbdClient.threads=3", "nbdClient.ioThreads=2")
    expect("given sizes", given, ["--cache-mib=64", "--io-threads=0", "--threads=3", "--io-threads=2"])


def check_memory() -> None:
    large = ["sizing.disks=4", "sizing.stored=100Ti", "sizing.nodeMemory=256Gi"]
    groups = [f"groups[{n}].{key}=g{n}" for n in (0, 1) for key in ("name", "nodeSelector.group")]
    for settings, requests in [
        ([], ["512Mi"]),
        (large, [f"{4 * (128 + 1024) + 25600}Mi"]),
        ([*large, "cacheMiBPerDisk=64"], [f"{4 * (128 + 64) + 25600}Mi"]),
        ([*large, "resources.limits.memory=64Gi"], [f"{4 * (128 + 256) + 25600}Mi"]),
        ([*large, "resources.limits.memory=1.5G"], ["1430Mi"]),
        ([*large, "resources.limits.memory=1073741824"], ["1024Mi"]),
        ([*large, "resources.requests.memory=3Gi"], ["3Gi"]),
        (["resources.requests.memory=null", "resources.limits.memory=2Gi"], [None]),
        (["resources=null"], [None]),
        ([*groups, "sizing.disks=2", "groups[0].sizing.stored=2Ti"], ["1024Mi", "768Mi"]),
        ([*groups, "groups[0].resources.limits.memory=2Gi"], [None, "512Mi"]),
    ]:
        release = render(*(f"storage.{setting}" for setting in settings))
        sets = [o for (kind, name), o in release.items() if kind == "DaemonSet" and "-storage-" in name]
        resources = [o["spec"]["template"]["spec"]["containers"][0]["resources"] for o in sets]
        expect(f"memory with {settings}", [r.get("requests", {}).get("memory") for r in resources], requests)


def check_accounts() -> None:
    names = {"nbdClient": "nbd-client", "csiNode": "csi-node", "csiController": "csi-controller"}
    names |= {name: name for name in ("metadata", "storage", "hooks", "backup", "operator")}
    release = render(*(f"serviceAccounts.{key}.annotations.role={key}" for key in names))
    for key, name in names.items():
        expect(name, release["ServiceAccount", f"ashlar-{name}"]["metadata"].get("annotations"), {"role": key})


def check_network_policies() -> None:
    def egress_ports(*settings: str) -> set[int]:
        release = render("networkPolicies.enabled=true", "networkPolicies.nodeCIDRs={10.0.0.0/8}", *settings)
        rules = release["NetworkPolicy", "ashlar-csi-controller"]["spec"]["egress"]
        return {port["port"] for rule in rules if "to" not in rule for port in rule["ports"]}

    expect("default egress", egress_ports(), {53, 443, 6443})
    custom = egress_ports("networkPolicies.dnsPorts={5353}", "networkPolicies.apiServerPorts={16443}")
    expect("custom egress", custom, {5353, 16443})


def check_scheduling() -> None:
    release = render("nbdClient.nodeSelector.a=b", "csi.node.nodeSelector.c=d", "csi.preventPodSchedulingIfMissing=true")
    nodes = {"a": "b", "c": "d"}
    expect("nodes of the driver", pod(release, "DaemonSet", "csi-node")["nodeSelector"], nodes)
    expect("CSIDriver", release["CSIDriver", "csi.ashlar.io"]["spec"].get("preventPodSchedulingIfMissing"), True)
    capacities = [capacity for (kind, _), capacity in release.items() if kind == "CSIStorageCapacity"]
    covered = {c["storageClassName"]: c["nodeTopology"]["matchLabels"] for c in capacities}
    expect("static capacity", covered, {"ashlar": nodes, "ashlar-single": nodes})
    provisioner = pod(release, "Deployment", "csi-controller")["containers"][1]
    expect("capacity rate", "--kube-api-capacity-qps=50" in provisioner["args"], True)
    release = render("csi.storageCapacity=false", "seLinuxOptions=null")
    expect("capacity without tracking", any(kind == "CSIStorageCapacity" for kind, _ in release), False)
    expect("SELinux options set to null", "seLinuxOptions" in str(release), False)


def check_pod_failover() -> None:
    for settings, flags in [
        ((), ["--pod-failover"]),
        (("csi.shares.enabled=false",), ["--pod-failover", "--no-shares"]),
        (("csi.podFailover.enabled=false",), []),
    ]:
        release = render(*settings)
        arguments = pod(release, "Deployment", "csi-controller")["containers"][0]["args"]
        expect(f"flags with {settings}", [a for a in arguments if a in ("--pod-failover", "--no-shares")], flags)
        expect(f"role with {settings}", ("ClusterRole", "ashlar-pod-failover") in release, bool(flags))


def check_shares() -> None:
    expect("RWX by default", ("ConfigMap", "ashlar-share-server") in render(), True)
    expect("role without RWX", ("Role", "ashlar-shares") in render("csi.shares.enabled=false"), False)
    driver, _, probe, _ = pod(render("csi.node.healthPort=9999"), "DaemonSet", "csi-node")["containers"]
    expect("probed port", driver["livenessProbe"]["httpGet"]["port"], 9999)
    expect("served port", "--health-port=9999" in probe["args"], True)


def check_backups() -> None:
    def certificates(release: Release) -> list[str]:
        spec = pod(release, "Deployment", "backup")
        secrets = {v["name"]: v["secret"]["secretName"] for v in spec["volumes"] if "secret" in v}
        return [secrets[m["name"]] for c in spec["containers"] for m in c["volumeMounts"] if m["name"] in secrets]

    expect("worker by default", ("Deployment", "ashlar-backup") in render(), False)
    tls = ["backups.enabled=true", "certificates.enabled=true"]
    release = render(*tls, "certificates.source=certManager", "metadata.nodeSelector.a=b")
    expect("certificates", certificates(release), ["ashlar-tls-backup", "ashlar-tls-admin"])
    expect("issued", ("Certificate", "ashlar-tls-backup") in release, True)
    spec = pod(release, "Deployment", "backup")
    expect("inherited", (spec["nodeSelector"], spec["serviceAccountName"]), ({"a": "b"}, "ashlar-metadata"))
    tls += ["certificates.source=existing", "backups.toolbox.enabled=false"]
    tls += [f"certificates.existingSecrets.{r}={r}" for r in ("metadata", "node", "client", "controller", "admin")]
    expect("values without the role", certificates(render(*tls)), ["admin"])
    release = render(*tls, "certificates.existingSecrets.backup=own", "serviceAccounts.backup.create=true")
    expect("own certificate", certificates(release), ["own"])
    expect("own account", pod(release, "Deployment", "backup")["serviceAccountName"], "ashlar-backup")


def check_repository_volume() -> None:
    common = "backups.enabled=true,backups.repository=file:///mnt/backups/ashlar"
    for setting, source in (
        ("backups.nfs.server=nas,backups.nfs.path=/export", {"nfs": {"server": "nas", "path": "/export"}}),
        ("backups.claimName=nas", {"persistentVolumeClaim": {"claimName": "nas"}}),
    ):
        release = render(common, setting, "backups.nodeSelector.nfs=client")
        job = json.loads(release["ConfigMap", "ashlar-operator"]["data"]["config.json"])["revertJob"]
        for spec in pod(release, "Deployment", "backup"), job["spec"]["template"]["spec"]:
            expect(f"volume with {setting}", {"name": "repository", **source} in spec["volumes"], True)
            expect(f"nodes with {setting}", spec["nodeSelector"].get("nfs"), "client")
            mount = {"name": "repository", "mountPath": "/mnt/backups"}
            expect(f"mounts with {setting}", all(mount in c["volumeMounts"] for c in spec["containers"]), True)


def operator(*settings: str, upgrade: bool = False) -> Object:
    config: Object = json.loads(render(*settings, upgrade=upgrade)["ConfigMap", "ashlar-operator"]["data"]["config.json"])
    return config


def check_operator() -> None:
    # Argo CD renders these existing setups as installs. None may get disk files.
    group = "storage.groups[0].name=default,storage.groups[0].nodeSelector"
    for setting in "storage.disks={/dev/a}", f"{group}.disks=nvme", "storage.hostDisk.enabled=false":
        expect(f"disk files with {setting}", "hostDisk" in operator(setting), False)
    forced = ("storage.disks={/dev/a}", "storage.hostDisk.enabled=true", "storage.hostDisk.directory=/mnt/x")
    disk = operator(*forced)["hostDisk"]
    expect("forced disk files", (disk["always"], disk["path"]), (True, "/mnt/x/host-disk"))
    mounts = pod(render(*forced), "DaemonSet", "storage-default")["containers"][0]["volumeMounts"]
    expect("their directory", "/mnt/x" in [m["mountPath"] for m in mounts], True)
    expect("pool", [operator(*s)["pool"]["values"]["replicas"] for s in ((), ("pool.replicas=2",))], [None, 2])
    expect("guard", "guardPod" in operator("operator.drainGuard=false"), False)

    tls = "certificates.enabled=true"
    for settings, upgrade, is_on in [
        ((), False, True),
        ((), True, False),
        (("certificates.source=certManager",), False, False),
        (("certificates.hostDirectory=/etc/ashlar",), False, False),
        (("certificates.source=certManager", "certificates.perNode.enabled=true"), True, True),
    ]:
        actual = "nodeCertificates" in operator(tls, *settings, upgrade=upgrade)
        expect(f"node certificates with {settings}, upgrade {upgrade}", actual, is_on)


def check_node_flags() -> None:
    def arguments(name: str, *settings: str, upgrade: bool = False) -> list[str]:
        found: list[str] = pod(render(*settings, upgrade=upgrade), "DaemonSet", name)["containers"][0]["args"]
        return found

    for upgrade in False, True:
        expect(f"trim, upgrade {upgrade}", "--trim-interval=86400" in arguments("csi-node", upgrade=upgrade), not upgrade)
    expect("data network", "--data-network=10.1.0.0/16" in arguments("storage-default", "storage.network=10.1.0.0/16"), True)
    expect("share network", "--share-network=bond1" in arguments("nbd-client", "storage.network=bond1"), True)


def check_platforms() -> None:
    default = render()
    for file in Path(CHART, "platforms").glob("*.yaml"):
        release = render(options=(f"--values={file}",))
        expect(f"objects that {file.name} removes", default.keys() - release.keys(), set())
        for key in (key for key in default if key[0] == "StorageClass"):
            expect(f"{key} with {file.name}", release.get(key), default[key])


def check_default_class() -> None:
    release = render("defaultStorageClass=ashlar")
    key = "storageclass.kubernetes.io/is-default-class"
    classes = {name: o["metadata"]["annotations"][key] for (kind, name), o in release.items() if kind == "StorageClass"}
    expect("default classes", classes, {"ashlar": "true", "ashlar-single": "false", "ashlar-scratch": "false"})
    (claim,) = release["StatefulSet", "ashlar-metadata"]["spec"]["volumeClaimTemplates"]
    expect("the members' class", claim["spec"].get("storageClassName"), "")


def check_io_backend() -> None:
    mirroring = "mirroring.enabled=true,mirroring.peer=peer.invalid:7430,mirroring.linkSecretName=link"
    release = render("ioBackend=io-uring", "backups.enabled=true", mirroring)
    variable = json.dumps({"name": "ASHLAR_IO_BACKEND", "value": "io-uring"})
    forced = {name for (_, name), o in release.items() if variable in json.dumps(o)}
    expect("workloads with a forced back end", forced, {"ashlar-storage-default", "ashlar-nbd-client"})
    expect("objects without seccomp", [key for key, o in release.items() if "Unconfined" in json.dumps(o)], [])


def check_hold() -> None:
    plain, held = render(upgrade=True), render("upgrade.holdFeatureLevel=true", upgrade=True)
    # The hooks of an upgrade and of a rollback stay as they are.
    changed = [key for key in held if held[key] != plain.get(key)]
    expect("objects that the hold changes", changed, [("StatefulSet", "ashlar-metadata")])
    before, after = (pod(release, "StatefulSet", "metadata")["containers"][0] for release in (plain, held))
    expect("arguments, which an older image must know", after["args"], before["args"])
    expect("the hold", after["env"], [*before["env"], {"name": "ASHLAR_HOLD_FEATURE_LEVEL", "value": "true"}])


def check_overlay_networks() -> None:
    enabled = "networkPolicies.enabled=true,networkPolicies.nodeCIDRs={10.0.0.0/8},metadata.port=7000"
    release, cilium = render(enabled), ("CiliumNetworkPolicy", "ashlar-nodes")
    expect("a policy for an absent Cilium", cilium in release, False)
    expect("Helm owns the tunnel rules", "ingress" in release["NetworkPolicy", "ashlar-tunnels"]["spec"], False)
    config = json.loads(release["ConfigMap", "ashlar-operator"]["data"]["config.json"])
    expect("tunnel ports", config["tunnelPorts"], [7000, 2049])
    release = render(enabled, "openshift.enabled=true", options=("--api-versions=cilium.io/v2/CiliumNetworkPolicy",))
    (rule,) = release[cilium]["specs"][0]["ingress"]
    expect("Cilium's ports", [p["port"] for p in rule["toPorts"][0]["ports"]], ["7000", "2049"])
    (rule,) = release["NetworkPolicy", "ashlar-host-network"]["spec"]["ingress"]
    expect("OpenShift's ports", [p["port"] for p in rule["ports"]], [7000, 2049])


for check in (
    check_pod_failover, check_shares, check_hooks, check_disks, check_accounts, check_network_policies,
    check_scheduling, check_backups, check_threads, check_memory, check_operator, check_node_flags,
    check_platforms, check_default_class, check_io_backend, check_overlay_networks, check_repository_volume,
    check_hold,
):
    check()
for problem in problems:
    print(f"WRONG {problem}")
sys.exit(bool(problems))
