"""Values that only the cluster shows to be wrong."""

import pytest
from cluster import WAIT, eventually, get, helm, install, kubectl, on, uninstall, upgrade

PATH = "/var/lib/elsewhere"


def assert_erasing_fails():
    logs = ["-n", "fencefs", "logs", "--selector=app=fencefs-erase-check", "--container=check"]
    eventually(lambda: f"drive.path={PATH} " in kubectl(*logs))
    with pytest.raises(ChildProcessError, match="fencefs-erase-check"):
        upgrade("--wait", "--timeout=10s")
    on("node1", "test", "-e", f"{PATH}/store/lock")


def test_erasing_succeeds_only_with_the_right_nodes_and_path():
    kubectl("label", "node", "node1", "fencefs=yes")
    install(f"--set=drive.path={PATH}")
    eventually(lambda: "csi.fencefs/node" in get("node", "node1")["metadata"]["labels"])
    upgrade("--set=erase=true,nodeSelector.pool=none")
    assert_erasing_fails()

    helm("uninstall", "fencefs", "--wait", WAIT)
    eventually(lambda: not get("-n", "fencefs", "pods")["items"])
    install("--set=erase=true", waits=False)
    assert_erasing_fails()

    upgrade(f"--set=drive.path={PATH}", "--wait", WAIT)
    on("node1", "test", "!", "-e", PATH)
    upgrade("--set=podLabels.round=second", "--wait", WAIT)
    uninstall()


def test_a_priority_class_must_exist():
    for field in ("priorityClassName", "reservation.priorityClassName", "binder.priorityClassName"):
        with pytest.raises(ChildProcessError, match=f": {field} is missing, and the cluster has no such"):
            install(f"--set={field}=missing", waits=False)
    assert helm("list", "--short") == ""
    install("--set=binder.priorityClassName=system-cluster-critical", "--dry-run=server", waits=False)
