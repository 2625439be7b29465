"""Compares the signature at each public path of a release with that of this build. `.ci/interface` runs it.

    python3 .ci/interface_signatures.py RELEASED CURRENT

Each directory has rustdoc's JSON for all crates, so a path may lead through re-exports into any of them. The comparison
fails if a path is gone, if its signature differs, if an exhaustive type or a trait demands more of a program, or if a
new type could not grow later. It also lists all new items, because the next release will promise them.

A type may move or get a new name, as long as a re-export or an alias keeps its released path.
"""

import gc
import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = Any

TYPES = {"struct", "enum", "union", "trait"}
VALUES = {"function", "constant", "static"}
# Programs cannot name these traits.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


@dataclass(frozen=True)
class Item:
    crate: str
    id: int
    json: Json = field(compare=False)

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Json:
        return self.json["inner"][self.kind]

    @property
    def is_public(self) -> bool:
        # Variants, their fields and the items of traits have no visibility of their own.
        return self.json["visibility"] in ("public", "default")

    @property
    def is_hidden(self) -> bool:
        return {"other": "#[doc(hidden)]"} in self.json["attrs"]

    @property
    def has_default(self) -> bool:
        """Whether an implementation may leave out this item of a trait."""
        return bool(self.inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[self.kind]])

    @property
    def is_compat(self) -> bool:
        """Whether the item remains from an earlier release. It is promised even if it is hidden."""
        span = self.json["span"]
        return self.json["deprecation"] is not None or (span is not None and Path(span["filename"]).name == "compat.rs")


@dataclass(frozen=True)
class Export:
    """An item at one of its public paths."""

    item: Item
    is_promised: bool


class Workspace:
    """The crates of one version, and their public paths."""

    def __init__(self, directory: Path) -> None:
        self.crates = {file.stem: json.loads(file.read_bytes()) for file in sorted(directory.glob("*.json"))}
        self.definitions = {
            (tuple(summary["path"]), summary["kind"]): int(number)
            for crate in self.crates.values()
            for number, summary in crate["paths"].items()
            if summary["crate_id"] == 0
        }

        # By path and namespace: a module and a function may share a path.
        self.exports: dict[tuple[str, str], Export] = {}
        for name, crate in self.crates.items():
            self.export(name, self.local(name, crate["root"]), is_promised=True, ancestors=())

    def local(self, crate: str, number: int) -> Item:
        return Item(crate, number, self.crates[crate]["index"][str(number)])

    def resolve(self, crate: str, number: int | None) -> Item | None:
        """The definition of an item that `crate` refers to, unless it belongs to a dependency."""
        summary = self.crates[crate]["paths"].get(str(number))
        if summary and summary["crate_id"] != 0:
            crate = summary["path"][0]
            number = self.definitions.get((tuple(summary["path"]), summary["kind"]))

        if number is None or str(number) not in self.crates[crate]["index"]:
            return None
        return self.local(crate, number)

    def export(self, path: str, item: Item, is_promised: bool, ancestors: tuple[Item, ...]) -> None:
        key = (path, "value" if item.kind in VALUES else "macro" if item.kind == "macro" else "type")
        # A named item comes before the glob that it shadows.
        if item in ancestors or key in self.exports:
            return

        self.exports[key] = Export(item, is_promised)
        if item.kind == "module":
            self.export_children(path, item, is_promised, (*ancestors, item))

    def export_children(self, path: str, module: Item, is_promised: bool, ancestors: tuple[Item, ...]) -> None:
        children = [self.local(module.crate, number) for number in module.inner["items"]]
        children = [child for child in children if child.json["visibility"] == "public"]

        for child in sorted(children, key=lambda child: child.kind == "use" and child.inner["is_glob"]):
            is_use = child.kind == "use"
            target = (self.resolve(child.crate, child.inner["id"]) if is_use else None) or child

            is_hidden = (child.is_hidden or target.is_hidden) and not (child.is_compat or target.is_compat)
            is_child_promised = is_promised and not is_hidden

            if is_use and child.inner["is_glob"] and target.kind == "module":
                self.export_children(path, target, is_child_promised, ancestors)
            else:
                name = child.inner["name"] if is_use else child.json["name"]
                self.export(f"{path}::{name}", target, is_child_promised, ancestors)

    def behind_alias(self, item: Item) -> Item:
        """The type that an alias gives another name, or else the item itself."""
        if item.kind == "type_alias" and (path := item.inner["type"].get("resolved_path")):
            target = self.resolve(item.crate, path["id"])
            if target and all("generic" in argument for argument in type_arguments(path)):
                return self.behind_alias(target)
        return item

    def fields(self, item: Item) -> list[Item]:
        """The fields of a struct or a variant, or the variants of an enum."""
        if item.kind == "enum":
            numbers = item.inner["variants"]
        elif item.kind in ("struct", "variant") and isinstance(item.inner["kind"], dict):
            (layout,) = item.inner["kind"].values()
            numbers = layout if isinstance(layout, list) else layout["fields"]
        else:
            numbers = []
        return [self.local(item.crate, number) for number in numbers]

    def is_exhaustive(self, item: Item) -> bool:
        """Whether another field or variant would break a program."""
        may_be = item.kind in ("struct", "enum", "variant") and "non_exhaustive" not in item.json["attrs"]
        return may_be and all(one.is_public for one in self.fields(item))

    def demands(self, item: Item) -> set[str] | None:
        """What a program must name to build, match or implement the item. None if no program can name it all."""
        if item.kind == "trait":
            members = [self.local(item.crate, number) for number in item.inner["items"]]
            return {one.json["name"] for one in members if not one.has_default}
        return {one.json["name"] for one in self.fields(item)} if self.is_exhaustive(item) else None


def type_arguments(path: Json) -> list[Json]:
    arguments = (path["args"] or {}).get("angle_bracketed", {}).get("args", [])
    return [argument["type"] for argument in arguments if "type" in argument]


@dataclass(frozen=True)
class Printer:
    """Writes the types of one crate so that equal types have equal texts in both versions. It omits lifetimes."""

    workspace: Workspace
    names: dict[Item, str]
    crate: str
    # The meaning of `Self`, or of the parameters of an alias.
    generics: dict[str, str] = field(default_factory=dict)

    def inside(self, crate: str, generics: dict[str, str]) -> "Printer":
        return Printer(self.workspace, self.names, crate, generics)

    def types(self, types: list[Json]) -> str:
        return ", ".join(map(self.type, types))

    def type(self, type_: Json) -> str:
        match type_:
            case None:
                return "()"
            case {"primitive": name} | {"generic": name}:
                return self.generics.get(name, str(name))
            case {"resolved_path": path}:
                return self.path(path)
            case {"borrowed_ref": {"is_mutable": is_mutable, "type": target}}:
                return f"&{'mut ' * is_mutable}{self.type(target)}"
            case {"raw_pointer": {"is_mutable": is_mutable, "type": target}}:
                return f"*{'mut' if is_mutable else 'const'} {self.type(target)}"
            case {"tuple": types}:
                return f"({self.types(types)})"
            case {"slice": element}:
                return f"[{self.type(element)}]"
            case {"array": {"type": element, "len": length}}:
                return f"[{self.type(element)}; {length}]"
            case {"impl_trait": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": {"traits": traits}}:
                return "dyn " + " + ".join(sorted(self.path(one["trait"]) for one in traits))
            case {"function_pointer": {"sig": signature}}:
                return f"fn{self.call(signature)}"
            case {"qualified_path": {"self_type": owner, "name": name}}:
                return f"{self.type(owner)}::{name}"
        raise ValueError(f"rustdoc has written an unknown kind of type, which this script must learn: {type_}")

    def path(self, path: Json) -> str:
        item = self.workspace.resolve(self.crate, path["id"])
        if item is None:
            # The modules between a dependency and its type are not ours to keep, but `io::Error` is not `fmt::Error`.
            summary = self.workspace.crates[self.crate]["paths"].get(str(path["id"]), {"path": [path["path"]]})
            name = "::".join(summary["path"][:-1][:2] + summary["path"][-1:])
        elif item.kind == "type_alias":
            return self.expand(item, type_arguments(path))
        else:
            name = self.names.get(item, item.json["name"])
        return name + self.arguments(path["args"])

    def expand(self, alias: Item, arguments: list[Json]) -> str:
        parameters = [one for one in alias.inner["generics"]["params"] if "type" in one["kind"]]
        generics = {one["name"]: self.type(argument) for one, argument in zip(parameters, arguments, strict=False)}
        for one in parameters[len(arguments) :]:
            generics[one["name"]] = self.inside(alias.crate, generics).type(one["kind"]["type"]["default"])
        return self.inside(alias.crate, generics).type(alias.inner["type"])

    def arguments(self, arguments: Json) -> str:
        match arguments:
            case {"parenthesized": {"inputs": inputs, "output": output}}:
                return f"({self.types(inputs)}) -> {self.type(output)}"
            case {"angle_bracketed": {"args": values, "constraints": constraints}}:
                texts = [self.type(one["type"]) for one in values if "type" in one]
                texts += [one["const"]["expr"] for one in values if "const" in one]
                texts += map(self.constraint, constraints)
                return f"<{', '.join(texts)}>" if texts else ""
        return ""

    def constraint(self, constraint: Json) -> str:
        if "equality" in constraint["binding"]:
            return f"{constraint['name']} = {self.type(constraint['binding']['equality']['type'])}"
        return f"{constraint['name']}: {self.bounds(constraint['binding']['constraint'])}"

    def bounds(self, bounds: list[Json]) -> str:
        traits = [bound["trait_bound"] for bound in bounds if "trait_bound" in bound]
        return " + ".join(sorted("?" * (one["modifier"] == "maybe") + self.path(one["trait"]) for one in traits))

    def where(self, generics: Json) -> str:
        """All bounds of type parameters, wherever the source has them."""
        parameters = [(one["name"], one["kind"]["type"]) for one in generics["params"] if "type" in one["kind"]]
        predicates = [one["bound_predicate"] for one in generics["where_predicates"] if "bound_predicate" in one]

        # A synthetic parameter stands for an argument of the type `impl Trait`, which has the bounds too.
        bounded = [(name, kind["bounds"]) for name, kind in parameters if not kind["is_synthetic"]]
        bounded += [(self.type(one["type"]), one["bounds"]) for one in predicates]
        texts = sorted(f"{name}: {text}" for name, bounds in bounded for one in bounds if (text := self.bounds([one])))
        return f" where {', '.join(texts)}" if texts else ""

    def call(self, signature: Json) -> str:
        return f"({self.types([type_ for _, type_ in signature['inputs']])}) -> {self.type(signature['output'])}"

    def signature(self, item: Item) -> str:
        inner = item.inner
        match item.kind:
            case "function":
                prefix = "async " * inner["header"]["is_async"]
                return f"{prefix}fn{self.call(inner['sig'])}{self.where(inner['generics'])}"
            case "struct_field":
                return self.type(inner)
            case "constant" | "static" | "assoc_const" | "type_alias":
                return self.type(inner["type"])
            case "assoc_type":
                return self.type(inner["type"]) if inner["type"] else self.bounds(inner["bounds"])
            case "struct" | "enum" | "union" | "trait":
                return f"{item.kind} {self.names[item]}{self.where(inner['generics'])}"
            case "use":
                return f"use {inner['source']}"
        return item.kind


@dataclass(frozen=True)
class Entry:
    """Something that a program can name: an item, a field, a variant, a method, or the implementation of a trait."""

    label: str
    signature: str
    item: Item
    is_promised: bool = True


def entries(printer: Printer, label: str, item: Item, is_promised: bool) -> Iterator[Entry]:
    """The entries of an item and of everything in it."""
    workspace = printer.workspace
    yield Entry(label, printer.signature(item), item, is_promised)

    def member(printer: Printer, label: str, member: Item, is_promised: bool) -> Iterator[Entry]:
        if member.is_public:
            suffix = "()" * (member.kind == "function")
            is_promised = is_promised and (member.is_compat or not member.is_hidden)
            yield from entries(printer, f"{label}::{member.json['name']}{suffix}", member, is_promised)

    trait_items = item.inner["items"] if item.kind == "trait" else []
    for one in workspace.fields(item) + [workspace.local(item.crate, number) for number in trait_items]:
        yield from member(printer, label, one, is_promised)

    for number in item.inner["impls"] if item.kind in TYPES - {"trait"} else []:
        block = workspace.local(item.crate, number)
        if block.inner["blanket_impl"] or block.inner["is_negative"]:
            continue

        inside = printer.inside(item.crate, {"Self": printer.type(block.inner["for"])})
        members = [workspace.local(item.crate, number) for number in block.inner["items"]]
        is_block_promised = is_promised and (block.is_compat or not block.is_hidden)

        if trait := block.inner["trait"]:
            ours = workspace.resolve(item.crate, trait["id"])
            if trait["path"] in UNSTABLE_TRAITS or (ours and ours not in printer.names):
                continue

            # `impl From<Public> for Private` is listed with the public type, but no program can use it.
            implementer = block.inner["for"].get("resolved_path")
            own_type = implementer and workspace.resolve(item.crate, implementer["id"])
            if own_type and own_type not in printer.names:
                continue

            associated = [one for one in members if one.kind == "assoc_type"]
            types = sorted(f"{one.json['name']} = {inside.signature(one)}" for one in associated)
            header = f"impl {inside.path(trait)} for {inside.generics['Self']}"
            yield Entry(header, ", ".join(types), block, is_block_promised)
        else:
            for one in members:
                # In such a block, the default visibility is private.
                if one.json["visibility"] == "public":
                    yield from member(inside, label, one, is_block_promised)


def interface(workspace: Workspace, names: dict[Item, str]) -> dict[str, Entry]:
    found: dict[str, Entry] = {}
    for (path, namespace), export in workspace.exports.items():
        item = workspace.behind_alias(export.item)
        label = path + {"type": "", "value": "()" * (item.kind == "function"), "macro": "!"}[namespace]

        for entry in entries(Printer(workspace, names, item.crate), label, item, export.is_promised):
            if entry.is_promised or entry.label not in found:
                found[entry.label] = entry
    return found


def name_types(released: Workspace, current: Workspace) -> tuple[dict[Item, str], dict[Item, str]]:
    """Names each type by one of its paths. Types at the same path of both versions get the same name."""
    old_names: dict[Item, str] = {}
    new_names: dict[Item, str] = {}

    for key in sorted(released.exports, key=lambda key: (not released.exports[key].is_promised, len(key[0]), key)):
        old = released.behind_alias(released.exports[key].item)
        name = old_names.setdefault(old, key[0])
        if key in current.exports:
            new_names.setdefault(current.behind_alias(current.exports[key].item), name)

    for (path, _), export in current.exports.items():
        new_names.setdefault(current.behind_alias(export.item), path)
    return old_names, new_names


def once_each(found: list[Entry]) -> list[Entry]:
    """One entry for each item, with the shortest of its paths."""
    longest_first = sorted(found, key=lambda entry: len(entry.label), reverse=True)
    return sorted({entry.item: entry for entry in longest_first}.values(), key=lambda entry: entry.label)


def main() -> int:
    # The descriptions are millions of objects without cycles, which the collector would scan again and again.
    gc.disable()
    released, current = (Workspace(Path(directory)) for directory in sys.argv[1:])
    old_names, new_names = name_types(released, current)
    old = interface(released, old_names)
    new = interface(current, new_names)

    promised = [entry for entry in old.values() if entry.is_promised]
    kept = [entry for entry in promised if entry.label in new]
    gone = [entry for entry in promised if entry.label not in new]
    changed = [entry for entry in kept if entry.signature != new[entry.label].signature]

    released_items = {new[entry.label].item for entry in kept}
    added = once_each([entry for entry in new.values() if entry.is_promised and entry.item not in released_items])
    for entry in added:
        if entry.item.kind not in ("impl", "variant", "struct_field"):
            print(f"new: {entry.label}")

    # What was inside of a missing item needs no line of its own.
    gone_labels = {entry.label for entry in gone}
    outermost = [entry for entry in gone if entry.label.rpartition("::")[0] not in gone_labels]
    problems = [f"{entry.label} is gone" for entry in once_each(outermost)]
    for entry in once_each(changed):
        problems.append(f"{entry.label} has changed\n  from {entry.signature}\n  to   {new[entry.label].signature}")
    for entry in once_each(kept):
        before = released.demands(entry.item)
        after = current.demands(new[entry.label].item)
        if before is not None and after is None:
            problems.append(f"{entry.label} has gained a private field or #[non_exhaustive]")
        elif before is not None and after is not None and after - before:
            problems.append(f"{entry.label} has gained {', '.join(sorted(after - before))}")
    for entry in added:
        if entry.item.kind != "variant" and current.is_exhaustive(entry.item):
            problems.append(f"{entry.label} is new: make it private, #[doc(hidden)] or #[non_exhaustive]")
    if not promised:
        problems.append("the release has no public items, so rustdoc's format must have changed")

    for problem in problems:
        print(f"error: {problem}")
    print(f"compared {len(promised)} released paths: {len(problems)} errors")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
