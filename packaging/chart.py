#!/usr/bin/env python3
"""Package the chart with its images pinned by digest, and render the plain manifest from it."""

import argparse
import re
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import yaml

NAMESPACE = "ashlar-system"
# The oldest supported version.
KUBERNETES = "1.31.0"
# Without Helm, nothing could run the checks before an upgrade or an uninstall.
MANIFEST_VALUES = "certificates.source=job,upgrade.check=false,uninstall.check=false"
# Jobs cannot change, so they must be gone before the next release is applied.
JOB_TTL_SECONDS = 600

Object = dict[str, Any]


def helm(*arguments: object) -> str:
    return subprocess.run(["helm", *map(str, arguments)], stdout=subprocess.PIPE, text=True, check=True).stdout


def package(source: Path, output: Path, registry: str | None, digests: dict[str, str]) -> Path:
    """Digests that are not given stay as they are in the source, a directory or a packaged chart."""
    with tempfile.TemporaryDirectory() as work:
        chart = Path(work) / "ashlar"
        if source.is_dir():
            shutil.copytree(source, chart, ignore=shutil.ignore_patterns("ci"))
        else:
            with tarfile.open(source) as archive:
                archive.extractall(work)
        description = yaml.safe_load((chart / "Chart.yaml").read_text())
        description.setdefault("annotations", {}).update({f"ashlar.io/{k}-digest": v for k, v in digests.items()})
        (chart / "Chart.yaml").write_text(yaml.safe_dump(description))
        if registry:
            # As text, to keep the comments. The first `registry` is that of Ashlar's images.
            values = re.sub(r"(?m)^  registry: .*", f"  registry: {registry}", (chart / "values.yaml").read_text(), count=1)
            (chart / "values.yaml").write_text(values)
        helm("package", chart, "--destination", output)
        return output / f"ashlar-{description['version']}.tgz"


def manifest(chart: Path) -> str:
    options = ["--include-crds", f"--namespace={NAMESPACE}", f"--kube-version={KUBERNETES}", f"--set={MANIFEST_VALUES}"]
    objects: list[Object] = [found for found in yaml.safe_load_all(helm("template", "ashlar", chart, *options)) if found]
    for found in objects:
        if found["kind"] == "Secret":
            raise SystemExit(f"the manifest would contain the Secret {found['metadata']['name']}")
        if found["kind"] == "Job":
            found["metadata"].pop("annotations", None)
            found["spec"]["ttlSecondsAfterFinished"] = JOB_TTL_SECONDS
    labels = {"pod-security.kubernetes.io/enforce": "privileged"}
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": labels}}
    return yaml.safe_dump_all([namespace, *objects], sort_keys=False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path, help="the chart's directory, or a packaged chart")
    parser.add_argument("output", type=Path, help="the directory for ashlar-VERSION.tgz and ashlar-VERSION.yaml")
    parser.add_argument("--registry", help="the default of image.registry")
    parser.add_argument("--daemons", metavar="DIGEST", help="the digest of the image ashlar")
    parser.add_argument("--node", metavar="DIGEST", help="the digest of the image ashlar-node")
    arguments = parser.parse_args()
    digests = {image: digest for image in ("daemons", "node") if (digest := getattr(arguments, image))}
    chart = package(arguments.source, arguments.output, arguments.registry, digests)
    chart.with_suffix(".yaml").write_text(manifest(chart))


if __name__ == "__main__":
    main()
