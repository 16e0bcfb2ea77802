#!/usr/bin/env python3
"""Copy rustdoc's JSON of the product's libraries, with the protobuf types marked as non-exhaustive.

Messages and enums grow by protobuf's rules, so a new field or value is no break. Nor is the loss of
`Copy`, which prost derives only while all fields are scalars.
Usage: product_api.py SOURCE DESTINATION
"""

import json
import sys
from pathlib import Path

TEST_LIBRARIES = {"ashlar_bench", "ashlar_fuzz", "ashlar_model", "ashlar_tests"}


def main(source: Path, destination: Path) -> None:
    destination.mkdir(parents=True)
    for path in source.glob("*.json"):
        if path.stem in TEST_LIBRARIES:
            continue
        crate = json.loads(path.read_text())
        for item in crate["index"].values():
            is_generated = item["span"] and Path(item["span"]["filename"]).parent.name == "out"
            if is_generated and item["inner"].keys() & {"struct", "enum"}:
                item["attrs"].append("non_exhaustive")
            if is_generated and (message := item["inner"].get("struct")):
                traits = {i: crate["index"][str(i)]["inner"]["impl"]["trait"] or {} for i in message["impls"]}
                message["impls"] = [i for i, trait in traits.items() if trait.get("path") != "Copy"]
        (destination / path.name).write_text(json.dumps(crate))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
