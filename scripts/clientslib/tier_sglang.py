"""A storage backend of SGLang's HiCache on SGLang's own host pool, called as its cache controller calls it."""

# ruff: noqa: E402 (`only` must run before the engine is imported)

import itertools
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from storage_modules import only

MODULES = ("hicache_storage", "storage", "pool_host", "device_pool_info", "host_memory")
only("sglang", "sglang.srt.environ", *(f"sglang.srt.mem_cache.{name}" for name in MODULES), absent=("orjson",))

from sglang.srt.mem_cache.device_pool_info import KVBufferLayout, KVBuffers, MHABufferInfo
from sglang.srt.mem_cache.hicache_storage import STORAGE_BATCH_SIZE, HiCacheStorageConfig, HiCacheStorageExtraInfo
from sglang.srt.mem_cache.pool_host import base as pool_base
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.storage import StorageBackendFactory

PAGE_TOKENS = 64


def host_pool(value_bytes: int, slots: int) -> Any:
    """The pool of a model with one layer and one head, in the default layout. The device's pool is a page on the CPU."""
    head_dim = value_bytes // (2 * PAGE_TOKENS)
    layer, pointers = torch.zeros(PAGE_TOKENS, 1, head_dim, dtype=torch.uint8), torch.zeros(1, dtype=torch.uint64)
    buffers = KVBuffers(k=(layer,), v=(layer,), k_data_ptrs=pointers, v_data_ptrs=pointers, layout=KVBufferLayout.NHD)
    device = MHABufferInfo(buffers=buffers, page_size=PAGE_TOKENS, head_num=1, head_dim=head_dim, v_head_dim=head_dim,
                           dtype=torch.uint8, device=layer.device)
    # SGLang would refuse any pool on a machine with less than 10 GiB free.
    pool_base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0
    return MHATokenToKVPoolHost(device, slots, 0, PAGE_TOKENS, "page_first", pin_memory=False,
                                device_capacity_tokens=PAGE_TOKENS, start_layer=0, end_layer=1)


def leading(results: Sequence[bool]) -> int:
    return len(list(itertools.takewhile(bool, results)))


class SGLangTier:
    def __init__(self, backend: str, extra_config: Mapping[str, object], directory: str, model: str, value_bytes: int, slots: int) -> None:
        torch.set_num_threads(1)
        for kind in ("FILE", "NIXL"):
            os.environ[f"SGLANG_HICACHE_{kind}_BACKEND_STORAGE_DIR"] = directory
        self.pool = host_pool(value_bytes, slots)
        config = HiCacheStorageConfig(tp_rank=0, tp_size=1, pp_rank=0, pp_size=1, attn_cp_rank=0, attn_cp_size=1, is_mla_model=False,
                                      enable_storage_metrics=False, is_page_first_layout=True, model_name=model,
                                      extra_config=dict(extra_config))
        self.backend = StorageBackendFactory.create_backend(backend, config, self.pool)
        self.backend.register_mem_pool_host(self.pool)
        self.zero_copy = backend in ("fast_file", "nixl") or bool(extra_config.get("interface_v1"))
        # The controller has one thread for each kind of call.
        self.lookups, self.reads, self.writes = (ThreadPoolExecutor(1) for _ in range(3))

    @staticmethod
    def in_batches(thread: ThreadPoolExecutor, call: Callable[[list[str], Any], int], keys: Sequence[bytes]) -> int:
        """Gives `call` the keys and their slots batch by batch, until it falls short. Returns how many keys it handled."""
        done = 0
        for start in range(0, len(keys), STORAGE_BATCH_SIZE):
            batch = [key.hex() for key in keys[start:start + STORAGE_BATCH_SIZE]]
            done += thread.submit(call, batch, torch.arange(start * PAGE_TOKENS, (start + len(batch)) * PAGE_TOKENS)).result()
            if done < start + len(batch):
                break
        return done

    def exists(self, keys: list[str], _indices: Any) -> int:
        return int(self.backend.batch_exists(keys, HiCacheStorageExtraInfo()))

    def get(self, keys: list[str], indices: Any) -> int:
        if self.zero_copy:
            return leading(self.backend.batch_get_v1(keys, indices, HiCacheStorageExtraInfo()))
        pages = self.backend.batch_get(keys, [self.pool.get_dummy_flat_data_page() for _ in keys])
        found = leading([page is not None for page in pages])
        for index, page in zip(indices[::PAGE_TOKENS], pages[:found], strict=False):
            self.pool.set_from_flat_data_page(index, page)
        return found

    def set(self, keys: list[str], indices: Any) -> int:
        if self.zero_copy:
            return leading(self.backend.batch_set_v1(keys, indices, HiCacheStorageExtraInfo()))
        return len(keys) if self.backend.batch_set(keys, [self.pool.get_data_page(index) for index in indices[::PAGE_TOKENS]]) else 0

    def load_prefix(self, keys: Sequence[bytes]) -> list[bytes]:
        found = self.in_batches(self.lookups, self.exists, keys)
        self.pool.kv_buffer[:, :found * PAGE_TOKENS] = 0
        loaded = self.in_batches(self.reads, self.get, keys[:found])
        return [self.pool.get_data_page(slot * PAGE_TOKENS).numpy().tobytes() for slot in range(loaded)]

    def store(self, keys: Sequence[bytes], values: Sequence[bytes]) -> bool:
        for slot, value in enumerate(values):
            self.pool.set_from_flat_data_page(slot * PAGE_TOKENS, torch.frombuffer(bytearray(value), dtype=torch.uint8))
        try:
            return self.in_batches(self.writes, self.set, keys) == len(keys)
        except OSError:
            # The controller logs what a backup raises, and goes on. fast_file raises EBADF after a close that failed.
            logging.exception("the backup failed")
            return False
