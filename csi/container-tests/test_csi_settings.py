"""A volume's settings: they outlive the store, reach its directories, and are refused where a user sees it."""

import errno
import os
import re
import shutil

import pytest
from host import MIB, STORE_BYTES, TIMEOUT, TOOLS, mounts_below, run, wait_until
from kubelet import capability, code, inline_handle

PROVISIONED = {"storage.kubernetes.io/csiProvisionerIdentity": "1-csi.fencefs"}
LIMITS = ("quota_bytes", "reserve_bytes", "ttl_seconds", "evict")


def lose_store(node):
    node.daemon.terminate()
    node.daemon.wait(TIMEOUT)
    shutil.rmtree(node.store)
    node.start_daemon()


def settings(node):
    owner = {name: run("stat", "--format=%u %g %a", node.mount / name) for name in node.tenants()}
    return {name: (owner[name], *(tenant[limit] for limit in LIMITS)) for name, tenant in node.tenants().items()}


def test_lost_volumes_come_back_empty_with_their_settings(node, kubelet):
    def create(name, **parameters):
        fields = {"capacity_range": {"required_bytes": 4 * MIB}, "volume_capabilities": [capability()]}
        volume = kubelet.call("CreateVolume", name=name, parameters=parameters, **fields).volume
        return volume.volume_id, dict(volume.volume_context) | PROVISIONED

    stopped, stopped_context = create("stopped", uid="7", gid="8", mode="0750", reserve="1Mi", ttl="1h")
    running, context = create("running", evict="never")
    group = capability(volume_mount_group="9")
    targets = [
        kubelet.publish(running, node.target("a"), volume_context=context, volume_capability=group),
        kubelet.publish_inline(inline_handle("b"), node.target("b"), "9", size="2Mi", ttl="2h"),
    ]
    for target in targets:
        (target / "key").write_text("value")
    before = settings(node)
    lose_store(node)
    wait_until(lambda: node.driver_log.read_text().count("again at") == len(targets))
    targets.append(kubelet.publish(stopped, node.target("c"), volume_context=stopped_context))
    assert settings(node) == before
    assert [list(target.iterdir()) for target in targets] == [[], [], []]


def test_a_lost_claim_without_recorded_settings_comes_back_only_with_the_defaults(node, kubelet):
    plain, owned = kubelet.create("plain"), kubelet.create("owned", parameters={"uid": "7"})
    lose_store(node)
    kubelet.publish(plain, node.target("a"), volume_context=PROVISIONED)
    assert code(kubelet.publish, owned, node.target("b"), volume_context=PROVISIONED) == "NOT_FOUND"
    assert list(node.tenants()) == [plain]


def test_a_claim_that_never_evicts_reserves_its_size(node, kubelet):
    never = {"evict": "never"}
    target = kubelet.publish(kubelet.create("a", parameters=never), node.target("pod"))
    (target / "first").write_bytes(bytes(3 * MIB))
    with pytest.raises(OSError) as refusal:
        (target / "second").write_bytes(bytes(3 * MIB))
    assert refusal.value.errno == errno.EDQUOT and (target / "first").exists()
    assert kubelet.call("GetCapacity").available_capacity == STORE_BYTES - 4 * MIB
    assert code(kubelet.create, "b", STORE_BYTES, parameters=never) == "RESOURCE_EXHAUSTED"


def test_a_misspelt_parameter_is_not_a_full_disk(node, kubelet):
    typo = {"tll\x1b": "1h"}
    assert kubelet.call("GetCapacity", parameters=typo).available_capacity == STORE_BYTES
    assert code(kubelet.create, "a", parameters=typo) == "INVALID_ARGUMENT"
    assert "tll" in node.driver_log.read_text() and "\x1b" not in node.driver_log.read_text()


def test_a_pods_group_reaches_every_directory_and_follows_no_link(node, kubelet):
    volume, outside = kubelet.create("a"), node.root / "outside"
    top = node.mount / volume
    directories = [top / "a", top / "a/b", top / "c"]
    for directory in (*directories, outside):
        directory.mkdir(0o700)
    (top / "a/link").symlink_to(outside)
    kubelet.publish(volume, node.target("pod"), volume_capability=capability(volume_mount_group="9"))
    assert run("stat", "--format=%g %a", top, *directories, outside).splitlines() == ["9 2770"] * 4 + ["0 700"]


def test_a_volume_is_walked_only_for_another_group_or_a_closed_directory(node, kubelet):
    volume, directories = kubelet.create("a"), 200
    top = node.mount / volume

    def requests():
        metrics = (node.mount / ".fencefs/metrics").read_text()
        return sum(map(int, re.findall(r"_seconds_count\S* (\d+)", metrics)))

    def start_walks(group):
        before = requests()
        kubelet.publish(volume, node.target("pod"), volume_capability=capability(volume_mount_group=group))
        kubelet.unpublish(volume, node.target("pod"))
        walked = requests() - before >= directories
        assert set(run("find", top, "-printf", "%G %M\n").splitlines()) == {f"{group} drwxrws---"}
        return walked

    start_walks("9")
    for number in range(directories):
        (top / f"d{number}").mkdir(0o700)
    assert [start_walks(group) for group in "9889"] == [False, True, False, True]
    (top / "d7").chmod(0o700)
    start_walks("9")
    assert not start_walks("9")


def test_a_sub_path_outlasts_a_removal_and_other_volumes_keep_no_directory(node, kubelet):
    volume, other = kubelet.create("a"), kubelet.create("b")
    target, sub_path = kubelet.publish(volume, node.target("pod")), node.pods / "pod/sub-path"
    for directory in (target / "replicas/0", sub_path, node.mount / other / "model"):
        directory.mkdir(parents=True)
    run("mount", "--bind", target / "replicas/0", sub_path)
    wait_until(lambda: os.getxattr(target, "user.fencefs.keep_directories") == b"1")
    (sub_path / "old").write_text("value")
    run(TOOLS / "fencefs", "remove-all", node.mount, "--global")
    (sub_path / "new").write_text("value")
    assert os.listdir(target / "replicas/0") == ["new"] and os.listdir(node.mount / other) == []
    run("umount", sub_path)
    kubelet.unpublish(volume, target)
    kubelet.delete(volume)
    assert list(node.tenants()) == [other]


def test_kubelets_dead_sub_path_is_unmounted_after_a_new_mount(node, kubelet):
    target = kubelet.publish(kubelet.create("a"), node.target("pod"))
    foreign, sub_path = node.pods / "pod/foreign", node.pods / "pod/volume-subpaths/cache/engine/0"
    (target / "part").mkdir()
    for directory in (foreign, sub_path):
        directory.mkdir(parents=True)
        run("mount", "--bind", target / "part", directory)
    node.daemon.terminate()
    node.daemon.wait(TIMEOUT)
    node.start_daemon()
    wait_until(lambda: not mounts_below(sub_path))
    assert mounts_below(foreign) == [foreign]
