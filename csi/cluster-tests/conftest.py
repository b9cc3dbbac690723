"""One cluster for all tests. Each file installs fencefs in its own way, and leaves the cluster clean."""

import os

import images
import pytest
from cluster import NODES, STATE, cluster, delete_workloads, install, kubectl, start_sidecars, uninstall


@pytest.fixture(scope="session", autouse=True)
def running_cluster():
    if not os.environ.get("FENCEFS_TEST_RUNNING"):
        cluster("down")
        cluster("up")
        images.load_sidecars()
        for node in NODES:
            start_sidecars(node)
    images.load_own("fencefs", "fencefs-csi")


@pytest.fixture(scope="module")
def chart():
    """The chart on both nodes. Calls wait for a new daemon, so that none may fail."""
    kubectl("label", "nodes", *NODES, "fencefs=yes")
    install("--set=daemon.maxWait=none")
    yield
    uninstall()


@pytest.fixture(autouse=True)
def clean_cluster():
    """Every test ends with all pods and claims deleted, and their tenants gone. pytest shows the output after a failure."""
    yield
    print(kubectl("get", "pods,pvc,events", "-A"))
    print(kubectl("-n", "fencefs", "logs", "-l", "app", "--all-containers", "--ignore-errors", "--prefix", "--tail=30"))
    for node in NODES:
        print((STATE / node / "log/sidecars.log").read_text()[-1000:])
    delete_workloads()
