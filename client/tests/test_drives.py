"""Several drives: placement, and drives that die, hang, fail, are added or are reordered."""

import fcntl
import os
import struct

import fencefs
import pytest
from mounts import PATIENCE, SIZE, add, load, loop_disk, names, put, run, states, value, wait_for

# The drive of each key k-0, k-1, ... in a list of three, as version 0.2.0 chose it.
PLACES_OF_0_2_0 = "212211211100011111201201122102221012211211022220110012011110"
FS_IOC_SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)


def test_all_that_version_0_2_0_stored_is_found(mounts):
    drives, keys = [mounts() for _ in range(3)], names("k", 60)
    for key, place in zip(keys, PLACES_OF_0_2_0, strict=True):
        directory = drives[int(place)].tenant / "model%2Fone"
        directory.mkdir(exist_ok=True)
        (directory / key).write_bytes(value(key))
    with fencefs.Cache([drive.tenant for drive in drives], namespace="model/one") as cache:
        assert all(cache.contains(keys) + load(cache, keys) + cache.touch(keys))
        stored = add(cache, keys)
        assert all(stored) and stored.bytes == 0
        assert all(cache.delete(keys))
    assert [drive.status()["keys"] for drive in drives] == [0, 0, 0]


def test_drives_that_are_copies_of_one_store_share_the_keys(mounts, tmp_path):
    original = mounts()
    original.run("umount", original.root)
    run("cp", "-a", original.store, tmp_path / "store")
    original.start()
    drives = [original, mounts(disk=tmp_path)]
    assert drives[0].status()["storage_id"] == drives[1].status()["storage_id"]
    keys = names("k", 100)
    with fencefs.Cache([drive.tenant for drive in drives]) as cache:
        assert all(put(cache, keys)) and all(load(cache, keys))
        assert min(drive.status()["keys"] for drive in drives) >= 20
        cache.clear()
        assert not any(cache.contains(keys))


def test_a_get_goes_straight_to_the_drive_where_a_lookup_found_the_key(mounts):
    drives, keys = [mounts(), mounts()], names("k", 30)
    for key in keys:
        (drives[0].tenant / key).write_bytes(value(key))
    with fencefs.Cache([drive.tenant for drive in drives], timeout=10 * PATIENCE) as cache:
        assert all(cache.contains(keys))
        with drives[1].suspended():
            assert all(cache.submit_get(keys, [bytearray(SIZE) for _ in keys]).wait(PATIENCE).results)


def test_placement_follows_identities_and_quotas(mounts, tmp_path):
    def shares(paths):
        with fencefs.Cache(paths) as cache:
            cache.clear()
            assert all(cache.put(keys, [b""] * len(keys)))
        return [set(os.listdir(drive.tenant)) for drive in drives]

    drives, keys = [mounts("--size", "100MiB"), mounts("--size", "300MiB"), mounts()], names("k", 400)
    drives[2].run("quota", drives[2].root, "--tenant", "default", "100MiB")
    (tmp_path / "another name").symlink_to(drives[0].tenant)
    two = shares([drives[0].tenant, drives[1].tenant])
    # The bounds are six standard deviations wide, since the stores' identities are random.
    assert 48 < len(two[0]) < 152
    three = shares([drives[2].tenant, drives[1].tenant, tmp_path / "another name"])
    assert 32 < len(three[2]) < 128 and three[:2] == [share - three[2] for share in two[:2]]


def test_a_drive_whose_disk_fails_gets_no_more_puts(mounts, tmp_path):
    old, new = names("old", 30), names("new", 30)
    with loop_disk(tmp_path / "image", tmp_path / "disk") as disk:
        drives = [mounts("--size", "32MiB", disk=disk), mounts("--size", "32MiB")]
        with fencefs.Cache([drive.tenant for drive in drives], timeout=PATIENCE) as cache:
            assert all(add(cache, old))
            descriptor = os.open(disk, os.O_RDONLY)
            fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, WITHOUT_FLUSH)
            os.close(descriptor)
            assert all(add(cache, new) + load(cache, new))
            assert not all(load(cache, old)) and states(cache)[0] != "ready"
            assert all(add(cache, old) + load(cache, old)) and cache.stats()["healthy"]


def test_the_other_drives_take_the_puts_of_a_dead_one(mounts):
    drives, keys = [mounts() for _ in range(3)], names("k", 150)
    with fencefs.Cache([drive.tenant for drive in drives]) as cache:
        assert all(add(cache, keys))
        shares = [os.listdir(drive.tenant) for drive in drives]
        assert sum(map(len, shares)) == 150 and min(map(len, shares)) > 18
        drives[0].kill()
        alive = [key not in shares[0] for key in keys]
        assert cache.contains(keys) == load(cache, keys) == alive
        assert all(add(cache, keys) + load(cache, keys))
        assert all(set(os.listdir(drives[n].tenant)) > set(shares[n]) for n in (1, 2))
        with pytest.raises(OSError, match=str(drives[0].tenant)):
            cache.clear()
        drives[0].start()
        assert cache.contains(keys) == [not each for each in alive]
        cache.clear()
        assert not any(cache.contains(keys))


def test_a_drive_that_does_not_answer_is_given_up_and_taken_back(mounts):
    drives, keys = [mounts() for _ in range(2)], names("k", 40)
    with fencefs.Cache([drive.tenant for drive in drives], timeout=3) as cache:
        wait_for(lambda: all(add(cache, keys)))
        stuck = os.listdir(drives[0].tenant)
        buffers = [bytearray(SIZE) for _ in stuck]
        with drives[0].suspended():
            assert not any(cache.get(stuck, buffers))
            assert load(cache, keys) == cache.contains(keys) == [key not in stuck for key in keys]
            assert all(add(cache, names("new", 40)) + load(cache, names("new", 40)))
        wait_for(lambda: all(load(cache, keys)))
        assert buffers == [bytes(SIZE)] * len(stuck), "a buffer was filled after its call had returned"
        with drives[0].suspended(), pytest.raises(TimeoutError):
            cache.clear(timeout=0.2)


def test_a_drive_that_does_not_answer_at_the_start_costs_only_its_own_keys(mounts):
    drives, keys = [mounts() for _ in range(2)], names("k", 40)
    paths = [drive.tenant for drive in drives]
    with fencefs.Cache(paths, timeout=PATIENCE) as cache:
        assert all(add(cache, keys))
    alive = [(paths[1] / key).exists() for key in keys]
    with drives[0].suspended():
        cache = fencefs.Cache(paths, timeout=1, events=True)
        cache.submit_get(keys, [bytearray(SIZE) for _ in keys])
        wait_for(lambda: add(cache, names("new", 40)) and cache.completions())
        wait_for(lambda: load(cache, keys) == alive and all(add(cache, names("new", 40))))
    with cache:
        wait_for(lambda: all(load(cache, keys) + add(cache, names("new", 40))))
        wait_for(lambda: drives[0].remove_all() or any(event.kind == "removed" for event in cache.events()))


def test_a_cache_starts_without_a_drive_and_takes_it_when_it_comes(mounts, caplog):
    drives, old, new = [mounts(), mounts()], names("old", 40), names("new", 40)
    paths = [drive.tenant for drive in drives]
    with fencefs.Cache(paths) as cache:
        assert all(add(cache, old))
    alive = [(paths[1] / key).exists() for key in old]
    drives[0].run("umount", drives[0].root)
    with fencefs.Cache(paths, timeout=4, events=True) as cache:
        assert states(cache) == ["unreachable", "ready"] and f'"{paths[0]}" is unreachable' in caplog.text and "is mounted" in caplog.text
        assert load(cache, old) == alive and all(add(cache, new))
        assert [drive["mounted"] for drive in cache.stats()["drives"]] == [False, True]
        # The directory that the mount will cover is not the drive.
        drives[0].unseal()
        paths[0].mkdir()
        assert all(add(cache, names("meanwhile", 40))) and os.listdir(paths[0]) == []
        paths[0].rmdir()
        drives[0].start()
        wait_for(lambda: states(cache) == ["ready", "ready"])
        assert all(drive["mounted"] for drive in cache.stats()["drives"])
        assert all(load(cache, old + new) + add(cache, names("later", 40))) and list(paths[0].glob("later-*"))
        wait_for(lambda: drives[0].remove_all() or any(event.kind == "removed" for event in cache.events()))


def test_a_list_without_a_working_drive_or_with_a_wrong_path_raises(mounts, tmp_path):
    mount, absent = mounts(), [tmp_path / "absent" / str(number) for number in range(2)]
    (tmp_path / "file").touch()
    for paths, error in [(absent, FileNotFoundError), ([mount.tenant, tmp_path / "file"], NotADirectoryError),
                         ([absent[0], mount.tenant, mount.root], ValueError)]:
        with pytest.raises(error):
            fencefs.Cache(paths)
    mount.kill()
    with pytest.raises(FileNotFoundError):
        fencefs.Cache([mount.tenant, absent[0]])
