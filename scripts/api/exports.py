"""The paths at which users can import items."""

from collections.abc import Iterator
from dataclasses import dataclass

from documents import CheckError, Documents, Item

TYPE_KINDS = {"struct", "enum", "union", "trait"}


@dataclass(frozen=True)
class Export:
    path: str
    # A tuple is the path of an item outside the workspace.
    target: Item | tuple[str, ...]
    is_alias: bool = False


def exports(docs: Documents, module: Item, path: str, outer: tuple[Item, ...]) -> Iterator[Export]:
    """Yields all paths below a module. `outer` stops the recursion at cyclic re-exports."""
    for name, target in members(docs, module, ()):
        below = f"{path}::{name}"
        if isinstance(target, Item) and (renamed := alias_target(docs, target)):
            yield Export(below, renamed, is_alias=True)
            continue
        yield Export(below, target)
        if isinstance(target, Item) and docs.kind(target) == "module":
            if target not in (*outer, module):
                yield from exports(docs, target, below, (*outer, module))


def members(
    docs: Documents, module: Item, importers: tuple[Item, ...]
) -> list[tuple[str, Item | tuple[str, ...]]]:
    """Returns the public names in a module, or the variants of an enum."""
    if module in importers:
        return []
    if docs.kind(module) == "enum":
        variants = docs.children(module, docs.inner(module)["variants"])
        return [(docs.name(one), one) for one in variants if not docs.is_hidden(one)]
    named: list[tuple[str, Item | tuple[str, ...]]] = []
    globbed = []
    for item in filter(docs.is_public, docs.children(module, docs.inner(module)["items"])):
        inner = docs.inner(item)
        if docs.kind(item) != "use":
            named.append((docs.name(item), item))
            continue
        is_primitive = inner["id"] is None
        target = (inner["source"],) if is_primitive else docs.resolve(item.crate, inner["id"])
        if not inner["is_glob"]:
            if not (isinstance(target, Item) and docs.is_hidden(target)):
                named.append((inner["name"], target))
        elif isinstance(target, Item):
            globbed += members(docs, target, (*importers, module))
        else:
            raise CheckError(
                f"`pub use {inner['source']}::*` re-exports unknown items of a dependency\n"
                "hint: re-export each item by name"
            )
    shadowed = {(name, is_value(docs, target)) for name, target in named}
    return named + [one for one in globbed if (one[0], is_value(docs, one[1])) not in shadowed]


def is_value(docs: Documents, target: Item | tuple[str, ...]) -> bool:
    return isinstance(target, Item) and docs.kind(target) in {"function", "constant", "static"}


def alias_target(docs: Documents, item: Item) -> Item | None:
    """Returns the workspace's type for which an alias is only another name."""
    if docs.kind(item) != "type_alias":
        return None
    alias = docs.inner(item)
    path = alias["type"].get("resolved_path")
    target = path and docs.resolve(item.crate, path["id"])
    if not isinstance(target, Item):
        return None
    parameters = [parameter["name"] for parameter in alias["generics"]["params"]]
    arguments = [
        argument.get("lifetime") or argument.get("type", {}).get("generic")
        for argument in (path["args"]["angle_bracketed"]["args"] if path["args"] else [])
    ]
    if parameters != arguments:
        return None
    return target if docs.kind(target) in TYPE_KINDS else alias_target(docs, target)
