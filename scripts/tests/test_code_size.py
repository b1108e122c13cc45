"""Tests the growth limit of scripts/code-size, with stand-ins for the build and for `size`."""

import json
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[1] / "code-size"
RELEASE = {"large": 980, "small": 20, "dependencies": 500, "executables": 9000}
# Each artifact's path starts with its size in bytes.
SIZE = '#!/bin/sh\necho ".text ${2%%.*} 0"\n'
# The script compares sizes only on this architecture, and the tests must run on any.
SITE = 'import platform\nplatform.machine = lambda: "x86_64"\n'


def message(name: str, kilobytes: int) -> str:
    is_executable = name == "executables"
    artifact = {
        "reason": "compiler-artifact",
        "package_id": "registry+index" if name == "dependencies" else "path+file",
        "target": {"name": name},
        "executable": f"{kilobytes}000.bin" if is_executable else None,
        "filenames": [] if is_executable else [f"{kilobytes}000.rlib"],
    }
    return json.dumps(artifact) + "\n"


class GrowthLimit(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        for name in ("scripts", "tests"):
            (self.root / name).mkdir()
        shutil.copy(SCRIPT, self.root / "scripts")
        (self.root / "size").write_text(SIZE)
        (self.root / "size").chmod(0o755)
        (self.root / "sitecustomize.py").write_text(SITE)
        self.file = self.root / "tests/code-size.txt"
        self.assertEqual(self.errors(RELEASE, "--update"), [])

    def errors(self, sizes: dict[str, int], *arguments: str) -> list[str]:
        result = subprocess.run(
            [str(self.root / "scripts/code-size"), *arguments],
            input="".join(message(name, size) for name, size in sizes.items()),
            env={"PATH": f"{self.root}:{os.environ['PATH']}", "PYTHONPATH": str(self.root)},
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(result.returncode, 1 if result.stderr else 0, result.stderr)
        return result.stderr.splitlines()

    def test_an_update_stores_the_sizes_without_a_margin(self) -> None:
        rows = (line.split() for line in self.file.read_text().splitlines()[1:])
        self.assertEqual({name: int(size) for size, name in rows}, RELEASE)

    def test_growth_of_twenty_percent_passes_and_leaves_the_file_unchanged(self) -> None:
        before = self.file.read_text()
        sizes = {"large": 1180, "small": 20, "dependencies": 600, "executables": 10800}
        self.assertEqual(self.errors(sizes), [])
        self.assertEqual(self.file.read_text(), before)

    def test_more_growth_of_any_total_fails(self) -> None:
        cases = [
            ("large", 1181, "libraries: 1201 kB"),
            ("dependencies", 601, "dependencies: 601 kB"),
            ("executables", 10801, "executables: 10801 kB"),
        ]
        for name, size, expected in cases:
            with self.subTest(name):
                self.assertIn(expected, "".join(self.errors(RELEASE | {name: size})))

    def test_a_failure_lists_the_libraries_that_grew_most_first(self) -> None:
        errors = self.errors(RELEASE | {"large": 990, "new": 200})
        self.assertEqual([line.split()[1] for line in errors[1:-1]], ["new:", "large:"])

    def test_shrinking_and_a_removed_crate_pass(self) -> None:
        self.assertEqual(self.errors({"large": 100, "dependencies": 100, "executables": 100}), [])

    def test_small_new_and_split_crates_pass(self) -> None:
        for change in ({"small": 60}, {"new": 90}, {"large": 480, "new": 500}):
            with self.subTest(change):
                self.assertEqual(self.errors(RELEASE | change), [])
