"""Fixtures."""

import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
from claims_api import ClaimsApi
from host import Node, kill, mounts_below, require, run
from kubelet import Kubelet
from pods import Podman


@contextmanager
def shared_directory():
    """A temporary directory through which mounts propagate, as they do through a node's root."""
    require("mount")
    # Not $TMPDIR: the path of a socket holds 107 bytes.
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        root = Path(name).resolve()
        run("mount", "--bind", "--make-private", "--make-shared", root, root)
        try:
            yield root
        finally:
            while left := mounts_below(root):
                run("umount", "--lazy", "--no-canonicalize", max(left))
            for sealed in root.glob("var/lib/fencefs/mnt"):
                subprocess.run(["chattr", "-i", sealed], check=False)


@pytest.fixture
def node():
    with shared_directory() as root:
        node = Node(root)
        yield node
        for process in node.processes:
            kill(process)
        for log in sorted(root.glob("*.log")):
            print(log.read_text())


@pytest.fixture
def kubelet(node):
    node.start_daemon()
    node.start_driver()
    return Kubelet(node.socket)


@pytest.fixture
def claims_api(tmp_path):
    with ClaimsApi(tmp_path) as server:
        yield server


@pytest.fixture(scope="session")
def podman_with_images():
    with shared_directory() as home:
        try:
            podman = Podman(home)
        except OSError as error:
            pytest.skip(f"podman cannot run a container here: {error}")
        podman.build("fencefs")
        podman.build("fencefs-csi", "--csi")
        yield podman


@pytest.fixture
def podman(podman_with_images, node):
    yield podman_with_images
    podman_with_images("rm", "--all", "--force", "--time=0")
