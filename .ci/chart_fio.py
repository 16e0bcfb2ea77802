"""Runs the script of the fio Job on a small file. Usage: chart_fio.py JOB.yaml DIRECTORY"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml

(CONTAINER,) = yaml.safe_load(Path(sys.argv[1]).read_text())["spec"]["template"]["spec"]["containers"]


def run(size: str) -> subprocess.CompletedProcess[str]:
    variables = {"SIZE": size, "RUNTIME": "200ms"}
    assert variables.keys() == {variable["name"] for variable in CONTAINER["env"]}
    with tempfile.TemporaryDirectory(dir=sys.argv[2]) as volume:
        command = CONTAINER["command"] + CONTAINER["args"]
        return subprocess.run(command, cwd=volume, env=os.environ | variables, capture_output=True, text=True, check=False)


assert CONTAINER["workingDir"] == CONTAINER["volumeMounts"][0]["mountPath"]
done = run("16M")
print(done.stdout, done.stderr, sep="", end="")
_, *rows = (line.split() for line in done.stdout.splitlines())
assert done.returncode == 0 and len(rows) == 8
assert all(float(mean) > 0 for _, _, _, mean, _ in rows)
failed = run("large")
assert failed.returncode != 0 and "--name=fill" in failed.stderr, failed
