#!/usr/bin/env python3
"""Print the licences of the third-party crates that Ashlar's binaries link."""

import argparse
import json
import re
import subprocess
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
SHIPPED = ["ashlar-cli", "ashlar-operator", "csi-driver", "metadata-raft", "nbd-client", "storage-daemon"]
TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"]
LICENCE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
INTRODUCTION = """\
Ashlar's binaries contain the Rust standard library (MIT OR Apache-2.0, copyright The Rust Project
Developers) and the crates below. The source of each is at https://crates.io/crates/NAME/VERSION.
The licence files that the crates include follow the list."""

Package = dict[str, Any]


def cargo(*arguments: str) -> str:
    return subprocess.run(["cargo", *arguments, "--locked"], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def linked() -> set[tuple[str, str]]:
    """The names and versions of the crates in the binaries, without build and test dependencies."""
    selection = [f"--package={name}" for name in SHIPPED] + [f"--target={target}" for target in TARGETS]
    tree = cargo("tree", "--edges=normal,no-proc-macro", "--prefix=none", *selection)
    return set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))


def licence_texts(package: Package) -> list[str]:
    """Also those in subdirectories, where crates keep bundled C libraries."""
    directory = Path(package["manifest_path"]).parent
    files = [path for path in directory.rglob("*") if path.is_file() and path.suffix not in (".rs", ".py", ".sh")]
    files = [path for path in files if any(map(LICENCE_FILE.match, path.relative_to(directory).parts))]
    return [path.read_text(errors="replace").strip() for path in sorted(files)]


def notices() -> str:
    metadata = json.loads(cargo("metadata", "--format-version=1", *(f"--filter-platform={t}" for t in TARGETS)))
    wanted = linked()
    rows = []
    users: dict[str, list[str]] = defaultdict(list)
    for package in sorted(metadata["packages"], key=lambda p: (p["name"], p["version"])):
        if package["source"] is None or (package["name"], package["version"]) not in wanted:
            continue
        title = f"{package['name']} {package['version']}"
        texts = licence_texts(package)
        if not package["license"] and not texts:
            raise SystemExit(f"{title} has no licence")
        credit = "" if texts else f"; by {', '.join(package['authors']) or 'its authors'}"
        rows.append(f"{title}: {package['license'] or 'see below'}{credit}")
        for text in dict.fromkeys(texts):
            users[text].append(title)
    sections = [f"{'=' * 100}\n{', '.join(titles)}\n\n{text}" for text, titles in users.items()]
    return "\n\n".join([INTRODUCTION, "\n".join(rows), *sections])


def lock_file() -> str:
    """Cargo.lock with only the linked crates, for SBOM tools."""
    wanted = linked()
    blocks = ["version = 4"]
    for package in tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]:
        if (package["name"], package["version"]) in wanted:
            fields = [f"{key} = {json.dumps(value)}" for key, value in package.items()]
            blocks.append("\n".join(["[[package]]", *fields]))
    return "\n\n".join(blocks)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lock", action="store_true", help="print a Cargo.lock of these crates instead")
    print(lock_file() if parser.parse_args().lock else notices())
