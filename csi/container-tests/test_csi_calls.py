"""The promises of the CSI specification. The client sends every successful call twice."""

import json
import os

import pytest
from host import MIB, NODE_NAME, STORE_BYTES, TIMEOUT, TOOLS, mounts_below, run
from kubelet import (
    MANY_NODES,
    METHODS,
    ONE_POD,
    READER,
    WRITER,
    capability,
    code,
    inline_handle,
)

HERE, ELSEWHERE = ({"segments": {"csi.fencefs/node": name}} for name in (NODE_NAME, "node-2"))
UNSUPPORTED = [
    capability(MANY_NODES),
    capability(fs_type="ext4"),
    capability(mount_flags=["suid"]),
    {"access_mode": {"mode": WRITER}, "block": {}},
]


def test_exactly_the_advertised_calls_are_implemented(kubelet):
    assert {c.service.type for c in kubelet.call("GetPluginCapabilities").capabilities} == {1, 2}
    assert {c.rpc.type for c in kubelet.call("ControllerGetCapabilities").capabilities} == {1, 3, 4, 13}
    assert {c.rpc.type for c in kubelet.call("NodeGetCapabilities").capabilities} == {2, 4, 5, 6}
    info = kubelet.call("NodeGetInfo")
    assert (info.node_id, dict(info.accessible_topology.segments)) == (NODE_NAME, HERE["segments"])
    assert kubelet.call("Probe").ready.value
    expected = dict.fromkeys(METHODS, "UNIMPLEMENTED")
    expected |= dict.fromkeys(["GetPluginInfo", "GetPluginCapabilities", "Probe", "ListVolumes"], "OK")
    expected |= dict.fromkeys(["GetCapacity", "ControllerGetCapabilities", "NodeGetCapabilities", "NodeGetInfo"], "OK")
    expected |= dict.fromkeys(["CreateVolume", "DeleteVolume", "ValidateVolumeCapabilities"], "INVALID_ARGUMENT")
    expected |= dict.fromkeys(["NodePublishVolume", "NodeUnpublishVolume", "NodeGetVolumeStats"], "INVALID_ARGUMENT")
    assert {method: code(kubelet.call, method) for method in METHODS} == expected


def test_each_required_field_is_required(node, kubelet):
    volume, target = kubelet.create("a"), str(node.target("pod"))
    for method, fields in {
        "CreateVolume": {"name": "a", "volume_capabilities": [capability()]},
        "ValidateVolumeCapabilities": {"volume_id": volume, "volume_capabilities": [capability()]},
        "NodePublishVolume": {"volume_id": volume, "target_path": target, "volume_capability": capability()},
        "NodeGetVolumeStats": {"volume_id": volume, "volume_path": target},
        "NodeUnpublishVolume": {"volume_id": volume, "target_path": target},
    }.items():
        for field in fields:
            assert code(kubelet.call, method, **fields | {field: None}) == "INVALID_ARGUMENT", (method, field)
        kubelet.call(method, **fields)


def test_a_claim_is_a_tenant_with_quota_owner_and_usage(node, kubelet):
    volume = kubelet.create("a", parameters={"uid": "7", "gid": "8", "mode": "0750", "reserve": "1.5Mi", "ttl": "1h"})
    tenant = node.tenants()[volume]
    assert (tenant["quota_bytes"], tenant["reserve_bytes"], tenant["ttl_seconds"]) == (4 * MIB, 1.5 * MIB, 3600)
    target = kubelet.publish(volume, node.target("a pod"))
    assert run("stat", "--format=%u %g %a", target) == "7 8 750"
    (target / "key").write_bytes(bytes(MIB))
    stats = kubelet.stats(volume, target)
    space, keys = stats.usage
    assert MIB <= space.used < 2 * MIB and space.total == space.used + space.available == 4 * MIB
    assert keys.used == 1 and not stats.volume_condition.abnormal
    for n in range(8):
        (target / str(n)).write_bytes(bytes(MIB))
    assert kubelet.stats(volume, target).usage[0].used <= 4 * MIB


def test_deletion_is_an_acknowledged_removal_and_no_value_comes_back(node, kubelet):
    neighbour = node.mount / kubelet.create("b") / "key"
    neighbour.write_text("kept")
    for _ in range(2):
        volume = kubelet.create("a")
        target = kubelet.publish(volume, node.target("pod"))
        assert os.listdir(target) == []
        (target / "key").write_text("private value")
        os.setxattr(target / "key", "user.fencefs.pin", b"1")
        assert code(kubelet.delete, volume) == "FAILED_PRECONDITION"
        kubelet.unpublish(volume, target)
        assert node.disk_holds(b"private value") and not target.exists()
        late = os.open(node.mount / volume / "late", os.O_CREAT | os.O_WRONLY)
        os.write(late, b"late value")
        kubelet.delete(volume)
        with pytest.raises(OSError, match="Stale"):
            os.close(late)
        assert volume not in node.tenants() and not node.disk_holds(b"private value")
    requests = map(json.loads, (node.mount / ".fencefs/requests").read_text().splitlines())
    assert [(r["tenant"], r["mode"], r["state"]) for r in requests] == [(volume, "physical", "complete")] * 2
    assert neighbour.read_text() == "kept"


def test_a_name_is_one_volume(node, kubelet):
    volume = kubelet.create("a")
    (node.mount / volume).chmod(0o777)
    assert kubelet.create("a", MIB, accessibility_requirements={"requisite": [ELSEWHERE, HERE]}) == volume
    for other in (
        {"size": 8 * MIB},
        {"capacity_range": {"limit_bytes": MIB}},
        {"parameters": {"uid": "1"}},
        {"accessibility_requirements": {"requisite": [ELSEWHERE]}},
    ):
        assert code(kubelet.create, "a", **other) == "ALREADY_EXISTS", other
    names = ["a", "A", "a.b", "a/b", "..", "a b\n", "\u00e4", "default", "x" * 51, "x" * 52, "x" * 128]
    assert sorted(map(kubelet.create, names)) == sorted(node.tenants())


def test_a_volume_that_keeps_its_directories_is_deleted(node, kubelet):
    claim, inline = kubelet.create("a"), inline_handle("pod")
    claimed = kubelet.publish(claim, node.target("a pod"))
    own = kubelet.publish_inline(inline, node.target("pod"))
    for target in (claimed, own):
        os.setxattr(target, "user.fencefs.keep_directories", b"1")
        (target / "model").mkdir()
        (target / "model/page").write_bytes(b"x")
    kubelet.unpublish(inline, own)
    kubelet.unpublish(claim, claimed)
    kubelet.delete(claim)
    assert not node.tenants()


def test_a_refused_claim_leaves_nothing(node, kubelet):
    wrong = [
        {"uid": "-1"},
        {"gid": "4294967295"},
        {"mode": "888"},
        {"reserve": "1x"},
        {"size": "1Mi"},
        {"evict": "no"},
        {"ttl": "soon"},
        {"ttl": "1h\nstatus"},
    ]
    for fields in (
        *({"parameters": parameters} for parameters in wrong),
        *({"volume_capabilities": [capability(), other]} for other in UNSUPPORTED),
        {"size": -1},
        {"capacity_range": {"required_bytes": 2, "limit_bytes": 1}},
        {"volume_content_source": {"volume": {"volume_id": "b"}}},
    ):
        assert code(kubelet.create, "a", secrets={"key": "hush"}, **fields) == "INVALID_ARGUMENT", fields
    assert code(kubelet.create, "a", STORE_BYTES + 1) == "OUT_OF_RANGE"
    assert code(kubelet.create, "a", accessibility_requirements={"requisite": [ELSEWHERE]}) == "RESOURCE_EXHAUSTED"
    assert node.tenants() == {}
    assert "hush" not in node.driver_log.read_text()


def test_only_reserves_use_up_capacity(kubelet):
    def capacity(**fields):
        return kubelet.call("GetCapacity", **fields).available_capacity

    kubelet.create("a", STORE_BYTES)
    assert capacity(accessible_topology=HERE, volume_capabilities=[capability(0)]) == STORE_BYTES
    assert capacity(accessible_topology=ELSEWHERE) == capacity(volume_capabilities=UNSUPPORTED) == 0
    reserve = {"reserve": "200Mi"}
    kubelet.create("b", STORE_BYTES, parameters=reserve)
    assert (capacity(), capacity(parameters=reserve)) == (STORE_BYTES - 200 * MIB, 0)
    assert code(kubelet.create, "c", STORE_BYTES, parameters=reserve) == "RESOURCE_EXHAUSTED"


def test_a_listing_continues_after_a_deletion(node, kubelet):
    volumes = [kubelet.create(name) for name in "abcd"]
    kubelet.publish_inline(inline_handle("pod"), node.target("pod"))
    first = kubelet.call("ListVolumes", max_entries=2)
    kubelet.delete(volumes.pop(2))
    second = kubelet.call("ListVolumes", starting_token=first.next_token)
    assert [entry.volume.volume_id for entry in (*first.entries, *second.entries)] == volumes
    assert not second.next_token
    assert code(kubelet.call, "ListVolumes", starting_token="nonsense") == "ABORTED"
    assert code(kubelet.call, "ListVolumes", max_entries=-1) == "INVALID_ARGUMENT"


def test_unsupported_capabilities_are_neither_confirmed_nor_published(node, kubelet):
    def confirms(volume, asked):
        return kubelet.call("ValidateVolumeCapabilities", volume_id=volume, volume_capabilities=[asked]).HasField(
            "confirmed"
        )

    volume = kubelet.create("a")
    assert confirms(volume, capability())
    assert code(confirms, "other", capability()) == "NOT_FOUND"
    for asked in UNSUPPORTED:
        assert not confirms(volume, asked)
        assert code(kubelet.publish, volume, node.target("pod"), volume_capability=asked) == "FAILED_PRECONDITION"


def test_a_second_publication_follows_the_access_mode(node, kubelet):
    volume, other, second = kubelet.create("a"), kubelet.create("b"), node.target("second")
    first = kubelet.publish(volume, node.target("first"))
    assert code(kubelet.publish, volume, first, readonly=True) == "ALREADY_EXISTS"
    assert code(kubelet.publish, other, first) == "ALREADY_EXISTS"
    assert code(kubelet.unpublish, other, first) == code(kubelet.stats, other, first) == "NOT_FOUND"
    for mode in (WRITER, READER, ONE_POD):
        assert code(kubelet.publish, volume, second, volume_capability=capability(mode)) == "FAILED_PRECONDITION"
    kubelet.publish(volume, second, volume_capability=capability(mount_flags=["ro", "noexec"]))
    flags = os.ST_RDONLY | os.ST_NOEXEC | os.ST_NOSUID | os.ST_NODEV
    assert os.statvfs(second).f_flag & flags == flags
    (first / "key").write_text("value")
    assert (second / "key").read_text() == "value"
    assert sorted(mounts_below(node.pods)) == [first, second]


def test_an_inline_volume_lives_as_long_as_its_publication(node, kubelet):
    volume, target = inline_handle("pod"), node.target("pod")
    for attributes in ({"size": "9Mi"}, {"size": "0"}, {"reserve": "1Mi"}, {"evict": "never"}, {"ttl": "soon"}):
        assert code(kubelet.publish_inline, volume, target, **attributes) == "INVALID_ARGUMENT", attributes
    assert code(kubelet.publish_inline, volume, node.pods / "no/parent") == "INTERNAL"
    assert node.tenants() == {}
    for attributes, size in (({"size": "2M"}, 2_000_000), ({"size": "2MiB"}, 2 * MIB), ({}, 8 * MIB)):
        kubelet.publish_inline(volume, target, **attributes)
        assert kubelet.stats(volume, target).usage[0].total == size
        (target / "key").write_text("private value")
        kubelet.unpublish(volume, node.target("another"))
        assert node.disk_holds(b"private value")
        kubelet.unpublish(volume, target)
        assert node.tenants() == {} and not node.disk_holds(b"private value")


def test_other_tenants_and_files_are_out_of_reach(node, kubelet):
    key, volume, target = node.mount / "default/key", kubelet.create("a"), node.target("pod")
    key.write_text("kept")
    for foreign in ("default", ".", f"{volume}/../default", f"{volume} tenant=default"):
        assert code(kubelet.publish, foreign, target) == "NOT_FOUND"
        kubelet.unpublish(foreign, target)
        kubelet.delete(foreign)
    assert code(kubelet.publish_inline, volume, target) == "INVALID_ARGUMENT"
    assert code(kubelet.publish, volume, "no/absolute/path") == "INVALID_ARGUMENT"
    target.symlink_to(node.store)
    assert code(kubelet.publish, volume, target) == "INTERNAL"
    assert key.read_text() == "kept" and sorted(mounts_below(node.root)) == [node.root, node.mount]


def test_the_socket_belongs_to_one_driver_and_to_root(node, kubelet):
    assert node.socket.stat().st_mode & 0o077 == 0
    with pytest.raises(ChildProcessError, match="exit 1.*in use"):
        run(TOOLS / "fencefs-csi", "--mount", node.mount, env={"CSI_ENDPOINT": f"unix://{node.socket}"})
    target = kubelet.publish(kubelet.create("a"), node.target("pod"))
    node.driver.terminate()
    assert node.driver.wait(TIMEOUT) == 0
    assert not node.socket.exists() and target.is_mount()
