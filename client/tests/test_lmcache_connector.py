"""The connectors under both plug-ins, which import nothing of LMCache."""

import select

import pytest
from fencefs._lmcache_layouts import LayoutConnector
from fencefs.lmcache import FencefsConnector
from mounts import PATIENCE


def finish(connector, batch):
    while not (done := connector.drain_completions()):
        assert select.select([connector.event_fd()], [], [], PATIENCE)[0]
    assert [each[0] for each in done] == [batch]
    return done[0][1], done[0][3]


def stored(tenant):
    return [path.name for path in tenant.glob("*/[!.]*")]


def test_salts_go_to_their_tenants_within_one_batch(mounts):
    mount = mounts()
    connector = FencefsConnector(str(mount.tenant), {"salt a": str(mount.root / "a")})
    keys = ["org/model@0@0@01@salt a", "org/model@0@0@01", "org/model@0@0@01@other"]
    assert finish(connector, connector.submit_batch_set(keys, [b"one", b"two", b"six"])) == (True, [True] * 3)
    assert stored(mount.root / "a") == ["org%2Fmodel@0@0@01@salt a"]
    assert not select.select([connector.event_fd()], [], [], 0)[0]
    buffers = [bytearray(3) for _ in keys]
    assert finish(connector, connector.submit_batch_get(keys, buffers)) == (True, [True] * 3) and buffers == [b"one", b"two", b"six"]
    mount.remove_all()
    assert finish(connector, connector.submit_batch_exists(keys)) == (True, [True, False, False])
    assert finish(connector, connector.submit_batch_exists([])) == (True, [])
    mount.kill()
    assert finish(connector, connector.submit_batch_set(keys, buffers)) == (False, [False] * 3)
    connector.close()


def test_a_deletion_removes_the_value_and_fails_only_if_it_cannot(mounts):
    mount = mounts()
    connector, keys = FencefsConnector(str(mount.tenant)), ["m@0@0@01", "m@0@0@02"]
    assert finish(connector, connector.submit_batch_set(keys, [b"one", b"two"]))[0]
    assert finish(connector, connector.submit_batch_delete([keys[0], "m@0@0@absent"])) == (True, [True, True])
    assert stored(mount.tenant) == [keys[1]]
    mount.kill()
    assert finish(connector, connector.submit_batch_delete(keys[1:])) == (False, [False])
    connector.close()


def test_values_are_shared_only_under_one_tag(mounts, caplog):
    def found(**options):
        connector = FencefsConnector(str(mount.tenant), **options)
        before = finish(connector, connector.submit_batch_exists(["m@0@0@01"]))[1]
        assert finish(connector, connector.submit_batch_set(["m@0@0@01"], [b"one"]))[0]
        connector.close()
        return before[0]

    mount = mounts()
    assert [found(tag="a/b"), found(tag="a_b"), found(tag="a/b")] == [False, False, True] and "shares no values" not in caplog.text
    assert not any([found(), found(), found(namespace=None), found(namespace=None)]) and caplog.text.count("shares no values") == 4
    with pytest.raises(ValueError, match=r"the names of version 0\.4\.0 are gone"):
        found(namespace="0.4.0")


def test_layouts_are_kept_apart_and_a_new_server_deletes_them_all(mounts):
    mount, key = mounts(), "org/m@0@0@01@salt.x"
    connector = LayoutConnector(mount.tenant, tag="a")
    layouts = [([[2, 4]], ["bfloat16"]), ([[2, 4]], ["float16"]), ([[4, 2]], ["float16"])]
    for number, layout in enumerate(layouts):
        connector.set_layout(key, *layout)
        assert finish(connector, connector.submit_batch_exists([key]))[1] == [False]
        assert finish(connector, connector.submit_batch_set([key], [bytes([number])]))[0]
    connector.set_layout(key, *layouts[0])
    assert finish(connector, connector.submit_batch_get([key], [buffer := bytearray(b"x")]))[1] == [True] and buffer == b"\0"
    connector.close()
    connector = LayoutConnector(mount.tenant, tag="a")
    connector.find_layouts()
    assert finish(connector, connector.submit_batch_delete([key]))[0] and stored(mount.tenant) == []
    connector.close()


def test_keys_that_are_found_and_not_loaded_are_touched_chunk_by_chunk(mounts):
    connector, touched = FencefsConnector(str(mounts().tenant)), []
    (cache,) = connector.caches
    cache.submit_touch = lambda keys, submit=cache.submit_touch: touched.append(keys) or submit(keys)
    keys = [f"m@0@{group}@{chunk}" for group in range(2) for chunk in range(4)]
    stored = [key for key in keys if not key.endswith("3")]
    assert finish(connector, connector.submit_batch_set(stored, [b"x"] * 6))[0]
    finish(connector, connector.submit_batch_exists(keys))
    finish(connector, connector.submit_batch_get(["m@0@0@2", "m@0@1@2"], [bytearray(1), bytearray(1)]))
    assert finish(connector, connector.submit_batch_set(["m@0@0@3"], [b"x"]))[0]
    assert touched == [["m@0@0@0", "m@0@1@0", "m@0@0@1", "m@0@1@1"]]
    connector.close()
