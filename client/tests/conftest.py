"""Real mounts for the tests. FENCEFS_TEST_PROGRAM names the daemon."""

import pytest
from mounts import Mount, require


@pytest.fixture
def mounts(tmp_path):
    """Starts mounts with the README's options and then the given ones. `disk` is a directory for the store."""
    require("mount")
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
