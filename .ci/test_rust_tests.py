"""Tests rust_tests.py on a small program of tests, and the choice of the short run. The stage lint runs this file."""

import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import short_run
import summary

SOURCE = r"""
#[test] fn passes() { println!("\x1b<&") }
#[test] fn passes_too() { assert!(std::fs::exists("tests.rs").unwrap()) }
#[test] fn skips() { eprintln!("skipped: needs root") }
#[test] #[ignore] fn by_request() {}
#[test] fn hangs() { loop { std::thread::park() } }
mod bad {
    #[test] fn panics() { panic!("wrong bytes") }
    #[test] fn exits() { std::process::exit(0) }
    #[test] fn aborts() { std::process::abort() }
}
"""


class Runner(unittest.TestCase):
    directory: Path

    @classmethod
    def setUpClass(cls) -> None:
        scratch = tempfile.TemporaryDirectory()
        cls.addClassCleanup(scratch.cleanup)
        cls.directory = Path(scratch.name)
        (cls.directory / "tests.rs").write_text(SOURCE)
        subprocess.run(["rustc", "--test", "tests.rs"], cwd=cls.directory, check=True)
        artifact = {"executable": f"{cls.directory}/tests", "profile": {"test": True}, "manifest_path": f"{cls.directory}/Cargo.toml"}
        (cls.directory / "build.json").write_text(json.dumps(artifact))

    def failures(self, *arguments: str, status: int) -> dict[str, str | None]:
        """Runs the tests, and returns the failure of each that ran."""
        report = self.directory / "report.xml"
        report.unlink(missing_ok=True)
        command = [sys.executable, f"{short_run.ROOT}/.ci/rust_tests.py", f"{self.directory}/build.json", str(report), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual((done.returncode, done.stderr), (status, ""), done.stdout)
        return {test.name: test.failure for test in summary.read_report(report)} if report.exists() else {}

    def test_filters_choose_the_tests(self) -> None:
        self.assertEqual(self.failures("pass", "by_", status=0), {"passes": None, "passes_too": None})
        self.assertEqual(summary.left_out(self.directory, set()).total(), 1)
        self.assertEqual(self.failures("--exact", "passes", status=0), {"passes": None})
        self.assertEqual(self.failures("--ignored", "by_", status=0), {"by_request": None})
        self.assertEqual(self.failures("nothing", status=4), {})

    def test_a_test_that_does_not_pass_fails(self) -> None:
        failures = self.failures("--module=bad", status=1)
        self.assertIn("wrong bytes", str(failures["bad::panics"]))
        self.assertIn("without a result", str(failures["bad::exits"]))
        self.assertIn("with status", str(failures["bad::aborts"]))
        self.assertEqual(self.failures("--timeout=0.1", "hangs", status=1), {"hangs": "the test ran out of time"})

    def test_the_rest_has_every_test_that_did_not_pass(self) -> None:
        self.failures("passes_too", "skips", "panics", status=1)
        earlier = (self.directory / "report.xml").rename(self.directory / "earlier.xml")
        ran = self.failures(f"--after={earlier}", "passes", "skips", "panics", status=1)
        self.assertEqual(set(ran), {"passes", "skips", "bad::panics"})


class ShortRun(unittest.TestCase):
    def test_it_has_a_test_of_every_row_and_on_a_mount_if_the_row_has_one(self) -> None:
        mount_modules = {path.stem for path in (short_run.ROOT / "mount-tests").iterdir()}
        rows = short_run.matrix_rows()
        self.assertGreater(len(rows), 70)
        chosen = short_run.choose([])
        for row in rows:
            on_mounts = {name for name in row if name.split("::")[0] in mount_modules and "::tests::" not in name}
            self.assertTrue(chosen & (on_mounts or row), row)

    def test_it_needs_no_other_features_than_the_quickstart(self) -> None:
        def crates(edges: str) -> set[str]:
            command = ["cargo", "tree", "--quiet", "--locked", "--prefix=none", "--format={p} {f}", f"--edges={edges}"]
            listed = subprocess.check_output(command, cwd=short_run.ROOT, text=True)
            return {line.removesuffix(" (*)") for line in listed.splitlines()}

        built_twice = crates("normal,build") - crates("normal,build,dev")
        self.assertFalse(built_twice, "give these crates the tests' features in [dependencies]")
