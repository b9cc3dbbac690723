"""The chart on drives, and upgrades from the manifests of 0.8.0."""

import shutil

import pytest
from cluster import (
    NODES,
    OF_CHART,
    OF_MANIFESTS,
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
    install,
    kubectl,
    mount,
    of_claim,
    on,
    pod,
    restart,
    sh,
    shared_claim,
    start,
    uninstall,
    upgrade,
    wait_for_daemon_sets,
)
from host import run
from images import RELEASE, load_release
from load import assert_advances, writer
from pods import MANIFESTS

PUT = "head -c 1048576 /dev/zero >/cache/model/block"


@pytest.fixture
def device(tmp_path):
    run("truncate", "--size=512M", tmp_path / "drive")
    device = run("losetup", "--find", "--show", tmp_path / "drive")
    yield device
    run("losetup", "--detach", device)


def wait_for_refusal(words):
    eventually(lambda: words in kubectl("-n", "fencefs", "logs", "-l", "app=fencefs-csi", "-c", "drive"))


def start_client_without_drive():
    start(shared_claim("cache"), pod("client", "", [of_claim("cache")], [mount("cache")]))
    assert sh("client", f"mkdir /cache/model && echo settings >/cache/model/config && ! {PUT} 2>/dev/null") == ""


def assert_client_gets_drive():
    eventually(lambda: sh("client", f"{PUT} && echo value >/cache/model/key") == "")
    wait_for_daemon_sets()
    assert get("pod", "client")["status"]["containerStatuses"][0]["restartCount"] == 0


def test_a_blank_drive_is_formatted_once_and_no_other_ever(device):
    run("mkfs.ext4", "-q", "-L", "precious", device)
    before = run("cksum", device)
    kubectl("label", "node", "node1", "fencefs=yes")
    install(f"--set=drive.type=blank,drive.devices={{{device}}}", waits=False)
    wait_for_refusal('with the label "precious"')
    start_client_without_drive()
    assert run("cksum", device) == before
    run("wipefs", "--all", device)
    assert_client_gets_drive()
    assert f"ok       drive    ext4 on {device}" in fencefs("node1", "doctor", "/srv/fencefs/mnt")
    on("node1", "sync", f"{OF_CHART}/mnt")
    cluster("stop", "node1")
    restart("node1")
    assert eventually(lambda: sh("client", "cat /cache/model/key")) == "value"
    wait_for_daemon_sets()
    uninstall()
    assert run("wipefs", device) == ""


def test_a_mounted_drive_may_come_late_and_keeps_its_other_files(device):
    run("mkfs.ext4", "-q", device)
    kubectl("label", "node", "node1", "fencefs=yes")
    install("--set=drive.type=mounted,drive.path=/var/lib/drive", waits=False)
    wait_for_refusal("no drive is mounted at /var/lib/drive")
    start_client_without_drive()
    # A rollout would delete a pod that is still on probation, together with its mount.
    kubectl("-n", "fencefs", "rollout", "status", "ds/fencefs", WAIT)
    daemon = daemon_pid()
    kubectl("-n", "fencefs", "rollout", "restart", "ds/fencefs")
    wait_for_daemon_sets()
    assert daemon_pid() != daemon and sh("client", "cat /cache/model/config") == "settings"
    on("node1", "sh", "-ec", f"mkdir /var/lib/drive; mount {device} /var/lib/drive; touch /var/lib/drive/other")
    assert_client_gets_drive()
    with pytest.raises(ChildProcessError, match="would move the mount"):
        upgrade("--set=drive.type=manual")
    uninstall()
    assert on("node1", "sh", "-ec", "ls /var/lib/drive; umount /var/lib/drive").split() == ["lost+found", "other"]


def apply_todays_manifests():
    """As docs/kubernetes.md says, but calls wait for the new daemon."""
    copy = shutil.copytree(MANIFESTS, STATE / "manifests", dirs_exist_ok=True)
    daemon = copy / "daemonset.yaml"
    daemon.write_text(daemon.read_text().replace("--options=max-wait=1s", "--options=no-max-wait"))
    images = ("fencefs", "fencefs-csi", "csi-node-driver-registrar", "csi-provisioner")
    with (copy / "kustomization.yaml").open("a") as file:
        file.write("images:\n" + "".join(f"  - {{name: {name}, newName: {REGISTRY}/{name}}}\n" for name in images))
    kubectl("apply", "-k", copy)
    wait_for_daemon_sets()


def adopt():
    install("--set=drive.type=manual,daemon.maxWait=none", "--take-ownership", "--force-conflicts")


@pytest.mark.parametrize("steps", [[adopt], [apply_todays_manifests, adopt]], ids=["chart", "manifests"])
def test_an_upgrade_from_the_manifests_of_0_8_0_fails_no_call(steps):
    load_release()
    for node in NODES:
        on(node, "mkdir", "-p", f"{OF_MANIFESTS}/store")
    kubectl("label", "nodes", *NODES, "fencefs=yes")
    kubectl("apply", "-k", RELEASE / "packaging/kubernetes")
    wait_for_daemon_sets()
    start(*(claim(node, "100Mi") for node in NODES), *(writer(node, node, node) for node in NODES))
    assert_advances(*NODES)
    assert sh("node1", "mkdir -p /cache/old/directory") == ""
    daemons = [daemon_pid(node) for node in NODES]
    with pytest.raises(ChildProcessError, match=f"drive.path={OF_MANIFESTS}"):
        install("--take-ownership")
    for step in steps:
        step()
        assert_advances(*NODES)
        assert all(daemon_pid(node) != daemon for node, daemon in zip(NODES, daemons, strict=True))
    assert_undisturbed()
    volumes = [of_claim("cache", "node1"), of_claim("shared")]
    start(shared_claim("shared"), pod("late", "", volumes, [mount("cache"), mount("shared")], runAsUser=10002))
    assert sh("late", "echo v | tee /cache/old/directory/key /shared/key") == "v"
    assert len(get("pv")["items"]) == 3
    uninstall()
