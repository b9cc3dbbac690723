"""The event feed, as the library passes it on."""

import fencefs
from fencefs import Event
from mounts import collect, put


def test_a_cache_hears_of_its_own_keys_only(mounts):
    mount = mounts()
    with fencefs.Cache(mount.tenant / "below", namespace="n", events=True) as cache, fencefs.Cache(mount.tenant) as other:
        assert all(put(other, ["other"]) + put(cache, ["../a key%"]))
        mount.evict_all()
        cache.clear()
        assert collect(cache.events, 2) == [Event("evicted", "../a key%", "command"), Event("removed", None, None)]
        mount.run("quota", mount.root, "--tenant", "default", "--ttl", "1s")
        assert put(cache, ["brief"]) == [True]
        assert collect(cache.events, 1) == [Event("expired", "brief", None)]
        assert other.events() == []


def test_the_feed_is_opened_again_after_a_restart(mounts):
    mount = mounts()
    with fencefs.Cache(mount.tenant, events=True) as cache:
        mount.kill()
        mount.start()
        assert collect(cache.events, 1) == [Event("missed", None, None)]
        mount.remove_all()
        assert collect(cache.events, 1) == [Event("removed", None, None)]


def test_the_feed_lets_the_mount_be_unmounted(mounts):
    mount = mounts()
    with fencefs.Cache(mount.tenant, events=True) as cache:
        mount.run("umount", mount.root)
        assert not mount.root.is_mount()
        mount.start()
        assert collect(cache.events, 1) == [Event("missed", None, None)]
