#!/usr/bin/env python3
"""Test product_api.py on a small crate: each edit is accepted, or reported with its cause."""

import subprocess
import tempfile
from pathlib import Path

from product_api import Api, collect, problems, render

RELEASED = """
pub mod rpc {
    #[derive(Clone, Copy)] pub struct Request {}
    pub enum Action { Create = 0, Delete = 1 }
    pub trait Service { fn get(&self); }
}
pub mod store {
    pub struct Store { pub size: u32, cache: u8 }
    impl Store { pub fn open(request: crate::rpc::Request) -> Store { loop {} } }
    pub enum Error { Io(u8) }
    pub struct Pair(pub u8);
}
#[doc(hidden)] pub use store as disk;
#[doc(hidden)] pub mod unstable { pub struct Message { pub a: u8 } }
"""
REQUEST = "#[derive(Clone, Copy)] pub struct Request {}"

# The text to replace, its replacement, and a part of the report. An empty report accepts the edit.
EDITS = [
    ("cache: u8", "cache: u16, more: u8", ""),
    ("open(request:", "open(renamed:", ""),
    ("pub a: u8 }", "pub a: u16, pub b: u8 } pub fn new() {}", ""),
    (REQUEST, "pub use self::moved::Renamed as Request; mod moved { #[derive(Clone, Copy)] pub struct Renamed {} }", ""),
    ("Request {}", "Request { pub all: bool }", "sample::rpc::Request changed its released set of fields"),
    ("Request {}", "Request { all: bool }", "sample::rpc::Request changed its released set of fields"),
    ("Pair(pub u8)", "Pair(pub u8, u8)", "Pair changed its released set of fields"),
    ("pub struct Request", "#[non_exhaustive] pub struct Request", "changed its released set of fields"),
    ("Clone, Copy", "Clone", "Request changed its released impl of Copy"),
    ("cache: u8", "cache: std::rc::Rc<u8>", "Store changed its released impl of Send"),
    ("Delete = 1", "Delete = 1, List = 2", "Action changed its released list of variants"),
    ("Delete = 1", "Delete = 2", "Action::Delete changed its released discriminant"),
    ("Io(u8)", "Io(u16)", "Error::Io changed its released type of the field 0"),
    ("fn get(&self);", "fn get(&self); fn put(&self);", "Service changed its released set of required items"),
    ("size: u32", "size: u64", "sample::store::Store::size changed its released type"),
    ("crate::rpc::Request)", "crate::rpc::Action)", "Store::open() changed its released signature"),
    ("#[doc(hidden)] pub use store as disk;", "", "sample::disk::Store was released, and is gone"),
    ("pub mod store {", "pub mod store { #[doc(hidden)] pub fn new() {}", "sample::store::new is public, and not in"),
    ("impl Store {", "impl Store { pub fn close(self) {}", "Store::close() is public, and not in"),
]


def describe(source: str, directory: Path) -> Api:
    rustdoc = Path(__file__).with_name("json-rustdoc.sh")
    options = ["-", "--edition=2024", "--crate-type=lib", "--crate-name=sample", f"--out-dir={directory}/doc"]
    subprocess.run([rustdoc, *options], input=source, text=True, check=True)
    collect(directory / "doc", directory / "api")
    return Api(directory / "api")


def main(work: Path) -> None:
    released = describe(RELEASED, work / "released")
    listing = work / "list"
    listing.write_text(render(released.listing()))
    for number, (old, new, expected) in enumerate(EDITS):
        assert old in RELEASED, old
        current = describe(RELEASED.replace(old, new), work / str(number))
        report = "\n".join(problems(released, current, listing))
        assert expected in report if expected else not report, f"{old!r} -> {new!r} gives: {report!r}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        main(Path(work))
