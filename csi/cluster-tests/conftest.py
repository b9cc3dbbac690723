"""One cluster for all tests, with the shipped manifests applied."""

import pytest
from cluster import STATE, WAIT, eventually, kubectl, node, prepare_drive, start_sidecars, tenants, wait_for_daemon_sets
from host import TOOLS
from pods import MANIFESTS, pod_spec


@pytest.fixture(scope="session")
def installed():
    node("down")
    node("up")
    driver, *sidecars = pod_spec("csi-driver.yaml")["containers"]
    node("image", pod_spec("daemonset.yaml")["containers"][0]["image"], TOOLS / "fencefs")
    node("image", driver["image"], TOOLS / "fencefs-csi")
    for sidecar in sidecars:
        node("idle-image", sidecar["image"])
    start_sidecars()
    prepare_drive()
    kubectl("label", "node", "node1", "fencefs=yes")
    kubectl("apply", "-k", MANIFESTS)
    wait_for_daemon_sets()


@pytest.fixture(autouse=True)
def clean_cluster(installed):
    """Every test ends with all pods and claims deleted, and their tenants gone. pytest shows the output after a failure."""
    yield
    print(kubectl("get", "pods,pvc,events", "-A"))
    print(kubectl("-n", "fencefs", "logs", "-l", "app", "--all-containers", "--ignore-errors", "--tail=50"))
    print((STATE / "log/sidecars.log").read_text()[-2000:])
    kubectl("delete", "pods,pvc", "--all", WAIT)
    eventually(lambda: tenants() == {})
