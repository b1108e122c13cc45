"""Runs the checker on a small workspace, before and after the changes in `cases`."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

import main
from cases import BREAKING, COMPATIBLE, INNER
from documents import CheckError

RUSTDOC = Path(__file__).resolve().parents[1] / "rustdoc-json"
FEATURES = {"default": ["fast"], "fast": [], "extra": []}


def document(directory: Path, crate: str, source: str, *flags: str | Path) -> None:
    directory.mkdir(exist_ok=True)
    command = [str(RUSTDOC), "-", "--edition=2024", "--crate-type=lib", "--crate-name", crate]
    result = subprocess.run(
        [*command, "-o", directory, *flags], input=source, text=True, capture_output=True
    )
    if result.returncode:
        raise RuntimeError(result.stderr)


class CheckerTest(unittest.TestCase):
    root: Path

    @classmethod
    def setUpClass(cls) -> None:
        cls.root = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        inner = cls.root / "libinner.rmeta"
        rustc = ["rustc", "-", "--crate-type=lib", "--crate-name=inner", "--emit=metadata"]
        subprocess.run([*rustc, "-o", inner], input=INNER, text=True, check=True)
        document(cls.root, "inner", INNER)
        states = {"released": (0, 0), "compatible": (0, 1), "breaking": (1, 1)}
        for state, (breaking, compatible) in states.items():
            modules = [(name, sources[breaking]) for name, sources in BREAKING.items()]
            modules += [(name, sources[compatible]) for name, sources in COMPATIBLE.items()]
            source = "\n".join(f"pub mod {name} {{ {body} }}" for name, body in modules)
            document(cls.root / state, "public", source, f"--extern=inner={inner}")
            (cls.root / state / "inner.json").symlink_to(cls.root / "inner.json")

    def setUp(self) -> None:
        self.listing = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.file = self.listing / "public.txt"
        self.file.touch()
        self.check("released", "1.0.0")
        self.released = self.file.read_text()

    def check(
        self,
        state: str,
        tag: str | None = None,
        features: dict[str, list[str]] = FEATURES,
        inner: str = "overlay/inner",
    ) -> None:
        packages = [
            {
                "manifest_path": f"/{directory}/Cargo.toml",
                "features": features,
                "targets": [{"name": name, "kind": ["lib"]}],
            }
            for name, directory in (("public", "overlay"), ("inner", inner))
        ]
        metadata = self.listing / "metadata.json"
        metadata.write_text(json.dumps({"workspace_root": "/", "packages": packages}))
        main.run(metadata, self.root / state, self.listing, tag)

    def test_unchanged_code_passes(self) -> None:
        self.check("released")

    def test_each_break_is_reported_and_no_compatible_change(self) -> None:
        with self.assertRaisesRegex(CheckError, "^breaking change") as caught:
            self.check("breaking")
        lines = [line for line in str(caught.exception).splitlines() if line.startswith("  1.0.0")]
        paths = {line.split()[1].split("::")[1] for line in lines}
        # A type without a public path is listed outside its module.
        modules = {"unexported_lost_method" if path[0] == "~" else path for path in paths}
        self.assertEqual(modules, set(BREAKING))

    def test_an_update_does_not_drop_a_released_line(self) -> None:
        with self.assertRaisesRegex(CheckError, "^breaking change"):
            self.check("breaking", "next")
        self.assertEqual(self.file.read_text(), self.released)

    def test_compatible_changes_only_add_lines(self) -> None:
        with self.assertRaisesRegex(CheckError, "(?s)out of date.*--update"):
            self.check("compatible")
        self.check("compatible", "next")
        self.check("compatible")
        lines = self.file.read_text().splitlines()
        self.assertIn("next  public::new_items::f fn()", lines)
        self.assertEqual([x for x in lines if not x.startswith("next")], self.released.splitlines())

    def test_an_unreleased_line_can_be_dropped(self) -> None:
        self.check("compatible", "next")
        self.check("released", "next")
        self.assertEqual(self.file.read_text(), self.released)

    def test_a_release_protects_the_unreleased_lines(self) -> None:
        self.check("compatible", "next")
        for version in ("1.0.0", "0.9.0", "soon"):
            with self.assertRaisesRegex(CheckError, "version"):
                self.check("compatible", version)
        self.check("compatible", "1.1.0")
        self.check("compatible")
        with self.assertRaisesRegex(CheckError, r"1\.1\.0 public::new_items::f fn\(\)"):
            self.check("released")

    def test_a_removed_feature_is_a_break(self) -> None:
        with self.assertRaisesRegex(CheckError, "1.0.0 public feature extra"):
            self.check("released", features={"default": ["fast"], "fast": []})
        with self.assertRaisesRegex(CheckError, "1.0.0 public default feature fast"):
            self.check("released", features={**FEATURES, "default": []})

    def test_a_library_must_be_listed_or_internal(self) -> None:
        with self.assertRaisesRegex(CheckError, "`inner` in `tools` is neither listed nor"):
            self.check("released", inner="tools")

    def test_a_malformed_line_is_rejected(self) -> None:
        self.file.write_text(f"<<<<<<< HEAD\n{self.released}")
        with self.assertRaisesRegex(CheckError, "line 1 of `public.txt`"):
            self.check("released", "next")

    def test_json_output_keeps_the_lints_of_rustdoc(self) -> None:
        with self.assertRaisesRegex(RuntimeError, "unresolved link to `Missing`"):
            document(self.listing, "links", "/// See [`Missing`].\npub fn f() {}", "-Dwarnings")
