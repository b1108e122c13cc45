"""Chooses one name for each type, and keeps the released name wherever the type has moved.

A type is named by one of its public paths. A type that users reach only through signatures is named
`crate::~Name`, and is recognised by its position in released signatures.
"""

import re
from collections import defaultdict

from documents import Item
from signatures import PLACEHOLDER, mentioned
from surface import Surface

DEFINITION = re.compile(r"(\S+) (struct|enum|union|(unsafe )?trait)\b")
UNEXPORTED = re.compile(r"\w+::~\w+")


def named_facts(surface: Surface, released: list[str]) -> tuple[set[str], set[str]]:
    """Returns the surface's facts and its implied facts, with names instead of placeholders."""
    defined = {found[1] for fact in released if (found := DEFINITION.match(fact))}
    names: dict[Item, str] = {}
    for item, paths in surface.paths.items():
        if known := defined.intersection(export.path for export in paths):
            names[item] = min(known)
    while match_unexported(surface, released, names):
        pass
    name_new_types(surface, names)
    facts = {substitute(fact, names) for fact in surface.facts}
    implied = {substitute(fact, names) for fact in surface.implied}
    return facts - {f"{name} = {name}" for name in names.values()}, implied


def substitute(fact: str, names: dict[Item, str]) -> str:
    return PLACEHOLDER.sub(lambda found: names.get(Item(found[1], int(found[2])), "…"), fact)


def match_unexported(surface: Surface, released: list[str], names: dict[Item, str]) -> bool:
    """Gives released `~` names to the types in their positions. Returns whether it gave any."""
    taken = set(names.values())
    patterns: dict[str, list[list[str]]] = defaultdict(list)
    for fact in released:
        if "~" in fact:
            pattern = UNEXPORTED.sub(lambda found: found[0] if found[0] in taken else "…", fact)
            patterns[pattern].append([x for x in UNEXPORTED.findall(fact) if x not in taken])
    count = len(names)
    matches: list[tuple[Item, str]] = []
    for fact in surface.facts:
        pattern = substitute(fact, names)
        # Many types share a fact such as `… implements Clone`, so it identifies none of them.
        if not pattern.startswith("…") and len(patterns.get(pattern, [])) == 1:
            matches += zip([x for x in mentioned(fact) if x not in names], patterns[pattern][0])
    # If one signature changed its type, the type that kept its name takes precedence.
    matches.sort(key=lambda match: not match[1].endswith(f"~{surface.docs.name(match[0])}"))
    for item, name in matches:
        if item not in names and name not in taken:
            names[item] = name
            taken.add(name)
    return len(names) > count


def name_new_types(surface: Surface, names: dict[Item, str]) -> None:
    taken = set(names.values())
    for item, crate in surface.types.items():
        if item in names:
            continue
        if paths := surface.paths.get(item):
            # Prefer the defining crate, then a path that is no alias, then the shortest path.
            *_, name = min(
                (not x.path.startswith(f"{item.crate}::"), x.is_alias, x.path.count("::"), x.path)
                for x in paths
            )
        else:
            name = stem = f"{crate}::~{surface.docs.name(item)}"
            number = 1
            while name in taken:
                number += 1
                name = f"{stem}{number}"
        names[item] = name
        taken.add(name)
