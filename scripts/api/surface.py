"""The facts about the public crates on which a user's program can depend.

A fact is a path, a space and a statement. A compatible change only adds facts.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace

from crates import Crate
from documents import CheckError, Documents, Item, Json
from exports import TYPE_KINDS, Export, exports
from signatures import PLACEHOLDER, Printer, external_name, mentioned, placeholder

# Stable Rust cannot name most of these traits, and a bound on `Drop` is of no use.
IGNORED_TRAITS = {"Drop", "Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


def braced(parts: Iterable[str]) -> str:
    text = ", ".join(sorted(parts))
    return f"{{ {text} }}" if text else "{}"


class Surface:
    """Collects the facts, with placeholders for the workspace's types."""

    def __init__(self, docs: Documents, crates: list[Crate]) -> None:
        self.docs = docs
        self.facts: list[str] = []
        # Facts that follow from stronger ones: they satisfy a released line, but are not listed.
        self.implied: list[str] = []
        self.paths: dict[Item, list[Export]] = defaultdict(list)
        # Each type that users can reach, and the first public crate through which they do.
        self.types: dict[Item, str] = {}
        for crate in sorted(crates, key=lambda crate: crate.name):
            self.add_crate(crate)
        for item, paths in self.paths.items():
            self.types[item] = paths[0].path.split("::")[0]
        self.add_reachable_types()

    def add_crate(self, crate: Crate) -> None:
        name = crate.name
        self.facts.append(f"{name} crate")
        self.facts += [f"{name} feature {one}" for one in crate.features if one != "default"]
        self.facts += [f"{name} default feature {one}" for one in crate.default_features()]
        for export in exports(self.docs, self.docs.root(name), name, ()):
            item = export.target
            if not isinstance(item, Item):
                self.facts.append(f"{export.path} = {external_name(item)}")
            elif self.docs.kind(item) in TYPE_KINDS:
                self.paths[item].append(export)
                # `naming` drops this fact for the path that becomes the type's name.
                self.facts.append(f"{export.path} = {placeholder(item)}")
                # An alias does not include the constructor of a tuple or unit struct.
                if self.has_constructor(item) and not export.is_alias:
                    self.facts.append(f"{export.path} constructor")
            else:
                self.add_item(export.path, item, Printer(self.docs, item.crate))

    def add_reachable_types(self) -> None:
        """Describes each type and impl, and then the types that those descriptions mention."""
        pending = [(impl, self.impl_header(impl)) for impl in self.docs.impls()]
        described: set[Item] = set()
        scanned = 0
        while True:
            for fact in self.facts[scanned:]:
                items = mentioned(fact)
                is_about_type = PLACEHOLDER.match(fact)
                crate = self.types[items[0]] if is_about_type else fact.split()[0].split("::")[0]
                for item in items:
                    self.types.setdefault(item, crate)
            scanned = len(self.facts)
            if len(described) == len(self.types):
                return
            for item in [item for item in self.types if item not in described]:
                described.add(item)
                self.add_type(item)
            waiting = []
            for impl, header in pending:
                if header and all(item in self.types for item in header):
                    self.add_impl(impl, placeholder(header[0]))
                else:
                    waiting.append((impl, header))
            pending = waiting

    def add_item(self, path: str, item: Item, printer: Printer, suffix: str = "") -> None:
        inner = self.docs.inner(item)
        match self.docs.kind(item):
            case "module":
                text = "mod"
            case "macro" | "variant" as kind:
                text = kind
            case "function":
                text = printer.function(inner)
                self.implied.append(f"{path} {text.removeprefix('const ')}{suffix}")
            case "constant" | "assoc_const":
                text = f"const {printer.type(inner['type'])}"
            case "static":
                text = f"static {'mut ' * inner['is_mutable']}{printer.type(inner['type'])}"
            case "type_alias":
                printer = printer.within(inner["generics"]["params"])
                text = f"type{printer.parameters(inner['generics'])}"
                text += f" = {printer.type(inner['type'])}"
            case "assoc_type":
                printer = printer.within(inner["generics"]["params"])
                text = f"type{printer.parameters(inner['generics'])}"
                text += f": {printer.bounds(inner['bounds'])}" * bool(inner["bounds"])
                text += printer.where(inner["generics"])
            case kind:
                raise CheckError(f"scripts/api cannot describe `{path}`, which is a {kind}")
        self.facts.append(f"{path} {text}{suffix}")

    def add_type(self, item: Item) -> None:
        name, kind, inner = placeholder(item), self.docs.kind(item), self.docs.inner(item)
        generics = inner["generics"]
        printer = Printer(self.docs, item.crate).within(generics["params"])
        head = f"{'unsafe ' * inner.get('is_unsafe', False)}{kind}{printer.parameters(generics)}"
        if inner.get("bounds"):
            head += f": {printer.bounds(inner['bounds'])}"
        self.facts.append(f"{name} {head}{printer.where(generics)}")
        for attribute in self.docs.data(item)["attrs"]:
            if isinstance(attribute, dict) and "repr" in attribute:
                parts = attribute["repr"].items()
                self.facts += [f"{name} repr {key} {value}" for key, value in parts if value]
        if kind == "trait":
            self.add_trait(item, printer)
        elif kind == "enum":
            variants = self.docs.children(item, inner["variants"])
            if self.docs.is_exhaustive(item):
                self.facts.append(f"{name} exhaustive {braced(map(self.docs.name, variants))}")
            for variant in variants:
                if not self.docs.is_hidden(variant):
                    self.add_variant(f"{name}::{self.docs.name(variant)}", variant, printer)
        else:
            fields = self.fields(item)
            for field in filter(self.docs.is_public, fields):
                text = printer.type(self.docs.inner(field))
                self.facts.append(f"{name}::{self.docs.name(field)} field {text}")
            if self.is_constructible(item):
                self.facts.append(f"{name} exhaustive {braced(map(self.docs.name, fields))}")

    def add_variant(self, path: str, variant: Item, printer: Printer) -> None:
        inner = self.docs.inner(variant)
        fields = self.fields(variant)
        types = {self.docs.name(one): printer.type(self.docs.inner(one)) for one in fields}
        extensible = [f"{path} variant non_exhaustive"]
        extensible += [f"{path}::{name} field {text}" for name, text in types.items()]
        if inner["discriminant"]:
            self.facts.append(f"{path} discriminant {inner['discriminant']['value']}")
        if not self.docs.is_exhaustive(variant):
            self.facts += extensible
            return
        self.implied += extensible
        if inner["kind"] == "plain":
            shape = ""
        elif "tuple" in inner["kind"]:
            shape = f"({', '.join(types.values())})"
        else:
            shape = " " + braced([f"{name}: {text}" for name, text in types.items()])
        self.facts.append(f"{path} variant{shape}")

    def add_trait(self, item: Item, printer: Printer) -> None:
        name, inner = placeholder(item), self.docs.inner(item)
        required = []
        for member in self.docs.children(item, inner["items"]):
            key = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}
            if not self.docs.inner(member)[key[self.docs.kind(member)]]:
                required.append(self.docs.name(member))
            if not self.docs.is_hidden(member):
                self.add_item(f"{name}::{self.docs.name(member)}", member, printer)
        if inner["is_dyn_compatible"]:
            self.facts.append(f"{name} dyn compatible")
        # Users cannot implement a trait if they cannot name it or one of its supertraits.
        bounds = map(printer.bound, inner["bounds"])
        supertraits = [mentioned(text)[0] for text in bounds if PLACEHOLDER.match(text)]
        if all(trait in self.paths for trait in [item, *supertraits]):
            self.facts.append(f"{name} requires {braced(required)}")

    def impl_header(self, impl: Item) -> list[Item]:
        """Returns the workspace's types and traits that a user needs to reach an impl."""
        inner, printer = self.docs.inner(impl), Printer(self.docs, impl.crate)
        trait = inner["trait"]
        if inner["is_negative"] or (trait and trait["path"].split("::")[-1] in IGNORED_TRAITS):
            return []
        header = mentioned(printer.type(inner["for"]) + (printer.path(trait) if trait else ""))
        if inner["blanket_impl"]:
            # The copy does not say under which conditions it applies to a generic type.
            return [] if inner["for"]["resolved_path"]["args"] else header
        # An impl that is bounded by a private trait matters only through its copies.
        bounds = mentioned(printer.where(inner["generics"]))
        return header + [one for one in bounds if self.docs.data(one)["visibility"] != "public"]

    def add_impl(self, impl: Item, name: str) -> None:
        inner = self.docs.inner(impl)
        generics = inner["generics"]
        printer = Printer(self.docs, impl.crate).within(generics["params"])
        target = printer.type(inner["for"])
        printer = replace(printer, self_type=target)
        parameters, where = printer.parameters(generics), printer.where(generics)
        if inner["blanket_impl"]:
            parameters = where = ""
        members = self.docs.children(impl, inner["items"])
        if self.docs.is_hidden(impl):
            return
        if inner["trait"] is None:
            suffix = "" if target == name else f" in impl{parameters} {target}{where}"
            for member in filter(self.docs.is_public, members):
                self.add_item(f"{name}::{self.docs.name(member)}", member, printer, suffix)
            return
        trait = printer.path(inner["trait"])
        types = [
            f"type {self.docs.name(member)} = {printer.type(self.docs.inner(member)['type'])}"
            for member in members
            if self.docs.kind(member) == "assoc_type"
        ]
        if target == name and not where and not types and " " not in trait:
            self.facts.append(f"{name} implements {trait}")
        else:
            text = f"impl{parameters} {trait} for {'Self' if target == name else target}{where}"
            self.facts.append(f"{name} {text}" + f" {braced(types)}" * bool(types))

    def fields(self, item: Item) -> list[Item]:
        inner = self.docs.inner(item)
        ids: Json = []
        match inner.get("kind", inner):
            case {"tuple": found} | {"fields": found}:
                ids = found
            case {"plain": {"fields": found}} | {"struct": {"fields": found}}:
                ids = found
        return self.docs.children(item, ids)

    def is_constructible(self, item: Item) -> bool:
        return self.docs.is_exhaustive(item) and all(map(self.docs.is_public, self.fields(item)))

    def has_constructor(self, item: Item) -> bool:
        if self.docs.kind(item) != "struct":
            return False
        return "plain" not in self.docs.inner(item)["kind"] and self.is_constructible(item)
