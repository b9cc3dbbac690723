"""Runs the released vLLM, SGLang and LMCache on the CPU with a mount as their disk tier, and checks their answers.

    scripts/engines --demo                         the time to the first token, computed and from the mount, with a real model
    scripts/engines                                every check of every setup
    scripts/engines 'vllm-*' --checks restart      a subset

Each server is started with its command from the manual. Plain torch stands in for the GPU kernels. Needs root, and installs
5 GB into a virtual environment. Prints PASS|setup|check|detail or FAIL|... for each check, and exits with 1 if one fails.
"""

import argparse
import fnmatch
import os
import signal
import subprocess
import sys
import tempfile

from clientslib.install import CLIENT, ENVIRONMENT, Environment, Unavailable
from clientslib.mount import build, target_directory

from engineslib import changes, install, manual
from engineslib.checks import CHECKS, OTHER_WEIGHTS, SET_REVISION
from engineslib.plan import Plan
from engineslib.setups import ADAPTERS_PAGE, CLIENTS_PAGE, SETUPS

SCRIPTS = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
# When the first process of these namespaces ends, no server, mount or file in /dev/shm is left. The network has only loopback.
UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
# The namespace's copies of the host's fencefs mounts would keep those from ending. The shell stays, to reap orphans.
ISOLATE = 'umount -a -l -t fuse.fencefs 2>/dev/null; ip link set lo up && mount -t tmpfs none /dev/shm && "$@"; exit'


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("scripts/engines", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("setups", nargs="*", metavar="SETUP", help="names or shell patterns (all)")
    parser.add_argument("--checks", metavar="NAME,...", default=",".join(CHECKS), help="only these of each setup's checks")
    parser.add_argument("--repeat", metavar="N", type=int, default=1, help="run each check N times, with other prompts")
    parser.add_argument("--list", action="store_true", help="name the setups and the checks")
    parser.add_argument("--demo", action="store_true", help=f"serve {install.REAL_MODEL} with the README's vLLM command")
    parser.add_argument("--binary", metavar="PATH", default=os.environ.get("FENCEFS_TEST_PROGRAM"),
                        help="this fencefs instead of a build of the tree ($FENCEFS_TEST_PROGRAM)")
    parser.add_argument("--client", metavar="WHEEL", default=CLIENT, help="this build of the package fencefs instead of one of client/")
    parser.add_argument("--environment", metavar="DIR", default=ENVIRONMENT,
                        help="the virtual environment ($FENCEFS_TEST_ENVIRONMENT, or ~/.cache/fencefs-clients)")
    parser.add_argument("--directory", metavar="DIR", help="where stores and mounts are made (the system's for temporary files)")
    parser.add_argument("--logs", metavar="DIR", default=os.path.join(target_directory(), "engines"),
                        help="the servers' logs (target/engines)")
    args = parser.parse_args()
    args.checks = args.checks.split(",")
    unknown = [name for name in args.setups if not fnmatch.filter(SETUPS, name)] + [name for name in args.checks if name not in CHECKS]
    if unknown:
        parser.error(f"no setup or check {unknown[0]}: see --list")
    if args.repeat < 1:
        parser.error("--repeat must be at least 1")
    if args.demo and args.setups:
        parser.error("--demo takes no setups")
    args.chosen = {name: checks for name, setup in SETUPS.items()
                   if any(fnmatch.fnmatch(name, pattern) for pattern in args.setups or ["*"])
                   and (checks := [check for check in CHECKS if check in setup.checks and check in args.checks])}
    if not args.chosen:
        parser.error("none of these setups has one of these checks: see --list")
    return args


def read_manual() -> None:
    """Fails at once, before anything is installed, if the manual has lost a command or a table that a setup needs."""
    for setup in SETUPS.values():
        manual.Command.parse(manual.command(setup.page, setup.marker))
        manual.commands(CLIENTS_PAGE, setup.server.NEW_WEIGHTS)
        changes.promised(setup.server.COLUMN)
        manual.retention_hint(ADAPTERS_PAGE, setup.server.COLUMN)
    manual.commands(CLIENTS_PAGE, OTHER_WEIGHTS)
    manual.command(CLIENTS_PAGE, SET_REVISION)


def print_list(chosen: dict[str, list[str]]) -> None:
    setups = [f"{name:26}{' '.join(checks)}" for name, checks in chosen.items()]
    checks = [f"{name:15}{check.__doc__}" for name, check in CHECKS.items()]
    sys.stdout.write("\n".join([*setups, "", *checks, ""]))


def run_isolated(environment: Environment, plan: Plan, variables: dict[str, str]) -> bool:
    """Runs the setups of one engine in namespaces of their own. Returns whether all checks passed."""
    variables = os.environ | variables | {
        "PYTHONPATH": os.pathsep.join(filter(None, [SCRIPTS, variables.get("PYTHONPATH")])),
        "PATH": os.pathsep.join([os.path.dirname(environment.python), os.environ["PATH"]]),
        # What the engines compile and cache stays in the environment.
        "HOME": os.path.join(environment.directory, "home"),
    }
    command = [*UNSHARE, "sh", "-c", ISOLATE, "sh", environment.python, "-B", "-m", "engineslib.runner", plan.to_json()]
    return subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, cwd="/", check=False).returncode == 0


def run(args: argparse.Namespace, scratch: str) -> bool:
    environment = Environment(args.environment)
    install.servers(environment)
    binary = os.path.abspath(args.binary or build())
    os.makedirs(args.logs, exist_ok=True)

    def plan(engine: str, checks: dict[str, list[str]], demo_model: str | None = None) -> Plan:
        return Plan(engine, checks, demo_model, binary, scratch, os.path.abspath(args.logs))

    if args.demo:
        variables = environment.client(args.client, os.path.join(scratch, "client"))
        return run_isolated(environment, plan("vllm", {}, install.real_model(environment)), variables)
    install.check_tools()
    if any(check in ("indexer", "routing") for checks in args.chosen.values() for check in checks):
        environment.need(install.DYNAMO, "--no-deps")
    has_adapter = any(SETUPS[name].is_adapter for name in args.chosen)
    variables = environment.client(args.client, os.path.join(scratch, "client")) if has_adapter else {}
    by_engine: dict[str, dict[str, list[str]]] = {}
    for name, checks in args.chosen.items():
        by_engine.setdefault(SETUPS[name].server.ENGINE, {})[name] = [check for check in checks for _ in range(args.repeat)]
    passed = all([run_isolated(environment, plan(engine, checks), variables) for engine, checks in by_engine.items()])
    print("all checks passed" if passed else f"some checks failed; the servers' logs are in {args.logs}")
    return passed


def main() -> None:
    args = arguments()
    read_manual()
    if args.list:
        return print_list(args.chosen)
    if os.geteuid() != 0:
        sys.exit("engines: needs root, for supervised mounts and a network namespace")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        with tempfile.TemporaryDirectory(prefix="fencefs-engines-", dir=args.directory and os.path.abspath(args.directory)) as scratch:
            passed = run(args, scratch)
    except (Unavailable, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"engines: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
