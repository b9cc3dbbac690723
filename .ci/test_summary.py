"""Tests the verdict of summary.py on made-up reports. The stage lint runs this file."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SUMMARY = Path(__file__).with_name("summary.py")


def rust(output: str = "", result: str = "") -> dict[str, str]:
    """A report of rust_tests.py with one test."""
    case = f'<testcase classname="fencefs::mount" name="a::b">{result}<system-err>{output}</system-err></testcase>'
    return {"rust.xml": f"<testsuite>{case}</testsuite>"}


def python(result: str) -> dict[str, str]:
    """A report of pytest with one test."""
    return {"client.xml": f'<testsuite><testcase classname="tests.test_a" name="test_b">{result}</testcase></testsuite>'}


def skips_for(reason: str) -> list[dict[str, str]]:
    """Each way in which a run can record a skip."""
    return [
        rust(f"skipped: {reason}\n"),
        python(f'<skipped message="{reason}"/>'),
        python(f"""<skipped message="collection skipped">('test_a.py', 1, 'Skipped: {reason}')</skipped>"""),
        {"skipped-steps": f"{reason}\n"},
    ]


class Verdict(unittest.TestCase):
    def summary(self, files: dict[str, str], *options: str, status: int) -> str:
        with tempfile.TemporaryDirectory() as results:
            for name, text in files.items():
                Path(results, name).write_text(text)
            done = subprocess.run([sys.executable, SUMMARY, results, *options], capture_output=True, text=True, check=False)
        self.assertEqual((done.returncode, done.stderr), (status, ""), done.stdout)
        return done.stdout

    def test_a_run_without_skips_passes(self) -> None:
        self.assertEqual(self.summary(rust() | python(""), "--strict", status=0).strip(), "2 passed, 0 failed, 0 skipped")

    def test_every_kind_of_failure_fails(self) -> None:
        for files in (rust(result="<failure/>"), python("<error/>"), {"failed-steps": "\tclippy\n"}, {"rust.xml": "<testsuite>"}):
            self.assertIn("1 failed", self.summary(files, status=1))
        self.summary(rust(), "--ended=130", status=1)
        self.summary(rust() | {"failed-steps": "rust\tthe tests of rust\n"}, status=1)

    def test_only_a_strict_run_fails_for_a_skip(self) -> None:
        for files in skips_for("needs etcd"):
            self.assertIn("1 needs etcd", self.summary(files, status=0))
            self.assertRegex(self.summary(files, "--strict", status=1), "FAILED .*needs etcd")

    def test_a_strict_run_allows_the_listed_skips(self) -> None:
        for files in skips_for("needs XFS quotas"):
            self.assertNotIn("docker", self.summary(files, "--strict", status=0))

    def test_what_was_left_out_is_counted_unless_another_step_ran_it(self) -> None:
        files = rust() | {"rust.left-out": "a::b\tslow\nc\tslow\nd\tslow\n"}
        said = self.summary(files, "--strict", "--other-stages", "lint", "csi", status=0)
        self.assertRegex(said, "(?s)left out:\n +2 slow.*lint, csi.*scripts/test --all")

    def test_an_allowed_skip_hides_no_other_skip_of_the_same_test(self) -> None:
        files = rust("skipped: needs XFS quotas\nskipped: needs root\nskipped: needs root\n")
        said = self.summary(files, "--strict", status=1)
        self.assertRegex(said, "FAILED .*needs root.*a::b")
        self.assertIn("0 passed, 1 failed, 1 skipped", said)

    def test_a_missing_privilege_gets_the_options_of_docker(self) -> None:
        for lacking in ("root", "CAP_SYS_ADMIN", "/dev/fuse", "loop devices"):
            self.assertIn("docker run --privileged", self.summary(rust(f"skipped: a full disk needs {lacking}"), status=0))


if __name__ == "__main__":
    unittest.main()
