"""Checks the adapters against the newest wheels of vLLM, SGLang and LMCache that pip offers, without starting a server.

    scripts/adapters                               the newest of each
    scripts/adapters vllm==0.34.0 sglang==0.5.23   these releases instead

Each adapter is imported as into an untested release, which checks all that it uses of the engine. Each field of vLLM's and SGLang's
configuration must be declared: as part of the name, or as harmless. Where a model's own code reads a harmless one,
scripts/engineslib/model_reads.toml must know of it. Then client/tests/test_engines.py calls each adapter through the engine's own
factory, on a mount. Needs root, and the environment of scripts/engines. Exits with 1 if anything fails.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile

from clientslib.install import ALONE, CLIENT, ENVIRONMENT, PYTEST, Environment, Unavailable, run
from clientslib.mount import build

from engineslib import install
from engineslib.main import ISOLATE, SCRIPTS, UNSHARE
from engineslib.process import VARIABLES

# The stand-ins of an engine let it be imported without a GPU. Their patches, which fit only the pinned release, are not applied.
IMPORTS = {"vllm": "engineslib.standins.vllm_cpu, fencefs.vllm", "sglang": "engineslib.standins.sglang_cpu, fencefs.sglang",
           "lmcache": "fencefs.lmcache_events"}
CONFIGURATIONS = {"vllm": "vllm.config:VllmConfig", "sglang": "sglang.srt.server_args:ServerArgs"}
# The exit status of FIT for fields or reads that no list has.
UNDECLARED = 3
FIT = """
import os, pathlib, pkgutil, sys
from engineslib import model_reads
from fencefs import _options, _releases
is_untested = _releases.is_untested("{engine}")
_releases.is_untested, _releases.warn_if_untested = lambda _: True, lambda _: None
import {imports}
if "{configuration}":
    from fencefs._{engine}_options import SECTIONS
    if fields := _options.undeclared(pkgutil.resolve_name("{configuration}"), SECTIONS):
        print("declare in client/python/fencefs/_{engine}_options.py whether these can change a block:", *fields, flush=True)
        os._exit({undeclared})
    if reads := model_reads.unknown("{engine}", pathlib.Path(sys.modules["{engine}"].__path__[0]), SECTIONS):
        print("see whether these models make a block depend on the option, and add them to", model_reads.KNOWN, *reads, flush=True)
        os._exit({undeclared})
print("fits" + is_untested * "; if the tests pass, add it to TESTED in client/python/fencefs/_releases.py", flush=True)
os._exit(0)
"""


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("scripts/adapters", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("releases", nargs="*", metavar="ENGINE==VERSION")
    parser.add_argument("--binary", metavar="PATH", default=os.environ.get("FENCEFS_TEST_PROGRAM"), help="as for scripts/engines")
    parser.add_argument("--client", metavar="WHEEL", default=CLIENT, help="as for scripts/engines")
    parser.add_argument("--environment", metavar="DIR", default=ENVIRONMENT, help="as for scripts/engines")
    args = parser.parse_args()
    if wrong := [each for each in args.releases if not re.fullmatch(rf"({'|'.join(IMPORTS)})==[\w.+]+", each)]:
        parser.error(f"{wrong[0]} is no release of {', '.join(IMPORTS)}: write it as vllm==0.35.0")
    return args


def newest(environment: Environment, engine: str) -> str:
    found = re.match(r"\S+ \((\S+)\)", run(environment.python, "-m", "pip", "index", "versions", engine))
    if not found:
        raise Unavailable(f"pip names no release of {engine}")
    return found[1]


def unpack(environment: Environment, engine: str, version: str) -> list[str]:
    """The directories that put this release before the pinned one. It uses the pinned one's dependencies."""
    if version == ALONE[engine]:
        return []
    directory = os.path.join(environment.directory, "releases", f"{engine}-{version}")
    if not os.path.exists(directory):
        print(f"adapters: installing {engine} {version}", file=sys.stderr)
        shutil.rmtree(f"{directory}.partial", ignore_errors=True)
        run(environment.python, "-m", "pip", "install", "--no-deps", "--no-compile", "--only-binary", ":all:",
            "--target", f"{directory}.partial", f"{engine}=={version}")
        os.rename(f"{directory}.partial", directory)
    return [directory]


def check(args: argparse.Namespace, scratch: str) -> bool:
    environment = Environment(args.environment)
    install.servers(environment)
    environment.need(PYTEST)
    given = dict(release.split("==") for release in args.releases)
    versions = {engine: given.get(engine) or newest(environment, engine) for engine in IMPORTS}
    paths = [path for engine, version in versions.items() for path in unpack(environment, engine, version)]
    paths += [environment.client(args.client, os.path.join(scratch, "client"))["PYTHONPATH"], SCRIPTS]
    variables = os.environ | VARIABLES | {
        "PYTHONPATH": os.pathsep.join(paths), "HOME": os.path.join(environment.directory, "home"), "FENCEFS_SYSLOG_SOCKET": "",
        "FENCEFS_TEST_PROGRAM": os.path.abspath(args.binary or build()), "FENCEFS_TEST_ENVIRONMENT": environment.directory}
    python = [*UNSHARE, "sh", "-c", ISOLATE, "sh", environment.python, "-B"]
    passed = True
    for engine, version in versions.items():
        program = FIT.format(engine=engine, imports=IMPORTS[engine], configuration=CONFIGURATIONS.get(engine, ""), undeclared=UNDECLARED)
        done = subprocess.run([*python, "-c", program], env=variables, cwd="/", capture_output=True, text=True, check=False)
        passed &= done.returncode == 0
        detail = done.stdout.splitlines()[-1] if done.returncode in (0, UNDECLARED) else done.stderr[-2000:]
        print(f"{'FAIL' if done.returncode else 'PASS'}|{engine} {version}|{detail}", flush=True)
    tests = [*python, "-m", "pytest", "-p", "no:cacheprovider", "-q", "-rfEs", "--tb=short", os.path.join(CLIENT, "tests/test_engines.py")]
    return subprocess.run(tests, env=variables, cwd="/", check=False).returncode == 0 and passed


def main() -> None:
    args = arguments()
    if os.geteuid() != 0:
        sys.exit("adapters: needs root, for mounts and a network namespace")
    try:
        with tempfile.TemporaryDirectory(prefix="fencefs-adapters-") as scratch:
            sys.exit(0 if check(args, scratch) else 1)
    except (Unavailable, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"adapters: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
