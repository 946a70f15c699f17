"""Fails if a public item was added, removed or changed since the last release. `make check-api` runs this script.

Usage: check_api.py RELEASED CURRENT, two directories that describe-api.sh has written.

Each public path of the crate `larder` has a set of guarantees, such as "implements core::Send", and must keep those of the
release. Re-exports are followed into the other crates. A hidden item is no part of the API, unless it is a deprecated name.

Enum variants and trait implementations may be added, because they cannot be private. So may the fields of settings: a
private one would break every program that writes `Config { tcp_port, ..Config::default() }`.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

Item = dict[str, Any]
# rustdoc lists these auto traits, but stable Rust cannot name them.
UNSTABLE_TRAITS = {"core::Freeze", "core::UnsafeUnpin"}


class PublicItem(NamedTuple):
    guarantees: set[str]
    may_be_new: bool


class Library:
    """The items of one crate that rustdoc has found to be public."""

    def __init__(self, file: Path, workspace: dict[str, "Library"]) -> None:
        document = json.loads(file.read_text())
        self.workspace = workspace
        self.index: dict[str, Item] = document["index"]
        self.origins: dict[str, Item] = document["paths"]
        self.root = self.index[str(document["root"])]
        self.by_origin = {
            (origin["kind"], *origin["path"]): self.index[number]
            for number, origin in self.origins.items()
            if number in self.index
        }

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
                | {"enum": {"variants": ids}}
                | {"variant": {"kind": {"struct": {"fields": ids}} | {"tuple": ids}}}
            ):
                yield from self.items(ids)
        match item["inner"]:
            case {"struct": body} | {"enum": body} | {"union": body}:
                for block in self.items(body["impls"]):
                    yield from self.members(block)

    def resolve(self, item: Item) -> tuple["Library", Item]:
        """Follows re-exports and aliases, so that a renamed item keeps its members and guarantees under the old name."""
        match item["inner"]:
            case {"use": {"id": target}} | {"type_alias": {"type": {"resolved_path": {"id": target}}}}:
                if found := self.items([target]):
                    return self.resolve(found[0])
                origin = self.origins.get(str(target))
                if origin and (other := self.workspace.get(origin["path"][0])):
                    return other.resolve(other.by_origin[origin["kind"], *origin["path"]])
        return self, item

    def paths(self, parent: Item, prefix: str) -> Iterator[tuple[str, PublicItem]]:
        """Yields every path below `parent` that another crate can name."""
        for member in self.members(parent):
            name = member["name"]
            library, item = self.resolve(member)
            if is_hidden(member) or is_hidden(item):
                continue
            if export := member["inner"].get("use"):
                name = export["name"]
                if export["is_glob"] and "module" in item["inner"]:
                    yield from library.paths(item, prefix)
                    continue
            guarantees = set(library.guarantees(item))
            is_setting = "struct_field" in item["inner"] and prefix.endswith("Config")
            may_be_new = is_setting or "variant" in member["inner"] or "variant" in parent["inner"]
            path = f"{prefix}::{name}"
            # A method can have the name of a field, and a function that of a module.
            yield f"{path}()" if "function" in item["inner"] else path, PublicItem(guarantees, may_be_new)
            yield from library.paths(item, path)

    def guarantees(self, item: Item) -> Iterator[str]:
        """Yields what other crates can rely on, apart from types."""
        [(kind, body)] = item["inner"].items()
        yield f"has the kind {kind}"
        if "non_exhaustive" not in str(item["attrs"]):
            yield "is exhaustive"
        for attribute in item["attrs"]:
            if "repr" in attribute:
                yield f"has the layout {attribute}"
        if kind == "variant" and body["discriminant"]:
            yield f"has the discriminant {body['discriminant']['value']}"
        if kind in ("struct", "enum", "union", "trait", "function"):
            yield f"requires the generic parameters {required_generics(body)}"
        if kind in ("struct", "enum", "union"):
            for block in self.items(body["impls"]):
                match block["inner"]["impl"]:
                    case {"trait": {"id": trait}, "is_negative": False, "blanket_impl": None}:
                        if (name := self.trait_name(trait)) not in UNSTABLE_TRAITS:
                            yield f"implements {name}"
        match item["inner"]:
            case {"function": _}:
                yield from function_guarantees(body)
            case {"trait": _}:
                yield from self.trait_guarantees(body)
            case {"struct": {"kind": "unit"}} | {"variant": {"kind": "plain"}}:
                yield "has no fields"
            case {"struct": {"kind": {"tuple": ids}}} | {"variant": {"kind": {"tuple": ids}}} if None not in ids:
                yield f"is a tuple of {len(ids)}"

    def trait_guarantees(self, trait: Item) -> Iterator[str]:
        required = []
        for member in self.items(trait["items"]):
            match member["inner"]:
                case {"function": {"has_body": False}} | {"assoc_type": {"type": None}} | {"assoc_const": {"value": None}}:
                    required.append(member["name"])
        yield f"requires the items {sorted(required)}"
        bounds = [bound["trait_bound"]["trait"]["id"] for bound in trait["bounds"] if "trait_bound" in bound]
        yield f"has the supertraits {sorted(map(self.trait_name, bounds))}"
        yield "is unsafe" if trait["is_unsafe"] else "is safe"
        if trait["is_dyn_compatible"]:
            yield "is dyn compatible"

    def trait_name(self, number: int) -> str:
        """Omits the module and the crate of the workspace, which change when a trait moves."""
        if origin := self.origins.get(str(number)):
            crate = "larder" if origin["path"][0] in self.workspace else origin["path"][0]
            return f"{crate}::{origin['path'][-1]}"
        return "a private trait"


def is_hidden(item: Item) -> bool:
    return "doc(hidden)" in str(item["attrs"]) and not item["deprecation"]


def required_generics(body: Item) -> list[str]:
    """The kinds of the generic parameters that other crates may have spelled out."""
    kinds = []
    for parameter in body["generics"]["params"]:
        [(kind, details)] = parameter["kind"].items()
        is_inferred = details.get("is_synthetic") or (kind == "lifetime" and "sig" in body)
        if not is_inferred and not details.get("default"):
            kinds.append(kind)
    return kinds


def function_guarantees(function: Item) -> Iterator[str]:
    inputs = function["sig"]["inputs"]
    yield f"takes {len(inputs)} parameters"
    match inputs:
        case [["self", {"borrowed_ref": {"is_mutable": is_mutable}}], *_]:
            yield "borrows self"
            if not is_mutable:
                yield "takes &self"
        case [["self", _], *_]:
            yield "consumes self"
    if function["sig"]["output"]:
        yield "returns a value"
    if function["header"]["is_const"]:
        yield "is const"
    if not function["header"]["is_unsafe"]:
        yield "is safe"
    yield f"has the ABI {function['header']['abi']}"
    yield "is async" if function["header"]["is_async"] else "is not async"


def public_items(directory: Path) -> dict[str, PublicItem]:
    workspace: dict[str, Library] = {}
    for file in directory.glob("larder*.json"):
        workspace[file.stem] = Library(file, workspace)
    library = workspace["larder"]
    items = dict(library.paths(library.root, "larder"))
    known = {"larder::store::Store::new()", "larder::store::Pin::remaining"}
    if not known <= items.keys() or "implements core::Send" not in items["larder::store::Store"].guarantees:
        sys.exit(f"{directory} lacks one of {known}, or Store is not Send: has the format of rustdoc changed?")
    for package in json.loads((directory / "metadata.json").read_text())["packages"]:
        if package["name"] == "larder":
            for feature in package["features"]:
                is_default = feature in package["features"]["default"]
                items[f"feature {feature}"] = PublicItem({"is a default"} if is_default else set(), may_be_new=True)
    return items


def differences(released: dict[str, PublicItem], current: dict[str, PublicItem]) -> Iterator[str]:
    for path in sorted(released | current):
        if path not in current:
            yield f"removed: {path}"
        elif path in released:
            for guarantee in sorted(released[path].guarantees - current[path].guarantees):
                yield f"changed: {path} (in the release, it {guarantee})"
        elif not current[path].may_be_new:
            yield f"new: {path}"


def main() -> None:
    released, current = (public_items(Path(directory)) for directory in sys.argv[1:])
    if found := list(differences(released, current)):
        print(*found, sep="\n", file=sys.stderr)
        sys.exit("Keep released items as they are. Make new ones pub(crate), or #[doc(hidden)] if another crate needs them.")
    print(f"The {len(current)} public paths match the last release.")


if __name__ == "__main__":
    main()
