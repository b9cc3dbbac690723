"""Mooncake's three disk backends, each in a tenant that fencefs never evicts, set up as docs/clients.md says.

If one file that the master lists is missing, a batch get can return nothing. Mooncake also ignores errors of close(2), and with
`--evict never` a full tenant fails write(2) instead.

MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR selects the backend. `bucket_storage_backend` (the default) and `file_per_key_storage_backend`
read the quota from statfs(2), use at most 90 % of it, and outlast a restart of the daemon. With less than 256 MiB free, the first evicts
early and the second stops offloading. The offset allocator keeps its pool open, and replaces `kv_cache.meta` by a rename.
"""

import os
from collections.abc import Mapping

from clientslib.mooncake_cluster import Cluster, Sizes
from clientslib.mount import Place

STORE_MIB = 1024
# Keys that do not fill a bucket within one heartbeat may never be offloaded, and the checks wait for every key.
BUCKETS = {"MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT": "1"}
# Each backend's quota and settings: room for 48 MiB of values. The first two keep 256 MiB free.
BACKENDS = {
    "bucket": ("304MiB", BUCKETS),
    # It evicts only at its watermarks, which so small a quota would not reach by default.
    "file_per_key": ("304MiB", {"MOONCAKE_OFFLOAD_DISK_EVICTION_HIGH_WATERMARK_RATIO": "0.12",
                                "MOONCAKE_OFFLOAD_DISK_EVICTION_LOW_WATERMARK_RATIO": "0.10"}),
    "offset_allocator": ("64MiB", {"MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES": str(48 << 20), "MOONCAKE_OFFSET_PERSIST_MODE": "strict",
                                   "MOONCAKE_OFFSET_EVICTION_POLICY": "fifo"}),
}


def values(prefix: str, count: int, size: int = 128 << 10) -> Sizes:
    return {f"{prefix}/{n}": size for n in range(count)}


class MooncakeChecks:
    """A client that starts has nothing in memory, so every get after a start reads the disk."""

    def __init__(self, python: str, mount: Place) -> None:
        self.python, self.mount = python, mount
        self.stored: dict[str, int] = {}
        self.clusters: list[Cluster] = []

    def start(self, tenant: str, backend: str, quota: str, settings: Mapping[str, str]) -> Cluster:
        directory = self.mount.unevicted_tenant(tenant, quota)
        self.clusters.append(Cluster(self.python, backend, directory, os.path.join(self.mount.local, f"{tenant}.log"), settings))
        return self.clusters[-1]

    def stop(self) -> None:
        while self.clusters:
            self.clusters.pop().stop()

    def offload(self, sizes: Sizes) -> None:
        for call in ("put", "on_disk"):
            for cluster in self.clusters:
                cluster.until_all(call, sizes)
        self.stored.update(sizes)

    def stop_clients(self) -> None:
        for cluster in self.clusters:
            cluster.client.stop()

    def start_clients(self) -> None:
        for cluster in self.clusters:
            cluster.start_client()

    def read_back(self) -> str:
        for cluster in self.clusters:
            cluster.until_all("get", self.stored)
        return f"{len(self.stored)} of {len(self.stored)}"

    def client_restart(self) -> str:
        """each of the three backends offloads, and a restarted client reads it all"""
        for backend, (quota, settings) in BACKENDS.items():
            self.start(backend, backend, quota, settings)
        self.offload(values("first", 20))
        self.stop_clients()
        self.start_clients()
        return self.read_back()

    def mount_restart(self) -> str:
        """client and mount are restarted"""
        self.stop_clients()
        self.mount.restart()
        self.start_clients()
        return self.read_back()

    def client_killed(self) -> str:
        """the client is killed"""
        self.offload(values("killed", 8))
        for cluster in self.clusters:
            cluster.client.kill()
        self.start_clients()
        return self.read_back()

    def daemon_killed(self) -> str:
        """the daemon is killed"""
        self.mount.kill_daemon()
        restarted = [cluster for cluster in self.clusters if cluster.call("get", self.stored) != self.stored]
        # Only the allocator keeps a file open.
        assert all(cluster.backend == "offset_allocator" for cluster in restarted), "a client that opens files by name misses values"
        for cluster in restarted:
            cluster.client.stop()
            cluster.start_client()
        self.offload(values("after", 8))
        return self.read_back() + "".join(f", {cluster.backend} after a restart of its client" for cluster in restarted)

    def neighbour(self) -> str:
        """another tenant writes more than the store holds"""
        self.mount.needs_mount()
        for n in range(STORE_MIB // 16 + 8):
            with open(self.mount.path(f"filler{n}"), "wb") as filler:
                os.posix_fallocate(filler.fileno(), 0, 16 << 20)
        assert not os.path.exists(self.mount.path("filler0")), "nothing was evicted"
        self.offload(values("beside", 8))
        return self.read_back()

    def second_start(self) -> None:
        """a client starts after an eviction and has all its keys, and after a removal and has none"""
        self.mount.needs_mount()
        self.stop_clients()
        self.mount.evict_all()
        self.start_clients()
        self.read_back()
        self.stop_clients()
        for tenant in BACKENDS:
            assert self.mount.remove_all(tenant).wait(120) == 0, "the removal has failed"
        self.start_clients()
        removed, self.stored = self.stored, {}
        self.offload(values("cleared", 8))
        self.read_back()
        assert not any(cluster.call("get", removed) for cluster in self.clusters), "a value has outlasted the removal"

    def eviction(self) -> str:
        """Mooncake evicts, and one batch get returns all that its master lists"""
        self.mount.needs_mount()
        for n in range(8):
            self.offload(values(f"many{n}", 12, 1 << 20))
        kept = []
        for cluster in self.clusters:
            found, listed = cluster.call("get", self.stored), cluster.call("on_disk", self.stored)
            assert 12 < len(listed) < len(self.stored), f"{cluster.backend} lists {len(listed)} keys"
            assert listed.keys() <= found.keys(), f"{cluster.backend} returns {len(found)} of {len(listed)} keys"
            kept.append(f"{cluster.backend} {len(listed)}")
        return f"of {len(self.stored)} keys: {', '.join(kept)}"

    def full(self) -> str:
        """with Mooncake's eviction off, a full tenant refuses the write and no listed key is lost"""
        self.mount.needs_mount()
        self.stop()
        cluster = self.start("full", "bucket", "10MiB", {**BUCKETS, "MOONCAKE_OFFLOAD_BUCKET_EVICTION_POLICY": "none"})
        fitting, beyond = values("fits", 8, 1 << 20), values("beyond", 4, 3 << 20)
        cluster.offload(fitting)
        cluster.until_all("put", beyond)
        cluster.await_log("FILE_WRITE_FAIL")
        assert cluster.call("on_disk", {**fitting, **beyond}) == fitting, "the master lists a refused value"
        self.stored = dict(fitting)
        self.stop_clients()
        self.start_clients()
        return self.read_back()

    ALL = (client_restart, mount_restart, client_killed, daemon_killed, neighbour, second_start, eviction, full)
