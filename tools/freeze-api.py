#!/usr/bin/env python3
"""Writes a program that uses every public item of `control`, `wire` and `config` with its signature.

    tools/freeze-api.py CHECKOUT [--requests] > tests/fixtures/COMMIT/api.rs.in

The program is only type-checked. It reads fields and matches single variants, so answers and enums may grow. With `--requests` it also
builds every request, which therefore may not. The items come from rustdoc's JSON, whose format is unstable: this reads that of Rust 1.95.
"""

import argparse
import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = Any
CRATES = ["overlay_wire", "overlay_config", "overlay_control"]
# The public modules of foreign items that rustdoc names by a private one.
PUBLIC_MODULES = {
    "std": ["collections", "net", "io", "os::unix::net", "os::fd", "ops", "iter", "string", "str", "num", "sync"],
    "serde": [""],
}
PRELUDE = "Option Vec String Box Clone Copy Default PartialEq Eq PartialOrd Ord From Send Sync Iterator".split()


class Unnameable(Exception):
    """A type that an outside program cannot write down."""


class Api:
    """The public items of all crates. An item's key is the path at which it is defined."""

    def __init__(self, documents: dict[str, Json]) -> None:
        self.documents = documents
        self.items: dict[str, tuple[str, Json]] = {}
        self.public_paths: dict[str, list[str]] = {}
        for crate, document in documents.items():
            for item in document["index"].values():
                if item["crate_id"] == 0 and str(item["id"]) in document["paths"]:
                    self.items[self.key(crate, item["id"])] = (crate, item)
        for crate, document in documents.items():
            self.walk(crate, self.item(crate, document["root"]), crate)

    def item(self, crate: str, number: int) -> Json:
        return self.documents[crate]["index"].get(str(number))

    def key(self, crate: str, number: int) -> str:
        summary = self.documents[crate]["paths"].get(str(number))
        if summary is None:
            raise Unnameable
        return "::".join(summary["path"]) + ("()" if summary["kind"] == "function" else "")

    def walk(self, crate: str, module: Json, path: str) -> None:
        for child in (self.item(crate, number) for number in module["inner"]["module"]["items"]):
            use = child["inner"].get("use")
            if use and use["is_glob"]:
                self.walk(crate, self.item(crate, use["id"]), path)
                continue

            key = self.key(crate, use["id"] if use else child["id"])
            name = use["name"] if use else child["name"]
            home, target = self.items.get(key, (None, None))
            self.public_paths.setdefault(key, []).append(f"{path}::{name}")
            if target and "module" in target["inner"]:
                self.walk(home, target, f"{path}::{name}")

    def name(self, key: str) -> str:
        if key in self.public_paths:
            return min(self.public_paths[key], key=lambda path: (len(path), path))

        crate, *modules, name = key.split("::")
        crate = {"core": "std", "alloc": "std", "serde_core": "serde"}.get(crate, crate)
        if crate not in ("std", "serde", "serde_json"):
            raise Unnameable
        module = "::".join(modules)
        if name != "DeserializeOwned":
            module = next((known for known in PUBLIC_MODULES.get(crate, []) if module.startswith(known)), module)
        return name if name in PRELUDE else "::".join(part for part in (crate, module, name) if part)

    def reachable(self, root: str) -> set[str]:
        """Returns the keys of the types that the values of a type can contain."""
        found: set[str] = set()
        pending = [key for key, paths in self.public_paths.items() if root in paths]
        while pending:
            key = pending.pop()
            if key not in found and key in self.items:
                found.add(key)
                pending.extend(self.mentioned(*self.items[key]))
        return found

    def mentioned(self, crate: str, node: Json) -> Iterator[str]:
        if isinstance(node, list):
            for child in node:
                yield from self.mentioned(crate, child)
        elif isinstance(node, dict):
            for field, child in node.items():
                if field == "resolved_path":
                    yield self.key(crate, child["id"])
                if field in ("variants", "fields", "tuple") and all(isinstance(it, int | None) for it in child):
                    child = [self.item(crate, number) for number in child]
                yield from self.mentioned(crate, child)


class Writer:
    """Writes the uses of one crate's items. Each is a constant block, so none needs a name."""

    def __init__(self, api: Api, crate: str) -> None:
        self.api = api
        self.crate = crate
        self.self_type = ""
        # The traits that each type without parameters implements.
        self.traits: dict[str, list[str]] = {}

    def type(self, node: Json, opaque: str = "") -> str:
        """`opaque` replaces an `impl Trait`, which only an argument can have."""
        [(kind, value)] = node.items()
        match kind:
            case "primitive":
                return value
            case "generic":
                return self.self_type if value == "Self" else value
            case "resolved_path":
                return self.path(value, opaque)
            case "tuple":
                return "(" + "".join(self.type(part, opaque) + "," for part in value) + ")"
            case "slice":
                return f"[{self.type(value, opaque)}]"
            case "array" if value["len"].isalnum():
                return f"[{self.type(value['type'])}; {value['len']}]"
            case "borrowed_ref":
                words = [value["lifetime"], "mut" if value["is_mutable"] else None, self.type(value["type"], opaque)]
                return "&" + " ".join(word for word in words if word)
            case "impl_trait":
                return opaque or f"impl {self.bounds(value)}"
            case "dyn_trait":
                return "(dyn " + " + ".join(self.path(bound["trait"]) for bound in value["traits"]) + ")"
        raise Unnameable

    def path(self, node: Json, opaque: str = "") -> str:
        name = self.api.name(self.api.key(self.crate, node["id"]))
        arguments = node["args"] or {}
        if call := arguments.get("parenthesized"):
            result = f" -> {self.type(call['output'])}" if call["output"] else ""
            return f"{name}({', '.join(map(self.type, call['inputs']))}){result}"

        angled = arguments.get("angle_bracketed", {"args": [], "constraints": []})
        parts = [it.get("lifetime") or it.get("const", {}).get("expr") or self.type(it["type"], opaque) for it in angled["args"]]
        for constraint in angled["constraints"]:
            if "equality" not in constraint["binding"]:
                raise Unnameable
            parts.append(f"{constraint['name']} = {self.type(constraint['binding']['equality']['type'], opaque)}")
        return f"{name}<{', '.join(parts)}>" if parts else name

    def bounds(self, bounds: list[Json]) -> str:
        words = [bound["outlives"] for bound in bounds if "outlives" in bound]
        for bound in (bound["trait_bound"] for bound in bounds if "trait_bound" in bound):
            words.append(("?" if bound["modifier"] == "maybe" else "") + self.path(bound["trait"]))
        return " + ".join(words)

    def head(self, generics: list[Json], arguments: list[str]) -> str:
        """Returns the head of a function with all these generic parameters."""
        lifetimes, others, clauses = [], [], []
        for parameter in (parameter for group in generics for parameter in group["params"]):
            name, kind = parameter["name"], parameter["kind"]
            if "lifetime" in kind:
                lifetimes.append(name)
            elif "const" in kind:
                others.append(f"const {name}: {self.type(kind['const']['type'])}")
            elif not kind["type"]["is_synthetic"]:
                others.append(f"{name}: {self.bounds(kind['type']['bounds'])}")
        for clause in (clause for group in generics for clause in group["where_predicates"]):
            clauses.append(f"{self.type(clause['bound_predicate']['type'])}: {self.bounds(clause['bound_predicate']['bounds'])}")

        parameters = f"<{', '.join(lifetimes + others)}>" if lifetimes or others else ""
        return f"fn f{parameters}({', '.join(arguments)})" + (f" where {', '.join(clauses)}" if clauses else "")

    def function(self, path: str, function: Json, outer: list[Json]) -> str:
        signature = function["sig"]
        arguments = [f"a{number}: {self.type(node)}" for number, (_, node) in enumerate(signature["inputs"])]
        explicit = [it["name"] for it in function["generics"]["params"] if not it["kind"].get("type", {}).get("is_synthetic")]
        turbofish = ", ".join(name for name in explicit if not name.startswith("'"))
        call = f"{path}{f'::<{turbofish}>' if turbofish else ''}({', '.join(f'a{n}' for n in range(len(arguments)))})"

        output = signature["output"] or {"tuple": []}
        body = f"let _: {self.type(output, '_')} = {call};"
        for bound in output.get("impl_trait", []):
            trait = bound.get("trait_bound", {}).get("trait")
            if trait and trait["path"].endswith("Iterator"):
                item = trait["args"]["angle_bracketed"]["constraints"][0]["binding"]["equality"]["type"]
                body = f"let _: Option<{self.type(item, '_')}> = {call}.next();"
        return f"{self.head(outer + [function['generics']], arguments)} {{ {body} }}"

    def fields(self, kind: Json) -> tuple[dict[str, Json], bool]:
        """Returns the types of a struct's or a variant's public fields, and whether it has no others."""
        if isinstance(kind, str):
            return {}, True
        [shape] = kind.values()
        numbers = shape if isinstance(shape, list) else shape["fields"]
        items = [self.api.item(self.crate, number) for number in numbers if number is not None]
        is_whole = None not in numbers and not (isinstance(shape, dict) and shape["has_stripped_fields"])
        return {item["name"]: item["inner"]["struct_field"] for item in items}, is_whole

    def shape(self, path: str, item: Json, kind: Json, generics: Json, is_built: bool) -> Iterator[str]:
        fields, is_whole = self.fields(kind)
        bindings = "".join(f"{name}: v{number}, " for number, name in enumerate(fields))
        reads = "".join(f"let _: &{self.type(node)} = v{number}; " for number, node in enumerate(fields.values()))
        yield f"{self.head([generics], [f'v: &{self.self_type}'])} {{ if let {path} {{ {bindings}.. }} = v {{ {reads}}} }}"

        if is_built and is_whole and "non_exhaustive" not in item["attrs"]:
            arguments = [f"v{number}: {self.type(node)}" for number, node in enumerate(fields.values())]
            yield f"{self.head([generics], arguments)} {{ let _: {self.self_type} = {path} {{ {bindings}}}; }}"

    def implementation(self, block: Json) -> Iterator[str]:
        trait = block["trait"]
        is_thread_marker = trait and trait["path"] in ("Send", "Sync")
        if block["blanket_impl"] or block["is_negative"] or block["is_synthetic"] and not is_thread_marker:
            return
        self.self_type = self.type(block["for"])

        if trait is None:
            for member in (self.api.item(self.crate, number) for number in block["items"]):
                yield from attempt(self.value(f"<{self.self_type}>::{member['name']}", member["inner"], [block["generics"]]))
        elif not block["generics"]["params"] and trait["path"] not in ("StructuralPartialEq", "TrivialClone"):
            self.traits.setdefault(self.self_type, []).append(self.path(trait))
        elif trait["path"] == "Deserialize" and "<" not in self.self_type:
            self.traits.setdefault(self.self_type, []).append("serde::de::DeserializeOwned")

    def value(self, path: str, inner: Json, outer: list[Json]) -> Iterator[str]:
        if "function" in inner:
            yield self.function(path, inner["function"], outer)
        elif constant := inner.get("constant") or inner.get("assoc_const") or inner.get("static"):
            yield f"{self.head(outer, [])} {{ let _: &{self.type(constant['type'])} = &{path}; }}"

    def uses(self, key: str, item: Json, is_built: bool) -> Iterator[str]:
        path = self.api.name(key)
        [(kind, inner)] = item["inner"].items()
        yield from attempt(self.value(path, item["inner"], []))
        if kind not in ("struct", "enum", "type_alias", "trait"):
            return

        generics = inner["generics"]
        parameters = ", ".join(parameter["name"] for parameter in generics["params"])
        self.self_type = f"{path}<{parameters}>" if parameters else path
        if kind == "type_alias":
            yield f"{self.head([generics], [f'v: {self.self_type}'])} {{ let _: {self.type(inner['type'])} = v; }}"
        elif kind == "struct":
            yield from attempt(self.shape(path, item, inner["kind"], generics, is_built))
        elif kind == "enum":
            for variant in (self.api.item(self.crate, number) for number in inner["variants"]):
                shape = variant["inner"]["variant"]["kind"]
                yield from attempt(self.shape(f"{path}::{variant['name']}", variant, shape, generics, is_built))
        else:
            bound = {"trait_bound": {"modifier": "none", "trait": {"id": item["id"], "args": None}}}
            implementor = {"name": "S", "kind": {"type": {"is_synthetic": False, "bounds": [bound]}}}
            self.self_type = "S"
            for member in (self.api.item(self.crate, number) for number in inner["items"]):
                yield from attempt(self.value(f"S::{member['name']}", member["inner"], [{"params": [implementor], "where_predicates": []}]))

        for number in inner.get("impls", []):
            yield from attempt(self.implementation(self.api.item(self.crate, number)["inner"]["impl"]))
        for name, traits in self.traits.items():
            yield f"fn f<T: {' + '.join(traits)}>() {{}} let _ = f::<{name}>;"


def attempt(lines: Iterator[str]) -> Iterator[str]:
    """Leaves out the uses that need a type which cannot be named, and counts them."""
    try:
        yield from lines
    except Unnameable:
        yield "//"


def joined(uses: list[str]) -> list[str]:
    """Joins the functions that only borrow the same arguments, which compiles much faster."""
    bodies: dict[str, str] = {}
    others = []
    for use in uses:
        head, _, body = use.partition(" { ")
        if re.fullmatch(r"fn f\((\w+: &(?!mut)[\w:]+)?\)", head):
            bodies[head] = bodies.get(head, "") + body.removesuffix("}")
        else:
            others.append(use)
    return [f"{head} {{ {body}}}" for head, body in bodies.items()] + others


def document(checkout: Path) -> dict[str, Json]:
    target = Path(os.environ.get("CARGO_TARGET_DIR", checkout / "target"))
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": "-Zunstable-options --output-format=json --document-hidden-items"}
    packages = [f"--package={crate.replace('_', '-')}" for crate in CRATES]
    subprocess.run(["cargo", "doc", "--locked", "--no-deps", "--lib", *packages], cwd=checkout, env=environment, check=True)
    return {crate: json.loads((target / "doc" / f"{crate}.json").read_text()) for crate in CRATES}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--requests", action="store_true", help="also build every request")
    options = parser.parse_args()

    api = Api(document(options.checkout.resolve()))
    requests = api.reachable("overlay_control::api::Request") if options.requests else set()
    answers = api.reachable("overlay_control::api::Response")

    modules: dict[str, list[str]] = {}
    for path in sorted(path for paths in api.public_paths.values() for path in paths):
        module, _, name = path.rpartition("::")
        modules.setdefault(module, []).append(f"{name} as _")
    lines = [f"use {module}::{{{', '.join(names)}}};" for module, names in modules.items()]

    unnameable = 0
    for key in sorted(api.public_paths.keys() & api.items.keys()):
        crate, item = api.items[key]
        # A struct that an answer has too may grow, since requests take it from there or from `Default`.
        is_built = key in requests and (key not in answers or "enum" in item["inner"])
        uses = list(attempt(Writer(api, crate).uses(key, item, is_built)))
        unnameable += uses.count("//")
        lines += [f"const _: () = {{ {use} }};" for use in joined(uses) if use != "//"]

    print("// Written by tools/freeze-api.py at a release. Never edit it: if it stops compiling, mend the crate.")
    print(f"// It lacks {unnameable} uses that need a type which an outside program cannot name.")
    print("\n".join(dict.fromkeys(lines)))


if __name__ == "__main__":
    main()
