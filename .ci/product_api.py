#!/usr/bin/env python3
"""The public items of the product's libraries, from rustdoc's JSON.

Every public path counts, also a hidden or generated one, except those in a crate's module `unstable`.

Usage: product_api.py collect SOURCE DESTINATION     copy the JSON files, with hidden items made visible
       product_api.py list DIRECTORY                 print the list of items
       product_api.py check RELEASED CURRENT LIST    fail on an unlisted item, or a released one that changed
"""

import gc
import json
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

TEST_LIBRARIES = {"ashlar_bench", "ashlar_fuzz", "ashlar_model", "ashlar_tests"}
UNSTABLE = "unstable"
# Traits that stable Rust cannot name.
INTERNAL = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
HEADER = "# The public Rust items, each with its members. `make check-api` fails on any other (CONTRIBUTING.md).\n"


@dataclass
class Item:
    crate: Json
    json: Json

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Any:
        return self.json["inner"][self.kind]

    def get(self, ids: list[int | None]) -> list[Item]:
        return [Item(self.crate, self.crate["index"][str(id_)]) for id_ in ids if str(id_) in self.crate["index"]]

    def definition_of(self, id_: int) -> str:
        """The path at which an item is defined, which may be private."""
        return "::".join(self.crate["paths"].get(str(id_), {}).get("path", []))

    def shape(self) -> tuple[list[Item], bool]:
        """The public fields of a struct or variant, and whether it has no others."""
        shape = self.inner["kind"]
        if isinstance(shape, str):
            return [], True
        (fields,) = shape.values()
        if isinstance(fields, list):
            return self.get(fields), None not in fields
        return self.get(fields["fields"]), not fields["has_stripped_fields"]

    def members(self) -> list[Item]:
        """Public fields, variants, and the items of a trait or of inherent impls."""
        if self.kind == "trait":
            return self.get(self.inner["items"])
        if self.kind not in ("struct", "enum"):
            return []
        impls = [impl for impl in self.get(self.inner["impls"]) if impl.inner["trait"] is None]
        members = [member for impl in impls for member in self.get(impl.inner["items"])]
        members += self.shape()[0] if self.kind == "struct" else self.get(self.inner["variants"])
        return [member for member in members if member.kind == "variant" or member.json["visibility"] == "public"]

    def promises(self, moved: dict[str, str]) -> Iterator[tuple[str, Any]]:
        """What a caller can depend on, as a description and a value. `moved` gives a definition's released path."""

        def normal(value: Any) -> Any:
            if isinstance(value, list):
                return [normal(part) for part in value]
            if not isinstance(value, dict):
                return value
            if value.keys() == {"path", "id", "args"}:
                definition = self.definition_of(value["id"])
                return [moved.get(definition, definition), normal(value["args"])]
            return {key: normal(part) for key, part in value.items()}

        inner = self.inner
        is_exhaustive = "non_exhaustive" not in self.json["attrs"]
        yield "kind", self.kind
        if self.kind in ("function", "struct", "enum", "trait", "type_alias"):
            yield "generic parameters", normal(inner["generics"])
        if self.kind in ("struct", "variant") and is_exhaustive and self.shape()[1]:
            yield "set of fields", sorted(field.json["name"] for field in self.shape()[0])
        if self.kind in ("struct", "enum"):
            for impl in self.get(inner["impls"]):
                trait = impl.inner["trait"]
                if trait and not impl.inner["is_negative"] and trait["path"] not in INTERNAL:
                    yield f"impl of {trait['path'].split('::')[-1]}", normal([trait, impl.inner["for"]])
        match self.kind:
            case "function":
                inputs = [type_ for _name, type_ in inner["sig"]["inputs"]]
                header = inner["header"]
                yield "signature", normal([inputs, inner["sig"]["output"], header["is_async"], header["is_unsafe"]])
                if header["is_const"]:
                    yield "const", True
            case "enum" if is_exhaustive:
                yield "list of variants", [variant.json["name"] for variant in self.get(inner["variants"])]
            case "variant":
                yield "discriminant", (inner["discriminant"] or {}).get("value")
                yield "shape", inner["kind"] if isinstance(inner["kind"], str) else list(inner["kind"])
                for field in self.shape()[0]:
                    yield f"type of the field {field.json['name']}", normal(field.inner)
            case "trait":
                required = (item for item in self.members() if item.is_required)
                yield "set of required items", sorted(item.json["name"] for item in required)
                yield "bounds", normal([inner["bounds"], inner["is_dyn_compatible"]])
            case "struct_field":
                yield "type", normal(inner)
            case "constant" | "static" | "assoc_const" | "type_alias":
                yield "type", normal(inner["type"])

    @property
    def is_required(self) -> bool:
        """Whether an item of a trait has no default."""
        return not self.inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[self.kind]]


class Api:
    """The items of a directory of JSON files, by every path that reaches them."""

    def __init__(self, directory: Path) -> None:
        crates = {path.stem: json.loads(path.read_text()) for path in sorted(directory.glob("*.json"))}
        items = (Item(crate, item) for crate in crates.values() for item in crate["index"].values())
        self.definitions = {item.definition_of(item.json["id"]): item for item in items if item.json["crate_id"] == 0}
        self.items: dict[str, Item] = {}
        for name, crate in crates.items():
            self.add(name, Item(crate, crate["index"][str(crate["root"])]), [])

    def add(self, path: str, item: Item, parents: list[Item]) -> None:
        self.items[path] = item
        if item.kind == "module" and not any(item.json is parent.json for parent in parents):
            for name, child in self.children(item):
                if parents or name != UNSTABLE:
                    self.add(f"{path}::{name}", child, [*parents, item])

    def children(self, module: Item) -> Iterator[tuple[str, Item]]:
        """A module's public names, with re-exports resolved. One of a third-party crate stays a `use`."""
        for child in module.get(module.inner["items"]):
            if child.json["visibility"] != "public":
                continue
            if child.kind != "use":
                yield child.json["name"], child
                continue
            local = module.get([child.inner["id"]])
            definition = module.definition_of(child.inner["id"])
            target = local[0] if local else self.definitions.get(definition, child) if definition else child
            if child.inner["is_glob"] and target.kind == "module":
                yield from self.children(target)
            else:
                yield child.inner["name"], target

    def members(self) -> dict[str, Item]:
        """The items and their members. A method may have the name of a field."""
        found = dict(self.items)
        for path, item in self.items.items():
            found |= {f"{path}::{member_name(member)}": member for member in item.members()}
        return found

    def listing(self) -> dict[str, list[str]]:
        """Each path, with the item's members at the shortest of its paths."""
        listing: dict[str, list[str]] = {}
        seen = set()
        for path, item in sorted(self.items.items(), key=lambda entry: (entry[0].count("::"), entry[0])):
            listing[path] = [] if id(item.json) in seen else sorted({member_name(m) for m in item.members()})
            seen.add(id(item.json))
        return dict(sorted(listing.items()))


def member_name(member: Item) -> str:
    return f"{member.json['name']}()" if member.kind == "function" else str(member.json["name"])


def render(listing: dict[str, list[str]]) -> str:
    lines = (" ".join([path, *members]) for path, members in listing.items())
    wrapped = (textwrap.fill(line, 120, subsequent_indent="    ", break_long_words=False) for line in lines)
    return HEADER + "\n".join(wrapped) + "\n"


def names_in(text: str) -> set[str]:
    entries = (line.split() for line in text.removeprefix(HEADER).replace("\n ", " ").splitlines())
    return {name for path, *members in entries for name in [path, *(f"{path}::{member}" for member in members)]}


def collect(source: Path, destination: Path) -> None:
    destination.mkdir(parents=True)
    for path in source.glob("*.json"):
        if path.stem in TEST_LIBRARIES:
            continue
        crate = json.loads(path.read_text())
        # Blanket impls follow from the others, and are most of the file.
        index = crate["index"] = {id_: item for id_, item in crate["index"].items() if not is_blanket_impl(item)}
        for item in index.values():
            (inner,) = item["inner"].values()
            if isinstance(inner, dict) and "impls" in inner:
                inner["impls"] = [id_ for id_ in inner["impls"] if str(id_) in index]
            # cargo-semver-checks ignores what is hidden.
            if item["name"] != UNSTABLE:
                item["attrs"] = [attr for attr in item["attrs"] if attr != {"other": "#[doc(hidden)]"}]
        (destination / path.name).write_text(json.dumps(crate))


def is_blanket_impl(item: Json) -> bool:
    return bool(item["inner"].get("impl", {}).get("blanket_impl"))


def problems(released: Api, current: Api, list_path: Path) -> Iterator[str]:
    old, new = released.members(), current.members()
    moved = {
        item.definition_of(item.json["id"]): old[path].definition_of(old[path].json["id"])
        for path, item in current.items.items()
        if path in old
    }
    moved.pop("", None)
    for path, item in old.items():
        if path not in new:
            yield f"{path} was released, and is gone: keep it, or re-export it at this path"
        else:
            kept = list(new[path].promises(moved))
            for broken in (promise[0] for promise in item.promises({}) if promise not in kept):
                yield f"{path} changed its released {broken}: restore it, and add a new item to `{UNSTABLE}`"
    listed, found = names_in(list_path.read_text()), names_in(render(current.listing()))
    for path in sorted(found - listed):
        yield f"{path} is public, and not in {list_path}: make it pub(crate), or move it to the module `{UNSTABLE}`"
    for path in sorted(listed - found):
        yield f"{path} is in {list_path}, and not public"


def main(arguments: list[str]) -> int:
    # The collector would scan the growing JSON trees again and again.
    gc.disable()
    match arguments:
        case ["collect", source, destination]:
            collect(Path(source), Path(destination))
        case ["list", directory]:
            sys.stdout.write(render(Api(Path(directory)).listing()))
        case ["check", released, current, list_path]:
            found = list(problems(Api(Path(released)), Api(Path(current)), Path(list_path)))
            sys.stderr.writelines(f"{problem}\n" for problem in found)
            return 1 if found else 0
        case _:
            sys.exit(__doc__)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
