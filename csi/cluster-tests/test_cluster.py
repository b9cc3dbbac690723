"""What happens to pods on a real node: a full disk, a wiped one, a taint, an upgrade, a frozen daemon."""

import os
import shutil
import subprocess
import time

import pytest
from cluster import (
    NODES,
    REGISTRY,
    STATE,
    WAIT,
    assert_undisturbed,
    claim,
    cluster,
    daemon_pid,
    eventually,
    fencefs,
    get,
    inline,
    kubectl,
    mount,
    of_claim,
    on,
    pod,
    restart,
    sh,
    shared_claim,
    start,
    status,
    tenants,
    upgrade,
    wait_for_daemon_sets,
)
from host import MIB, TOOLS, run
from load import PROPAGATED, assert_advances, writer
from pods import MANIFESTS

pytestmark = pytest.mark.usefixtures("chart")

OLD_KERNEL_LACKS = ["passthrough", "resend", "epoch", "prune"]


def test_the_example_runs():
    kubectl("apply", "-f", MANIFESTS / "csi-example.yaml")
    eventually(lambda: sh("fencefs-example", "cat /cache/key /scratch/key") == "value\nvalue")
    kubectl("exec", "fencefs-example", "--", *get("pod", "fencefs-example")["spec"]["containers"][0]["livenessProbe"]["exec"]["command"])
    kubectl("delete", "pod", "fencefs-example", "--now", WAIT)


def test_a_full_cache_evicts_no_pod():
    volumes = [of_claim("cache"), inline("scratch", size="3000Mi")]
    start(claim("cache", "3000Mi"), pod("filler", "", volumes, [mount("cache"), mount("scratch")]), pod("bystander"))
    disk = shutil.disk_usage(STATE / "node1/lib")
    room = disk.free - 0.2 * disk.total
    fill = """set -e; for n in $(seq 150); do for dir in /cache /scratch; do
                  dd if=/dev/zero of=$dir/$n bs=1M count=16 status=none; done; done"""
    assert sh("filler", fill) == ""
    assert status()["evictions"]["free_space"] > 0 and status()["used_bytes"] > 0.7 * room
    # kubelet looks at the disk every ten seconds, and acts within as many again.
    for _ in range(30):
        disk = shutil.disk_usage(STATE / "node1/lib")
        assert disk.free >= 0.2 * disk.total
        time.sleep(1)
    assert_undisturbed()
    assert not get("node", "node1")["spec"].get("taints")


def test_small_values_evict_no_pod():
    start(shared_claim("cache", "1Gi"), pod("filler", "", [of_claim("cache")], [mount("cache")]), pod("bystander"))
    disk = STATE / "node1/lib"
    before = os.statvfs(disk)
    run("mount", "-o", f"remount,nr_inodes={before.f_files - before.f_ffree + 5000}", disk)
    try:
        assert sh("filler", "for n in $(seq 6000); do echo value >/cache/$n; done") == ""
        assert status()["evictions"]["free_space"] > 0
        for _ in range(30):
            now = os.statvfs(disk)
            assert now.f_ffree > 0.09 * now.f_files
            time.sleep(1)
    finally:
        run("mount", "-o", f"remount,nr_inodes={before.f_files}", disk)
    assert_undisturbed()
    assert not get("node", "node1")["spec"].get("taints")


def test_a_container_with_a_sub_path_starts_again_after_a_new_mount():
    client = pod("client", "", [of_claim("cache")], [mount("cache", subPath="part")])
    client["spec"]["containers"][0]["livenessProbe"] = {"exec": {"command": ["stat", "-f", "/cache"]}, "periodSeconds": 2}
    start(shared_claim("cache"), client)
    sh("client", "echo value >/cache/key")
    kubectl("-n", "fencefs", "delete", "pods", "-l", "app=fencefs", WAIT)
    assert eventually(lambda: sh("client", "echo new >/cache/other && cat /cache/key")) == "value"
    wait_for_daemon_sets()


def update(tag):
    """`helm upgrade` to images of that tag."""
    for program in ("fencefs", "fencefs-csi"):
        cluster("image", f"{REGISTRY}/{program}:{tag}", TOOLS / program)
    upgrade(f"--set=image.tag={tag}")


@pytest.fixture
def old_kernel():
    """The node has a new mount, whose daemons meet a kernel before 6.9. Afterwards it has an ordinary one again."""

    def remount(variable):
        # A take-over would keep what the first daemon has agreed with the kernel.
        kubectl("label", "nodes", *NODES, "fencefs-")
        eventually(lambda: not get("-n", "fencefs", "pods", "-l", "app!=fencefs-binder")["items"])
        kubectl("-n", "fencefs", "set", "env", "ds/fencefs", variable)
        kubectl("-n", "fencefs", "rollout", "status", "ds/fencefs", WAIT)
        kubectl("label", "nodes", *NODES, "fencefs=yes")
        wait_for_daemon_sets()

    remount("FAILPOINTS=" + ";".join(f"kernel.{feature}=return" for feature in OLD_KERNEL_LACKS))
    yield
    remount("FAILPOINTS-")


def test_an_upgrade_fails_no_call():
    start(claim("cache", "100Mi"), writer(), shared_claim("shared"), *(writer(node, "shared", node) for node in NODES))
    for tag in ("second", "third"):
        assert_advances("writer", *NODES)
        daemons = [daemon_pid(node) for node in NODES]
        update(tag)
        wait_for_daemon_sets()
        assert all(daemon_pid(node) != daemon for node, daemon in zip(NODES, daemons, strict=True))
    assert_advances("writer", *NODES)
    assert "Read-only" in sh("writer", "touch /read-only/other || true")
    assert_undisturbed()
    start(pod("late", "", [of_claim("cache")], [mount("cache", subPath="part")]))
    assert sh("late", "cat /cache/key").isdigit()


def test_an_update_on_an_old_kernel_ends_by_itself(old_kernel):
    start(claim("cache", "100Mi"), writer())
    assert_advances("writer")
    daemon = daemon_pid()
    update("on-an-old-kernel")
    wait_for_daemon_sets()
    assert daemon_pid() != daemon
    assert status()["kernel_lacks"] == OLD_KERNEL_LACKS
    for new in get("-n", "fencefs", "pods", "-l", "app=fencefs")["items"]:
        assert all(container["restartCount"] == 0 for container in new["status"]["containerStatuses"])
    assert_advances("writer")
    assert_undisturbed()


def test_a_frozen_daemon_is_replaced_within_30_seconds():
    start(pod("client", "", [inline("scratch")], [mount("scratch")]))
    sh("client", "echo value >/scratch/key")
    on("node1", "bash", "-c", f"kill -STOP {daemon_pid()}")
    began = time.monotonic()
    assert sh("client", "echo new >/scratch/other; cat /scratch/key") == "value"
    assert 15 < time.monotonic() - began < 30
    assert_undisturbed()


def test_a_tainted_node_gets_new_pods_and_volumes_come_back():
    start(claim("cache", "100Mi"), pod("writer", "", [of_claim("cache")], [mount("cache", **PROPAGATED)]))
    start(pod("reader", "", [of_claim("cache", readOnly=True)], [mount("cache", **PROPAGATED)]))
    sh("writer", "echo first >/cache/key")
    kubectl("taint", "node", "node1", "nvidia.com/gpu=present:NoSchedule")
    try:
        kubectl("-n", "fencefs", "delete", "pods", "--all", WAIT)
        wait_for_daemon_sets()
    finally:
        kubectl("taint", "node", "node1", "nvidia.com/gpu-")
    eventually(lambda: sh("reader", "cat /cache/key") == sh("writer", "cat /cache/key") == "first")
    assert sh("writer", "echo second >/cache/key") == "" and sh("reader", "cat /cache/key") == "second"
    assert "Read-only" in sh("reader", "touch /cache/other || true")
    assert "a dead mount" not in fencefs("node1", "doctor", "/srv/fencefs/mnt")
    assert_undisturbed()


def test_another_user_of_the_group_writes_in_existing_directories():
    volumes, mounts = [of_claim("cache")], [mount("cache")]
    start(claim("cache", "100Mi"), pod("first", "", volumes, mounts))
    sh("first", "mkdir -p /cache/model/layer; echo a >/cache/model/layer/a")
    start(pod("second", "", volumes, mounts, runAsUser=10002))
    assert sh("second", "cd /cache/model/layer; echo b >b; cat a b") == "a\nb"


def test_a_node_with_a_wiped_store_strands_no_pod():
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "owned"},
        "provisioner": "csi.fencefs",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"uid": "10001", "gid": "7", "mode": "0750", "ttl": "1h"},
    }
    start(storage_class, claim("cache", "100Mi", "owned"), pod("client", "", [of_claim("cache")], [mount("cache")], fsGroup=None))
    sh("client", "echo value >/cache/key")
    cluster("stop", "node1")
    subprocess.run(["chattr", "-i", STATE / "node1/lib/kubelet/fencefs/mnt"], check=True)
    shutil.rmtree(STATE / "node1/lib/kubelet/fencefs")
    restart("node1")
    assert eventually(lambda: sh("client", "stat -c '%u %g %a' /cache; ls /cache")) == "10001 7 750"
    assert sh("client", "echo new >/cache/key; cat /cache/key") == "new"
    (tenant,) = tenants().values()
    assert (tenant["quota_bytes"], tenant["ttl_seconds"]) == (100 * MIB, 3600)
    wait_for_daemon_sets()
