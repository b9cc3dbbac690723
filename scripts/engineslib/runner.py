"""Runs a plan, in the virtual environment and the namespaces that main.py has made."""

import contextlib
import gc
import http.client
import importlib
import json
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Iterable, Iterator

from engineslib import demo, session, standins
from engineslib.checks import CHECKS
from engineslib.plan import Plan
from engineslib.process import VARIABLES, StartError
from engineslib.setups import README, SETUPS, Setup

FAILURES = (AssertionError, OSError, LookupError, ValueError, subprocess.SubprocessError, http.client.HTTPException, StartError)


@contextlib.contextmanager
def output_to(path: str) -> Iterator[None]:
    """Redirects the descriptors, which the engines' loggers keep."""
    saved = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}
    with open(path, "w", encoding="utf-8") as out:
        for descriptor in saved:
            os.dup2(out.fileno(), descriptor)
    try:
        yield
    finally:
        sys.stdout.flush()
        for descriptor, copy in saved.items():
            os.dup2(copy, descriptor)
            os.close(copy)


def import_engine(plan: Plan, setups: Iterable[Setup]) -> None:
    os.environ.update(VARIABLES)
    with output_to(os.path.join(plan.logs, f"{plan.engine}-import.log")):
        standins.install(importlib.import_module(f"engineslib.standins.{plan.engine}_cpu").PATCHES)
        for setup in setups:
            for module in setup.server.MODULES:
                importlib.import_module(module)
    # A collection in a fork would copy every page.
    gc.freeze()


def run_checks(plan: Plan, name: str) -> bool:
    """Prints a line for each check of a setup. Returns whether all passed."""
    passed = True
    with session.opened(plan, name, SETUPS[name]) as current:
        for check in plan.checks[name]:
            start = time.monotonic()
            try:
                current.reset()
                verdict, detail = "PASS", CHECKS[check](current)
            except FAILURES as error:
                passed, verdict, detail = False, "FAIL", " ".join(f"{error}".split())[:500] or repr(error)
                with open(current.log, "a", encoding="utf-8") as log:
                    traceback.print_exc(file=log)
                current.stop()
            print(f"{verdict}|{name}|{check}|{detail} ({time.monotonic() - start:.0f} s)", flush=True)
    return passed


def run_demo(plan: Plan) -> bool:
    with session.opened(plan, "demo", README) as current:
        try:
            demo.run(current)
        except FAILURES as error:
            print(f"engines: {error}", file=sys.stderr)
            return False
    return True


def main() -> None:
    plan = Plan(**json.loads(sys.argv[1]))
    import_engine(plan, [README] if plan.demo_model else [SETUPS[name] for name in plan.checks])
    passed = run_demo(plan) if plan.demo_model else all([run_checks(plan, name) for name in plan.checks])
    # The interpreter's shutdown takes seconds with an engine loaded, and Triton prints pages of leaks.
    os._exit(0 if passed else 1)


if __name__ == "__main__":
    main()
