"""Checks the chart and the manifest of a release. Usage: chart_release.py CHART KUBERNETES_VERSION"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml

CHART, VERSION = sys.argv[1:]
DAEMONS, NODE = "sha256:" + "1" * 64, "sha256:" + "2" * 64
WARNING = "where Ashlar publishes nothing"


def run(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def images(text):
    return set(re.findall(r"[\w.:/-]+/ashlar(?:-node)?[@:][\w.:]+", text))


def notes(chart, *settings):
    """Only an install shows them, so they are rendered as an object."""
    with tempfile.TemporaryDirectory() as work:
        run("cp", "-r", chart, work) if Path(chart).is_dir() else run("tar", "-C", work, "-xf", chart)
        templates = Path(work, "ashlar/templates")
        (templates / "notes.yaml").write_text('notes: {{ include "ashlar/templates/NOTES.txt" . | quote }}')
        return render(templates.parent, "--show-only=templates/notes.yaml", *settings)


def render(chart, *options):
    return run("helm", "template", "ashlar", chart, "--kube-version", VERSION, *options)


assert WARNING in notes(CHART)
assert WARNING not in notes(CHART, "--set=image.registry=example.org")
with tempfile.TemporaryDirectory() as output:
    run(sys.executable, "packaging/chart.py", CHART, output, "--daemons", DAEMONS, "--node", NODE)
    (chart,) = Path(output).glob("*.tgz")
    assert WARNING not in notes(chart)
    assert WARNING in notes(chart, "--set=image.node.tag=own")

    run(sys.executable, "packaging/chart.py", chart, output, "--registry", "example.org:5000/a")
    pinned = {f"example.org:5000/a/ashlar@{DAEMONS}", f"example.org:5000/a/ashlar-node@{NODE}"}
    assert images(render(chart)) == pinned, images(render(chart))
    assert "example.org:5000/a/ashlar:own" in images(render(chart, "--set=image.daemons.tag=own"))
    # `helm upgrade --reuse-values` must not carry the digests to the next release.
    assert DAEMONS not in run("helm", "show", "values", chart)

    manifest = chart.with_suffix(".yaml").read_text()
    assert images(manifest) == pinned, images(manifest)
    assert not re.search(r"^kind: Secret|PRIVATE KEY|LS0tLS1CRUdJ|helm.sh/hook", manifest, re.MULTILINE)

# Flux appends a digest to the version. The second version would end a truncated label with a dot.
for version in "1.2.3+0123456789ab", "1.2.3+" + "a." * 40 + "a":
    with tempfile.TemporaryDirectory() as output:
        run("helm", "package", CHART, "--version", version, "--app-version", version, "--destination", output)
        rendered = render(*Path(output).glob("*.tgz"), "--set=certificates.enabled=false")
        assert "1.2.3+" not in rendered
        for document in filter(None, yaml.safe_load_all(rendered)):
            for value in document["metadata"].get("labels", {}).values():
                assert re.fullmatch(r"[^\W_]([-\w.]{0,61}[^\W_])?", value), value

steps = yaml.safe_load(Path(".github/workflows/release.yml").read_text())["jobs"]["release"]["steps"]
(publish,) = (step["env"] for step in steps if "make publish" in step.get("run", ""))
assert publish["HELM_REGISTRY_CONFIG"] == publish["REGISTRY_AUTH_FILE"], "helm must read skopeo's login"
