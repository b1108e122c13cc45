"""Compares rustdoc's JSON with the committed listing. scripts/api-check runs this program."""

import argparse
import difflib
import gc
import sys
from pathlib import Path

from crates import public_crates, read_crates
from documents import CheckError, Documents
from listing import UNRELEASED, VERSION, Listing, broken, parse, read_files, render
from naming import named_facts
from surface import Surface

DIFF_LINES_MAX = 60


def run(metadata: Path, json: Path, directory: Path, tag: str | None) -> None:
    """Checks the listing, or with a tag, rewrites it and gives unreleased facts that tag."""
    files = read_files(directory)
    released = {fact: first for fact, first in parse(files).items() if first != UNRELEASED}
    if tag not in (None, UNRELEASED):
        check_version(str(tag), released)
    crates = read_crates(metadata)
    public = public_crates(crates, set(files), directory)
    surface = Surface(Documents(json, (crate.name for crate in crates)), public)
    facts, implied = named_facts(surface, list(released))
    if lost := broken(released, facts | implied):
        raise CheckError(describe_break(lost, released, facts))
    expected = render(dict.fromkeys(facts, tag or UNRELEASED) | released, set(files))
    if tag:
        for crate, text in expected.items():
            (directory / f"{crate}.txt").write_text(text, "utf-8")
    elif expected != files:
        raise CheckError(describe_difference(directory, files, expected))


def check_version(version: str, released: Listing) -> None:
    if not VERSION.fullmatch(version):
        raise CheckError(f"`{version}` is not a version such as 0.4.0")
    for earlier in set(released.values()):
        if list(map(int, earlier.split("."))) >= list(map(int, version.split("."))):
            raise CheckError(f"version `{version}` is not later than release {earlier}")


def describe_break(lost: list[str], released: Listing, facts: set[str]) -> str:
    lines = ["breaking change: the code no longer offers these released lines"]
    new = sorted(facts - released.keys())
    for fact in lost:
        path = fact.split()[0]
        lines.append(f"  {released[fact]} {fact}")
        lines += [f"    now {other}" for other in new if other.startswith(f"{path} ")]
    hint = 'hint: keep the released item and add a new one; see "Public API" in CONTRIBUTING.md'
    return "\n".join([*lines, hint])


def describe_difference(directory: Path, files: dict[str, str], expected: dict[str, str]) -> str:
    changes = [
        f"  {line}"
        for crate, text in files.items()
        for line in difflib.unified_diff(text.splitlines(), expected[crate].splitlines(), n=0)
        if not line.startswith(("---", "+++", "@@"))
    ]
    if len(changes) > DIFF_LINES_MAX:
        changes[DIFF_LINES_MAX:] = [f"  and {len(changes) - DIFF_LINES_MAX} more lines"]
    hint = "hint: make items private unless users need them, then run `scripts/api-check --update`"
    return "\n".join([f"the listing in `{directory}` is out of date", *changes, hint])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("metadata", type=Path, help="the output of `cargo metadata --no-deps`")
    parser.add_argument("json", type=Path, help="the directory with rustdoc's JSON")
    parser.add_argument("listing", type=Path, help="the directory with the listing")
    parser.add_argument("--write", metavar="TAG", help="rewrite the listing; `next` or a version")
    arguments = parser.parse_args()
    # The JSON has millions of objects and no cycles, so garbage collection would only cost time.
    gc.disable()
    try:
        run(arguments.metadata, arguments.json, arguments.listing, arguments.write)
    except CheckError as error:
        sys.exit(f"api-check: {error}")


if __name__ == "__main__":
    main()
