#!/usr/bin/env python3
"""Print where a test run spent its time: by nextest group, and the ten slowest tests.

Usage: cargo nextest show-config test-groups | test_timings.py JUNIT.xml
"""

import re
import sys
import xml.etree.ElementTree as ET
from collections import defaultdict
from collections.abc import Iterable

Test = tuple[str, str]


def groups_of(listing: Iterable[str]) -> dict[Test, str]:
    groups = {}
    group = binary = ""
    for line in listing:
        if found := re.match(r"group: (\S+)", line):
            group = found[1]
        elif found := re.fullmatch(r" {6}(\S+):\n", line):
            binary = found[1]
        elif found := re.fullmatch(r" {10}(\S+)\n", line):
            groups[binary, found[1]] = group
    return groups


def main() -> None:
    groups = groups_of(sys.stdin)
    cases = ET.parse(sys.argv[1]).iter("testcase")
    times = {(case.attrib["classname"], case.attrib["name"]): float(case.attrib["time"]) for case in cases}
    by_group: dict[str, list[float]] = defaultdict(list)
    for test, seconds in times.items():
        by_group[groups.get(test, "none")].append(seconds)
    print("Seconds by group; tests overlap:")
    for group, members in sorted(by_group.items(), key=lambda item: -sum(item[1])):
        print(f"{sum(members):7.0f}  {group}, {len(members)} tests")
    print("The slowest tests:")
    for (binary, name), seconds in sorted(times.items(), key=lambda item: -item[1])[:10]:
        print(f"{seconds:7.0f}  {binary} {name}")


if __name__ == "__main__":
    main()
