"""The checks that an engine never waits for the store."""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from clientslib.mount import Mount

from engineslib import tenant
from engineslib.process import until
from engineslib.session import Session, assert_whole

SCAN_SECONDS = 60
MOST_DELAY_SECONDS = 3
# A scan of so many keys lasts long enough to be paused.
OTHER_KEYS = 20_000


def _has_state(mount: Mount, state: str) -> bool:
    with contextlib.suppress(OSError):
        return bool(json.loads(Path(mount.mountpoint, ".fencefs/status").read_text())["state"] == state)
    return False


def _has_thread(process: int | str, prefix: str) -> bool:
    with contextlib.suppress(OSError):
        return any(name.read_text().startswith(prefix) for name in Path("/proc").glob(f"{process}/task/*/comm"))
    return False


@contextlib.contextmanager
def _paused_scan(mount: Mount) -> Iterator[None]:
    """Kills the daemon, and pauses the next one in the middle of its scan."""
    lock = Path(mount.store, "lock")
    killed = int(lock.read_text())
    os.kill(killed, signal.SIGKILL)
    assert until(lambda: int(lock.read_text()) != killed, 30, 0.001), "no daemon follows"
    daemon = int(lock.read_text())
    assert until(lambda: _has_thread(daemon, "fencefs-walk"), 30, 0.001), "the next daemon does not scan"
    os.kill(daemon, signal.SIGSTOP)
    try:
        yield
        assert _has_state(mount, "opening"), "no stand-in serves"
    finally:
        os.kill(daemon, signal.SIGCONT)
    assert until(lambda: _has_state(mount, "ready"), 60), "the store does not open"


@contextlib.contextmanager
def _large_store(session: Session) -> Iterator[Callable[[], None]]:
    """Makes the mount anew with the guide's options, and gives the function that brings a blank drive."""
    mount = session.mount
    session.stop()
    with tenant.without_drive(mount, "--max-wait=1s", "--watchdog=never") as bring_drive, contextlib.ExitStack() as stack:
        stack.callback(session.stop)
        bring_drive()
        session.prepare_tenants()
        for number in range(OTHER_KEYS):
            Path(mount.mountpoint, "default", str(number)).touch()
        yield bring_drive


def boot(session: Session) -> str:
    """The server starts during a scan, which lasts until it answers or waits. Afterwards it stores and hits without a restart."""
    with _large_store(session), ThreadPoolExecutor(1) as thread:
        with _paused_scan(session.mount):
            answer = thread.submit(session.compute, session.new_prompt())
            assert until(lambda: answer.done() or _has_thread("[0-9]*", "fencefs-held"), 900), "the server does not start"
            start = "an answer during the scan" if answer.done() else "a start that waited for the store"
        answer.result()
        session.assert_disk_tier_works()
    return f"{start}, and a whole prompt from the store afterwards"


def outage(session: Session) -> str:
    """Answers stay right and quick through a scan of a minute, and through a drive's death and replacement."""
    mount = session.mount
    with _large_store(session) as bring_drive:
        stored = session.new_prompt()
        session.store(stored)

        def scan_slowly() -> None:
            with _paused_scan(mount):
                time.sleep(SCAN_SECONDS)

        def lose_drive() -> None:
            tenant.fail_drive(session.tenant)
            unmount = ["umount", os.path.dirname(mount.store)]
            assert until(lambda: subprocess.run(unmount, capture_output=True, check=False).returncode == 0, 60), "the drive stays busy"

        usual = session.serve_during([lambda: None] * 3)
        scan = session.serve_during([scan_slowly])
        assert_whole(session.ask_from_disk(stored))
        replacement = session.serve_during([lose_drive, bring_drive])
        session.assert_disk_tier_works()
    slowest = [max(answer.first_token_seconds for answer in load.answers) for load in (usual, scan, replacement)]
    times = "the slowest first tokens took {:.1f} s before, {:.1f} s in the scan and {:.1f} s in the replacement".format(*slowest)
    assert max(slowest) <= slowest[0] + MOST_DELAY_SECONDS, times
    return f"scan: {scan}; replacement: {replacement}; {times}"
