"""What a guest gets from this repository: the program, the package or its files, and the mount tests."""

import json
import re
import shutil
import sys
from pathlib import Path

from .debian import REPOSITORY, output

EXAMPLE = Path("/usr/share/doc/fencefs/examples/example.conf")
TESTS = Path("/usr/local/bin/mount-tests")
WRITER = Path("/usr/local/lib/kernelslib/writer.py")
COUNTER = WRITER.with_name("counter.py")
STANDIN = WRITER.with_name("standin.py")
PACKAGE, NEXT_PACKAGE = Path("/opt/first/fencefs_first.deb"), Path("/opt/next/fencefs_next.deb")


def build(*command: str, for_arm64: bool = False) -> dict[str, Path]:
    """Builds as the gate does. Returns the executables by their targets' names."""
    if not shutil.which("cargo"):
        sys.exit("kernels: cargo is missing: install Rust, or give --program and --tests")
    flags = ["--locked", "--profile", "gate", "--features", "failpoints", "--message-format", "json-render-diagnostics"]
    cargo = ["bash", "-euc", '. .ci/build-tools.sh; arm64_cargo "$@"', "kernels"] if for_arm64 else ["cargo"]
    messages = map(json.loads, output(*cargo, *command, *flags, cwd=REPOSITORY).splitlines())
    return {message["target"]["name"]: Path(message["executable"]) for message in messages if message.get("executable")}


def compiled_paths(tests: Path) -> tuple[Path, Path]:
    """Where the mount tests look for the program and for the repository. rustc notes both beside the executable."""
    noted = dict(re.findall(r"^# env-dep:(\w+)=(.*)", tests.with_suffix(".d").read_text(), re.MULTILINE))
    return Path(noted.get("FENCEFS_TEST_PROGRAM", noted["CARGO_BIN_EXE_fencefs"])), Path(noted["CARGO_MANIFEST_DIR"])


def files(program: Path | None, tests: Path | None, with_tests: bool, for_arm64: bool) -> dict[Path, Path]:
    """Maps paths in the guest to the files and directories that go there. Builds what was not given."""
    found = {
        Path("/usr/lib/systemd/system/fencefs@.service"): REPOSITORY / "packaging/systemd/fencefs@.service",
        EXAMPLE: REPOSITORY / "packaging/systemd/example.conf",
        WRITER: Path(__file__).with_name("writer.py"),
        COUNTER: Path(__file__).with_name("counter.py"),
    }
    if with_tests:
        tests = tests or build("test", "--no-run", "--test", "mount")["mount"]
        tested, repository = compiled_paths(tests)
        program = program or tested
        found |= {TESTS: tests, tested: program}
        found |= {repository / name: REPOSITORY / name for name in ("mount-tests/fixtures", "packaging")}
    return found | {Path("/usr/bin/fencefs"): program or build("build", "--bin", "fencefs", for_arm64=for_arm64)["fencefs"]}


def package_files(package: Path | None, program: Path | None, scratch: Path) -> dict[Path, Path]:
    """The same for a guest that installs the package, and then a copy of it with a higher version. New packages go into `scratch`."""
    if not package:
        program = program or build("build", "--bin", "fencefs")["fencefs"]
        output("env", f"FENCEFS_PROGRAM={program}", REPOSITORY / "scripts/package", scratch)
        (package,) = scratch.glob("fencefs_*.deb")
    output("dpkg-deb", "--raw-extract", package, scratch / "next")
    control = scratch / "next/DEBIAN/control"
    control.write_text(re.sub(r"(?m)^Version: .*", r"\g<0>+next", control.read_text()))
    output("dpkg-deb", "-Znone", "--build", scratch / "next")
    scripts = {path: Path(__file__).with_name(path.name) for path in (WRITER, STANDIN)}
    # The stand-in only reads the adapter's source, so the wheel needs no compiled module.
    wheel = Path(shutil.make_archive(str(scratch / "wheel"), "zip", REPOSITORY / "client/python"))
    return scripts | {PACKAGE: package, NEXT_PACKAGE: scratch / "next.deb", PACKAGE.with_name("fencefs-first.whl"): wheel}
