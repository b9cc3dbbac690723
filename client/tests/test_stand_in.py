"""A mount whose stand-in serves counts as a failed drive."""

import fencefs
import pytest
from mounts import PATIENCE, PRESET, add, load, loop_disk, names, put, run, states, wait_for


@pytest.mark.parametrize("first_call", ["delete", "put", "contains"])
def test_a_reload_from_a_stand_in_ends_the_failure_that_the_stand_in_began(mounts, tmp_path, first_call):
    old, new, drive = names("old", 20), names("new", 20), tmp_path / "drive"
    with loop_disk(tmp_path / "image", drive):
        device = run("findmnt", "-no", "SOURCE", drive).strip()
        good, bad = mounts(), mounts(disk=drive)
        with fencefs.Cache([good.tenant, bad.tenant]) as cache:
            assert all(add(cache, old))
            bad.run("umount", bad.root)
            run("umount", "--lazy", drive)
            try:
                bad.run("mount", bad.store, bad.root, f"--require-drive={drive}", PRESET, "--no-keep-awake", "--serve-without-drive")
                if first_call == "delete":
                    assert all(cache.delete(old).failed)
                if first_call == "contains":
                    wait_for(lambda: all(cache.contains(new).failed))
                # A stand-in would take values as small as these.
                assert all(add(cache, new, 4096))
                assert states(cache) == ["ready", "unreachable"]
                assert "stand-in" in cache.stats()["drives"][1]["last_error"]
                fencefs.Cache([tmp_path / "missing", bad.tenant]).close()
            finally:
                run("mount", device, drive)
            wait_for(lambda: states(cache) == ["ready", "ready"])
            assert all(load(cache, new, 4096))
            assert not any(cache.delete(old).failed) and not any(cache.contains(old))
        bad.run("umount", bad.root)


def test_a_cache_opens_below_a_tenant_that_never_evicts_while_the_drive_is_missing(mounts, tmp_path):
    drive = tmp_path / "drive"
    with loop_disk(tmp_path / "image", drive):
        device = run("findmnt", "-no", "SOURCE", drive).strip()
        mount = mounts(disk=drive)
        mount.run("umount", mount.root)
        with open(device, "rb"):
            run("umount", "--lazy", drive)
            try:
                mount.run("mount", mount.store, mount.root, f"--require-drive={drive}", PRESET, "--no-keep-awake", "--serve-without-drive")
                mount.run("quota", mount.tenant, "10MiB", "--evict=never")
                cache = fencefs.Cache([mount.tenant / "model"])
            finally:
                run("mount", device, drive)
        with cache:
            wait_for(lambda: all(put(cache, names("new", 2))))
        mount.run("umount", mount.root)


def test_the_first_put_after_a_stand_in_is_stored_in_a_tenant_that_began_above_epoch_zero(mounts, tmp_path):
    drive = tmp_path / "drive"
    with loop_disk(tmp_path / "image", drive):
        device = run("findmnt", "-no", "SOURCE", drive).strip()
        mount = mounts(disk=drive)
        for name in names("gone", 100):
            (mount.root / name).mkdir()
            mount.run("remove-all", mount.root, "--tenant", name)
            (mount.root / name).rmdir()
        tenant = mount.root / "new"
        tenant.mkdir()
        assert next(entry["epoch"] for entry in mount.status()["tenants"] if entry["name"] == "new") > 0
        mount.run("umount", mount.root)
        with open(device, "rb"):
            run("umount", "--lazy", drive)
            try:
                mount.run("mount", mount.store, mount.root, f"--require-drive={drive}", PRESET, "--no-keep-awake", "--serve-without-drive")
                tenant.mkdir(exist_ok=True)
                # With this timeout, the cache does not probe the drive before the put.
                cache = fencefs.Cache([tenant], timeout=100 * PATIENCE)
            finally:
                run("mount", device, drive)
        with cache:
            wait_for(lambda: mount.status()["state"] == "ready")
            assert cache.submit_put(["k"], [b"value"]).wait().results == [True]
        mount.run("umount", mount.root)
