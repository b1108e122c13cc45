"""Tests the command that scripts/steps prints after a failure."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

STEPS = Path(__file__).resolve().parents[1] / "steps"
HINT = "hint: to repeat the failed steps, run: "
# Shaped like scripts/ci. A step fails if its name starts with `bad`.
TIER = f"""#!/usr/bin/env bash
[[ " $* " == *' --step '* ]] || exec '{STEPS}' ./tier "$@" <<'PLAN'
build   one  60
bad-a   one  60  build
skipped one  60  bad-a
bad-b   two  60
good    two  60
PLAN
echo "$*" >>calls
[[ ${{*: -1}} != bad* ]]
"""


class RepeatCommand(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        (self.root / "tier").write_text(TIER)
        (self.root / "tier").chmod(0o755)

    def shell(self, command: str) -> tuple[int, str]:
        """Returns the exit status, and both output streams."""
        result = subprocess.run(
            ["bash", "-c", command],
            cwd=self.root,
            env={"PATH": os.environ["PATH"]},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        return result.returncode, result.stdout

    def test_the_last_line_names_only_the_failed_steps(self) -> None:
        status, output = self.shell("./tier")
        self.assertEqual((status, output.splitlines()[-1]), (1, f"{HINT}./tier bad-a bad-b"))

    def test_a_success_prints_no_command(self) -> None:
        status, output = self.shell("./tier good")
        self.assertEqual(status, 0)
        self.assertNotIn(HINT, output)

    def test_an_option_reaches_each_step(self) -> None:
        self.shell("./tier --size=2 bad-a")
        calls = (self.root / "calls").read_text().splitlines()
        self.assertEqual(calls, ["--size=2 --step build", "--size=2 --step bad-a"])

    def test_the_command_keeps_options_and_test_variables_but_no_token(self) -> None:
        command = "WEFT_SEEDS=7..8 WEFT_STEPS='[\"a b\"]' ./tier --size=2 bad-b"
        _, output = self.shell(f"WEFT_TOKEN=secret {command}")
        self.assertEqual(output.splitlines()[-1], HINT + command)
