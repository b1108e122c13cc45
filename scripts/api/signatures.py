"""Prints types and signatures without the details that users cannot depend on.

Parameter names and elided lifetimes are omitted, generic parameters are numbered, bounds are
sorted, and the workspace's aliases are expanded. The workspace's types are printed as placeholders,
which `naming` replaces.
"""

import re
from dataclasses import dataclass, field, replace

from documents import CheckError, Documents, Item, Json

PLACEHOLDER = re.compile(r"«(\w+):(\d+)»")

# Items of the standard library that are printed without their module.
UNQUALIFIED = set(
    """Arc AsRef BTreeMap BTreeSet Box Clone Copy Debug Default Display Drop Duration Eq Fn FnMut
    FnOnce From FromStr Future Hash Instant Into IntoIterator IpAddr Ipv4Addr Ipv6Addr Iterator
    Option Ord PartialEq PartialOrd Path PathBuf Pin RefUnwindSafe Send Sized String Sync TryFrom
    Unpin UnwindSafe Vec""".split()
)


def placeholder(item: Item) -> str:
    return f"«{item.crate}:{item.id}»"


def mentioned(text: str) -> list[Item]:
    return [Item(crate, int(number)) for crate, number in PLACEHOLDER.findall(text)]


def external_name(path: tuple[str, ...]) -> str:
    """Omits the private modules of `std` and serde, which change between their versions."""
    if path[0] in {"core", "alloc", "std"} and len(path) > 2:
        is_known = path[-1] in UNQUALIFIED or path[1] == "result"
        return path[-1] if is_known else f"std::{path[1]}::{path[-1]}"
    if path[0] in {"serde", "serde_core"}:
        return f"serde::{path[-1]}"
    return "::".join(path)


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass(frozen=True)
class Printer:
    """Prints the JSON of one crate, within the scope of some generic parameters."""

    docs: Documents
    crate: str
    scope: dict[str, str] = field(default_factory=dict)
    self_type: str = ""

    def within(self, parameters: Json) -> "Printer":
        scope = dict(self.scope)
        for parameter in declared(parameters):
            prefix = "'l" if "lifetime" in parameter["kind"] else "T"
            count = sum(name.startswith(prefix) for name in scope.values())
            scope[parameter["name"]] = f"{prefix}{count}"
        return replace(self, scope=scope)

    def variable(self, name: str) -> str:
        return self.scope.get(name, name)

    def type(self, value: Json) -> str:
        text = self.expanded(value)
        return "Self" if text == self.self_type else text

    def expanded(self, value: Json) -> str:
        match value:
            case {"resolved_path": path}:
                return self.path(path)
            case {"generic": name} | {"primitive": name}:
                return self.variable(name)
            case {"tuple": parts}:
                return f"({self.types(parts)}{',' * (len(parts) == 1)})"
            case {"slice": element}:
                return f"[{self.type(element)}]"
            case {"array": {"type": element, "len": length}}:
                return f"[{self.type(element)}; {self.variable(length)}]"
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": mutable, "type": target}}:
                named = "" if lifetime in (None, "'_") else f"{self.variable(lifetime)} "
                return f"&{named}{'mut ' * mutable}{self.type(target)}"
            case {"raw_pointer": {"is_mutable": mutable, "type": target}}:
                return f"*{'mut' if mutable else 'const'} {self.type(target)}"
            case {"impl_trait": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": {"traits": traits, "lifetime": lifetime}}:
                bounds = [{"trait_bound": trait} for trait in traits]
                return f"dyn {self.bounds(bounds + [{'outlives': lifetime}] * bool(lifetime))}"
            case {"function_pointer": function}:
                printer = self.within(function["generic_params"])
                return f"{qualifiers(function['header'])}fn{printer.signature(function['sig'])}"
            case {"qualified_path": {"name": name, "self_type": owner, "trait": trait}}:
                cast = f" as {self.path({**trait, 'args': None})}" if trait else ""
                arguments = self.arguments(value["qualified_path"]["args"])
                return f"<{self.type(owner)}{cast}>::{name}{arguments}"
        raise CheckError(f"scripts/api cannot print the type {value}")

    def types(self, values: Json) -> str:
        return ", ".join(map(self.type, values))

    def path(self, path: Json) -> str:
        target = self.docs.resolve(self.crate, path["id"])
        if not isinstance(target, Item):
            return external_name(target) + self.arguments(path["args"])
        if self.docs.kind(target) != "type_alias":
            return placeholder(target) + self.arguments(path["args"])
        alias = self.docs.inner(target)
        given = path["args"]["angle_bracketed"]["args"] if path["args"] else []
        lifetimes = [self.term(one) for one in given if "lifetime" in one]
        others = [self.term(one) for one in given if "lifetime" not in one]
        printer = Printer(self.docs, target.crate, {}, self.self_type)
        for parameter in alias["generics"]["params"]:
            if "lifetime" in parameter["kind"]:
                argument = lifetimes.pop(0) if lifetimes else "'_"
            else:
                argument = others.pop(0) if others else printer.default(parameter)
            printer.scope[parameter["name"]] = argument
        return printer.expanded(alias["type"])

    def term(self, value: Json) -> str:
        match value:
            case {"lifetime": name} | {"const": {"expr": name}} | {"constant": {"expr": name}}:
                return self.variable(name)
        return self.type(value["type"])

    def arguments(self, value: Json) -> str:
        if not value:
            return ""
        if call := value.get("parenthesized"):
            return f"({self.types(call['inputs'])}){self.output(call['output'])}"
        parts = [self.term(argument) for argument in value["angle_bracketed"]["args"]]
        for constraint in sorted(value["angle_bracketed"]["constraints"], key=lambda c: c["name"]):
            match constraint["binding"]:
                case {"equality": term}:
                    parts.append(f"{constraint['name']} = {self.term(term)}")
                case {"constraint": bounds}:
                    parts.append(f"{constraint['name']}: {self.bounds(bounds)}")
        return angled([part for part in parts if part != "'_"])

    def bound(self, value: Json) -> str:
        match value:
            case {"trait_bound": bound}:
                path = self.within(bound["generic_params"]).path(bound["trait"])
                return f"?{path}" if bound.get("modifier") == "maybe" else path
            case {"use": captured}:
                names = [self.variable(name) for one in captured for name in one.values()]
                return f"use<{', '.join(names)}>"
        return self.variable(value["outlives"])

    def bounds(self, values: Json) -> str:
        return " + ".join(sorted(map(self.bound, values), key=self.order))

    def order(self, text: str) -> str:
        """Returns a sort key that is independent of rustdoc's ids."""
        return PLACEHOLDER.sub(lambda found: self.docs.name(mentioned(found[0])[0]), text)

    def default(self, parameter: Json) -> str:
        match parameter["kind"]:
            case {"type": {"default": value}} if value:
                return self.type(value)
            case {"const": {"default": value}} if value:
                return str(value)
        return ""

    def parameters(self, generics: Json) -> str:
        parts = []
        for parameter in declared(generics["params"]):
            text = self.variable(parameter["name"])
            if constant := parameter["kind"].get("const"):
                text = f"const {text}: {self.type(constant['type'])}"
            default = self.default(parameter)
            parts.append(f"{text} = {default}" if default else text)
        return angled(parts)

    def where(self, generics: Json) -> str:
        """Prints all bounds, whether they were written inline or in a `where` clause."""
        clauses: dict[str, list[Json]] = {}
        for parameter in declared(generics["params"]):
            (kind,) = parameter["kind"].values()
            bounds = kind.get("bounds", []) + [{"outlives": x} for x in kind.get("outlives", [])]
            clauses[self.variable(parameter["name"])] = bounds
        for predicate in generics["where_predicates"]:
            match predicate:
                case {"bound_predicate": {"type": subject, "bounds": bounds} as clause}:
                    more = clause["generic_params"]
                    for bound in bounds:
                        if trait := bound.get("trait_bound"):
                            binders = more + trait["generic_params"]
                            bound = {"trait_bound": {**trait, "generic_params": binders}}
                        clauses.setdefault(self.within(more).type(subject), []).append(bound)
                case {"lifetime_predicate": {"lifetime": name, "outlives": outlives}}:
                    bounds = [{"outlives": lifetime} for lifetime in outlives]
                    clauses.setdefault(self.variable(name), []).extend(bounds)
                case _:
                    raise CheckError(f"scripts/api cannot print the predicate {predicate}")
        parts = [f"{name}: {self.bounds(bounds)}" for name, bounds in clauses.items() if bounds]
        return f" where {', '.join(sorted(parts, key=self.order))}" if parts else ""

    def output(self, value: Json) -> str:
        return "" if value in (None, {"tuple": []}) else f" -> {self.type(value)}"

    def signature(self, signature: Json) -> str:
        inputs = []
        for name, value in signature["inputs"]:
            text = self.type(value)
            if name == "self":
                is_plain = re.fullmatch(r"(&('\w+ )?(mut )?)?Self", text)
                text = text.replace("Self", "self") if is_plain else f"self: {text}"
            inputs.append(text)
        return f"({', '.join(inputs)}){self.output(signature['output'])}"

    def function(self, function: Json) -> str:
        generics = function["generics"]
        printer = self.within(generics["params"])
        head = f"{qualifiers(function['header'])}fn{printer.parameters(generics)}"
        return head + printer.signature(function["sig"]) + printer.where(generics)


def declared(parameters: Json) -> Json:
    """Omits the parameters that rustdoc adds for arguments of type `impl Trait`."""
    return [one for one in parameters if not one["kind"].get("type", {}).get("is_synthetic")]


def qualifiers(header: Json) -> str:
    words = [word for word in ("const", "async", "unsafe") if header[f"is_{word}"]]
    if header["abi"] != "Rust":
        words.append(f"extern {next(iter(header['abi']))}")
    return "".join(f"{word} " for word in words)
