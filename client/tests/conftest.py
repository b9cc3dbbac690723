"""Real mounts for the tests. FENCEFS_TEST_PROGRAM names the daemon."""

import os

import pytest
from mounts import Mount


@pytest.fixture
def mounts(tmp_path):
    """Starts mounts with the given options. `disk` is a directory for the store."""
    if os.geteuid() != 0 or not os.path.exists("/dev/fuse"):
        pytest.skip("needs root and /dev/fuse")
    started = []

    def start(*options, disk=None):
        started.append(Mount(tmp_path / str(len(started)), options))
        if disk is not None:
            started[-1].store = disk / "store"
        started[-1].start()
        return started[-1]

    yield start
    for mount in started:
        mount.stop()


@pytest.fixture(params=[("--passthrough", "auto"), ("--passthrough", "off")], ids=["passthrough", "copying"])
def mount(request, mounts):
    return mounts(*request.param)


def pytest_unconfigure(config):
    """Prints the counts in cargo's format, which scripts/test adds up."""
    stats = config.pluginmanager.get_plugin("terminalreporter").stats
    passed, failed, errors, skipped = (len(stats.get(kind, [])) for kind in ("passed", "failed", "error", "skipped"))
    print(f"test result: {'FAILED' if failed + errors else 'ok'}. {passed} passed; {failed + errors} failed; {skipped} ignored")
