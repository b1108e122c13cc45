"""rustdoc's JSON of a workspace, with references between its crates resolved."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any

# The version that the toolchain in rust-toolchain.toml writes.
FORMAT_VERSION = 61


class CheckError(Exception):
    """A failure with a message for the user."""


@dataclass(frozen=True, order=True)
class Item:
    """The identity of a definition. An id is valid only in its own crate's document."""

    crate: str
    id: int


class Documents:
    """The documents of all libraries, including their private and hidden items."""

    def __init__(self, directory: Path, crates: Iterable[str]) -> None:
        self.documents = {crate: load(directory / f"{crate}.json") for crate in sorted(crates)}
        self.definitions = {
            (entry["kind"], *entry["path"]): Item(crate, int(number))
            for crate, document in self.documents.items()
            for number, entry in document["paths"].items()
            if entry["crate_id"] == 0
        }

    def root(self, crate: str) -> Item:
        return Item(crate, self.documents[crate]["root"])

    def data(self, item: Item) -> Json:
        return self.documents[item.crate]["index"][str(item.id)]

    def kind(self, item: Item) -> str:
        return str(next(iter(self.data(item)["inner"])))

    def inner(self, item: Item) -> Json:
        return self.data(item)["inner"][self.kind(item)]

    def name(self, item: Item) -> str:
        return str(self.data(item)["name"])

    def children(self, item: Item, ids: Iterable[int]) -> list[Item]:
        return [Item(item.crate, number) for number in ids]

    def is_hidden(self, item: Item) -> bool:
        return {"other": "#[doc(hidden)]"} in self.data(item)["attrs"]

    def is_public(self, item: Item) -> bool:
        return self.data(item)["visibility"] == "public" and not self.is_hidden(item)

    def is_exhaustive(self, item: Item) -> bool:
        return "non_exhaustive" not in self.data(item)["attrs"]

    def resolve(self, crate: str, number: int) -> Item | tuple[str, ...]:
        """Returns the definition behind an id, or its path if it is outside the workspace."""
        document = self.documents[crate]
        local = document["index"].get(str(number))
        if local is not None and local["crate_id"] == 0:
            return Item(crate, number)
        # rustdoc omits the types that derive macros declare inside anonymous constants.
        entry = document["paths"].get(str(number), {"path": ["_"]})
        if entry["path"][0] not in self.documents:
            return tuple(entry["path"])
        found = self.definitions.get((entry["kind"], *entry["path"]))
        if found is None:
            raise CheckError(f"`{crate}` uses `{'::'.join(entry['path'])}`, which rustdoc omitted")
        return found

    def impls(self) -> Iterator[Item]:
        """Yields all impls.

        rustdoc copies each blanket impl to the types that it applies to. Such a copy is included
        only if the workspace defines the trait.
        """
        for crate, document in self.documents.items():
            for entry in document["index"].values():
                impl = entry["inner"].get("impl")
                if impl is None:
                    continue
                if impl["blanket_impl"] is None:
                    is_included = entry["crate_id"] == 0
                else:
                    path = document["paths"].get(str(impl["trait"]["id"]))
                    is_included = path is None or path["path"][0] in self.documents
                if is_included:
                    yield Item(crate, entry["id"])


def load(path: Path) -> Json:
    document = json.loads(path.read_bytes())
    if document["format_version"] != FORMAT_VERSION:
        raise CheckError(
            f"`{path}` has format version {document['format_version']}, not {FORMAT_VERSION}\n"
            "hint: adapt scripts/api to the new toolchain, and delete cached JSON of releases"
        )
    return document
