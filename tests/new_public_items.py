"""Fails if the library has a public item that the last release lacks. `make check-api` runs this script.

Usage: new_public_items.py RELEASED.json CURRENT.json, both from rustdoc with `--document-hidden-items`.

Enum variants and trait implementations are exempt, because they cannot be private. So are the fields of settings: a
private one would break every program that writes `Config { tcp_port, ..Config::default() }`.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Item = dict[str, Any]


class Library:
    """The items that rustdoc has found to be public."""

    def __init__(self, file: str) -> None:
        document = json.loads(Path(file).read_text())
        self.index: dict[str, Item] = document["index"]
        self.root = self.index[str(document["root"])]

    def items(self, ids: list[int | None]) -> list[Item]:
        """Looks up items. The index lacks the private ones, and those of other crates."""
        return [self.index[str(number)] for number in ids if str(number) in self.index]

    def members(self, item: Item) -> Iterator[Item]:
        match item["inner"]:
            case (
                {"module": {"items": ids}}
                | {"trait": {"items": ids}}
                | {"impl": {"trait": None, "items": ids}}
                | {"struct": {"kind": {"plain": {"fields": ids}} | {"tuple": ids}}}
                | {"union": {"fields": ids}}
            ):
                yield from self.items(ids)
        match item["inner"]:
            case {"struct": body} | {"enum": body} | {"union": body}:
                for block in self.items(body["impls"]):
                    yield from self.members(block)
            # A renamed type keeps its members under the old name.
            case {"type_alias": {"type": {"resolved_path": {"id": target}}}}:
                for aliased in self.items([target]):
                    yield from self.members(aliased)

    def paths(self, parent: Item, prefix: str) -> Iterator[str]:
        """Yields every path below `parent` that another crate can name."""
        for member in self.members(parent):
            name = member["name"]
            item = member
            if export := member["inner"].get("use"):
                name = export["name"]
                item = self.index.get(str(export["id"]), member)
                if export["is_glob"] and "module" in item["inner"]:
                    yield from self.paths(item, prefix)
                    continue
            if "struct_field" in item["inner"] and prefix.endswith("Config"):
                continue
            path = f"{prefix}::{name}"
            # A method can have the name of a field, and a function that of a module.
            yield f"{path}()" if "function" in item["inner"] else path
            yield from self.paths(item, path)


def public_paths(file: str) -> set[str]:
    library = Library(file)
    paths = set(library.paths(library.root, "larder"))
    known = {"larder::store::Store::new()", "larder::store::Pin::remaining"}
    if not known <= paths:
        sys.exit(f"{file} lacks {known - paths}: has the format of rustdoc changed?")
    return paths


def main() -> None:
    released, current = map(public_paths, sys.argv[1:])
    if new := sorted(current - released):
        print(*new, sep="\n", file=sys.stderr)
        sys.exit("These public items are new. Make them pub(crate), and wrap them in src/internal.rs for tests.")
    print(f"None of the {len(current)} public paths is new.")


if __name__ == "__main__":
    main()
