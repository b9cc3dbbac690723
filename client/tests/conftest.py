"""Real mounts for the tests. FENCEFS_TEST_PROGRAM names the daemon."""

import pytest
from mounts import Mount, require

# What some tests need beside a mount, by a part of their names. A container may allow only the mount.
FURTHER_NEEDS = {
    "test_lending.py": ["lending", "reload"],
    "one_request_for_each_slice": ["lending"],
    "a_reload": ["reload"],
    "test_lending_goes_on_after_a_crash": ["lending", "reload"],
    "test_bit_rot.py": ["reload"],
}


@pytest.fixture(autouse=True)
def remembered(tmp_path, monkeypatch):
    """The directory for the digests of weights, in place of that in the user's home."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "user-cache"))
    return tmp_path / "user-cache/fencefs/weights"


@pytest.fixture
def mounts(request, tmp_path):
    """Starts mounts with the README's options and then the given ones. `disk` is a directory for the store."""
    require("mount")
    for name, abilities in FURTHER_NEEDS.items():
        if name in request.node.nodeid:
            for ability in abilities:
                require(ability)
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
