"""The workspace's libraries, from the output of `cargo metadata`."""

import json
from dataclasses import dataclass
from pathlib import Path

from documents import CheckError


@dataclass(frozen=True)
class Crate:
    name: str
    # Relative to the workspace.
    directory: Path
    features: dict[str, list[str]]

    def is_internal(self) -> bool:
        match self.directory.parts:
            case ("agent" | "overlay", _, *_) | ("collections" | "tests", *_):
                return True
        return False

    def default_features(self) -> set[str]:
        """Returns the features that `default` enables, directly or through other features."""
        found: set[str] = set()
        pending = ["default"]
        while pending:
            for feature in self.features.get(pending.pop(), []):
                if feature in self.features and feature not in found:
                    found.add(feature)
                    pending.append(feature)
        return found


def read_crates(metadata: Path) -> list[Crate]:
    workspace = json.loads(metadata.read_bytes())
    return [
        Crate(
            target["name"],
            Path(package["manifest_path"]).parent.relative_to(workspace["workspace_root"]),
            package["features"],
        )
        for package in workspace["packages"]
        for target in package["targets"]
        if {"lib", "rlib", "dylib", "proc-macro"} & set(target["kind"])
    ]


def public_crates(crates: list[Crate], listed: set[str], listing: Path) -> list[Crate]:
    """Returns the listed crates, and fails if any other crate is not internal."""
    for crate in crates:
        if crate.name not in listed and not crate.is_internal():
            raise CheckError(
                f"library `{crate.name}` in `{crate.directory}` is neither listed nor internal\n"
                "hint: move it below agent/, overlay/ or tests/; if users need it, create an empty "
                f"{listing}/{crate.name}.txt and run `scripts/api-check --update`"
            )
    return [crate for crate in crates if crate.name in listed]
