"""The storage tiers of inference engines, each built by its engine's own factory from the configuration in docs/clients.md.

Each engine has a module of its own, because importing it loads that engine. They run in the virtual environment of scripts/clients.

What the engines' own backends do on a mount:

- A killed engine leaves no partial files, only complete temporary ones, which are evicted. In a plain directory, SGLang's `nixl` leaves
  incomplete files and takes them for hits.
- vLLM keeps `cpu_bytes_to_use` in a file in /dev/shm, and on a busy machine can leave that behind when it stops.
- The file of vLLM's SimpleCPUOffloadConnector is in no listing, and counts among the tenant's open files. Beyond the quota it works until
  the store is short of room. Its calls then fail, but never return wrong bytes.
- With its metadata cache, SGLang takes an evicted page for present for some seconds, fails to read it, and computes it.
- SGLang's backends store the pages of MLA only on the first host.
- After a failed close, `fast_file` closes again, logs EBADF and goes on.
- `nixl` has two files for a page, and so two hits or misses. Its cleaner starts at 80 % full, which a busy mount always is.
- If two LMCache servers write one key at once, one may fail, and the value is whole. `/cache/clear` skips chunks that are being stored.
- `kv_connector_module_path` selects LMCache's copy of the connector. That of vLLM 0.36 needs LMCache 0.5.8.
- LMCache's deprecated in-process mode works with `remote_url: "fs://localhost:0/DIRECTORY"` or `local_disk`. The latter needs a
  `max_local_disk_size` above the quota, since it fails when it deletes a file that was evicted.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True)
class Setup:
    directory: str
    model: str
    # A multiple of 8 KiB, so that K and V are both aligned for O_DIRECT.
    value_bytes: int
    # The most blocks of one prompt.
    slots: int


class Tier(Protocol):
    """The calls that an engine makes for one prompt. A key is a block's hash, of 32 bytes."""

    def load_prefix(self, keys: Sequence[bytes]) -> list[bytes]:
        """Looks the prompt up, and returns the values of its leading blocks that could be loaded."""

    def store(self, keys: Sequence[bytes], values: Sequence[bytes]) -> bool:
        """Whether the engine took all of them for stored."""


def vllm(setup: Setup, **config: object) -> Tier:
    from tier_vllm import VllmTier
    return VllmTier(config, setup.model, setup.value_bytes, setup.slots)


def sglang(setup: Setup, backend: str, **extra_config: object) -> Tier:
    from tier_sglang import SGLangTier
    return SGLangTier(backend, extra_config, setup.directory, setup.model, setup.value_bytes, setup.slots)


def lmcache(setup: Setup, **config: object) -> Tier:
    from tier_lmcache import LMCacheTier
    return LMCacheTier(config, setup.model, setup.value_bytes, setup.slots)


TIERS: dict[str, Callable[[Setup], Tier]] = {
    "sglang": lambda setup: sglang(setup, "file"),
    "sglang-fast-file": lambda setup: sglang(setup, "fast_file"),
    "sglang-nixl": lambda setup: sglang(setup, "nixl", l3_cleaner_enabled=False),
    "vllm-tier": lambda setup: vllm(setup, type="fs", root_dir=setup.directory),
    "lmcache-fs-native": lambda setup: lmcache(setup, type="fs_native", base_path=setup.directory),
    "vllm-fencefs": lambda setup: vllm(setup, type="FencefsTier", module_path="fencefs.vllm", path=setup.directory),
    "sglang-fencefs": lambda setup: sglang(setup, "dynamic", backend_name="fencefs", module_path="fencefs.sglang",
                                           class_name="FencefsStorage", interface_v1=1, path=setup.directory),
    "lmcache-fencefs": lambda setup: lmcache(setup, type="native_plugin", module_path="fencefs.lmcache", class_name="FencefsConnector",
                                             adapter_params={"path": setup.directory, "tag": setup.model}),
}


def needs_client(tier: str) -> bool:
    """Whether the tier is an adapter of the package in client/."""
    return tier.endswith("-fencefs")


def files_per_block(tier: str) -> int:
    """NIXL keeps K and V in files of their own."""
    return 2 if tier == "sglang-nixl" else 1
