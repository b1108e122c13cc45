"""Tests the selections and seeds of .ci/long, in a copy where stand-ins replace what it runs."""

import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import unittest
from datetime import date, datetime, timedelta, timezone
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# Twelve nights contain every combination of the variants. These also span two years.
NIGHTS = [str(date(2026, 12, 26) + timedelta(days)) for days in range(12)]
# Logs its call, and fails if the call contains the text in the file `failing`.
STAND_IN = """#!/usr/bin/env bash
call="${0##*/} $*"
echo "seeds=${WEFT_SEEDS:-} engine=${WEFT_TEST_ENGINE:-} fast=${WEFT_FAST_PATH:-} $call" >>calls
case $call in
  'cargo metadata'*) echo '{"target_directory": "target"}' ;;
  'cargo test'*--list*) echo 'example: test' ;;
  *) [[ ! -e failing || $call != *"$(<failing)"* ]] ;;
esac
"""


class LongTier(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        scripts = [path.name for path in (REPOSITORY / "scripts").iterdir() if path.is_file()]
        for name in ["bin/cargo", "bin/make", "target/debug/sim", *(f"scripts/{s}" for s in scripts)]:
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(STAND_IN)
            path.chmod(0o755)
        (self.root / ".ci").mkdir()
        for name in (".ci/long", "scripts/steps"):
            shutil.copy(REPOSITORY / name, self.root / name)

    def run_command(self, *command: str) -> subprocess.CompletedProcess[str]:
        (self.root / "calls").write_text("")
        environment = {"PATH": f"{self.root / 'bin'}:{os.environ['PATH']}"}
        return subprocess.run(
            command, cwd=self.root, env=environment, capture_output=True, text=True, check=False
        )

    def long(self, *arguments: str) -> str:
        result = self.run_command(".ci/long", *arguments)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def parts(self, *selections: str, night: str = NIGHTS[0]) -> list[str]:
        return self.long(f"--date={night}", "--list", *selections).split()

    def calls(self) -> str:
        return (self.root / "calls").read_text()

    def seeds(self, part: str, night: str) -> range:
        """Returns the seeds that the part's last command receives."""
        self.long(f"--date={night}", "--step", part)
        first, end = re.findall(r"^seeds=(\d+)\.\.(\d+) ", self.calls(), re.MULTILINE)[-1]
        return range(int(first), int(end))

    def test_every_part_belongs_to_a_selection(self) -> None:
        selected = set(self.parts("release", "deep"))
        for night in NIGHTS:
            selected.update(self.parts("nightly", night=night))
        self.assertEqual(set(self.parts()) - selected, set())

    def test_every_part_runs_alone(self) -> None:
        for part in self.parts():
            with self.subTest(part):
                self.long("--step", part)
                self.assertNotEqual(self.calls(), "")

    def test_only_the_nightly_selection_depends_on_the_date(self) -> None:
        for selection in ("release", "deep"):
            self.assertEqual(self.parts(selection), self.parts(selection, night=NIGHTS[1]))
        self.assertNotEqual(self.parts("nightly"), self.parts("nightly", night=NIGHTS[1]))

    def test_each_night_has_one_variant_of_each_suite_and_all_variants_occur(self) -> None:
        suites = [
            {"agents", "bridge-agents"},
            {"system"},
            {"scale"},
            {"nomad"},
            {"docker", "docker-26", "docker-28", "bridge-docker"},
            {"guides-others", "guides-swarm", "guides-upgrades"},
            {"kernel-5.10", "kernel-6.1", "kernel-6.12"},
        ]
        nights = [set(self.parts("nightly", night=night)) for night in NIGHTS]
        for variants in suites:
            self.assertEqual({len(variants & night) for night in nights}, {1}, variants)
            self.assertLessEqual(variants, set().union(*nights))

    def test_a_variant_reaches_the_tests(self) -> None:
        cases = [("docker-28", "engine=28 fast= "), ("bridge-docker", "engine= fast=false ")]
        for part, expected in cases:
            self.long("--step", part)
            self.assertIn(f"{expected}cargo test", self.calls().splitlines()[-1])

    def test_the_default_is_the_nightly_selection(self) -> None:
        started = re.findall(r"^== (\S+): started", self.long(f"--date={NIGHTS[0]}"), re.MULTILINE)
        self.assertEqual(started, self.parts("nightly"))

    def test_a_list_has_a_json_form_and_runs_nothing(self) -> None:
        self.assertEqual(json.loads(self.long("--list", "--json")), self.parts())
        self.assertEqual(json.loads(self.long("--list", "--json", "deep")), self.parts("deep"))
        self.assertEqual(self.calls(), "")

    def test_seeds_continue_where_the_previous_night_ended(self) -> None:
        daily = [part for part in self.parts("nightly") if part.startswith("daily-")]
        self.assertNotEqual(daily, [])
        for part in daily:
            with self.subTest(part):
                first, second = self.seeds(part, "2026-12-31"), self.seeds(part, "2027-01-01")
                self.assertGreater(len(first), 0)
                self.assertEqual(second, range(first.stop, first.stop + len(first)))

    def test_seeds_fill_a_topology_and_a_round_of_host_changes(self) -> None:
        for part, group in (("daily-policies", 10), ("daily-host-changes", 3)):
            for night in NIGHTS[:2]:
                seeds = self.seeds(part, night)
                self.assertEqual((seeds.start % group, seeds.stop % group), (0, 0), part)

    def test_a_failure_ends_with_a_command_that_runs_the_same_seeds(self) -> None:
        (self.root / "failing").write_text("sim --seeds")
        failure = self.run_command(".ci/long", f"--date={NIGHTS[0]}", "daily-sim", "nomad")
        seeds = re.findall(r"sim --seeds .*", self.calls())
        command = failure.stdout.splitlines()[-1].partition("run: ")[2]
        self.assertEqual(failure.returncode, 1)
        self.assertEqual(command, f".ci/long --date={NIGHTS[0]} daily-sim")
        self.assertEqual(self.run_command(*shlex.split(command)).returncode, 1)
        self.assertEqual(re.findall(r"sim --seeds .*", self.calls()), seeds)

    def test_a_failure_without_a_date_prints_the_current_one(self) -> None:
        (self.root / "failing").write_text("installed")
        before = datetime.now(timezone.utc).date()
        last_line = self.run_command(".ci/long", "cargo-install").stdout.splitlines()[-1]
        after = datetime.now(timezone.utc).date()
        self.assertRegex(last_line, f"--date=({before}|{after}) cargo-install$")

    def test_bad_arguments_run_no_part(self) -> None:
        dates = ["yesterday", "2027-02-30", "1969-12-31", ""]
        for argument in ["weekly", "--weekly", "--json", *(f"--date={text}" for text in dates)]:
            with self.subTest(argument):
                result = self.run_command(".ci/long", argument)
                self.assertEqual((result.returncode, result.stdout), (2, ""))
                self.assertIn("\nhint: ", result.stderr)
