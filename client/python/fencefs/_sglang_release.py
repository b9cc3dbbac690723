"""All that differs between the releases of SGLang, and the check that an untested one fits."""

from typing import Any

from fencefs import _releases
from fencefs._releases import require, require_call, require_overrides
from fencefs._sglang_names import SERVER_OPTIONS, Hosts

with _releases.needs("sglang", "0.5.23"):
    from sglang.srt.layers.dp_attention import is_dp_attention_enabled
    from sglang.srt.mem_cache.hicache_storage import (
        HiCacheStorage,
        HiCacheStorageConfig,
        PoolHitPolicy,
        PoolName,
        PoolTransfer,
        PoolTransferResult,
    )
    from sglang.srt.runtime_context import get_lora, get_parallel, get_server_args

__all__ = ["HiCacheStorage", "HiCacheStorageConfig", "PoolHitPolicy", "PoolName", "PoolTransfer", "PoolTransferResult",
           "is_dp_attention_enabled"]


def stated_replication(config: HiCacheStorageConfig) -> bool | None:
    """Whether the TP ranks have equal pages. 0.5.23 does not say."""
    return getattr(config, "is_rank_replicated", None)


def refuse_unsupported(config: HiCacheStorageConfig, has_events: bool, is_replicated: bool) -> None:
    # 0.5.23 has no page-sharded stores.
    if has_events and getattr(config, "kv_sharded_store", False):
        raise ValueError("the fencefs backend cannot publish KV events for a page-sharded store")
    if has_events and not hasattr(HiCacheStorage, "take_kv_events"):
        raise ValueError("enable_kv_events of the fencefs backend needs SGLang 1.0.1 or later")
    if is_replicated and config.attn_cp_size > 1 and not hasattr(HiCacheStorage, "requires_rank_local_backup"):
        raise ValueError("with MLA and context parallelism, the fencefs backend needs SGLang 1.0.1 or later")


def elect_writer(config: HiCacheStorageConfig) -> None:
    """Makes this rank put its pages in 0.5.23, which lacks `requires_rank_local_backup` and asks only the configuration."""
    if not hasattr(HiCacheStorage, "requires_rank_local_backup"):
        config.__class__ = type(type(config).__name__, (type(config),), {"is_storage_writer": True})


def hosts() -> Hosts | None:
    """None if the engine has one host."""
    if (getattr(server_args(), "nnodes", None) or 1) == 1:
        return None
    parallel = get_parallel()
    return Hosts(parallel.tp_rank, max(1, parallel.tp_size // max(1, parallel.nnodes // parallel.pp_size)))


def server_args() -> Any:
    try:
        return get_server_args()
    except ValueError:
        # The backend is used without a server.
        return None


def start_loras(server: Any) -> dict[str, str]:
    """The path of each adapter of `--lora-paths`, by its name. One that is loaded later gets keys that no other start has."""
    if not getattr(server, "lora_paths", None):
        return {}
    return {lora.lora_name: lora.lora_path for lora in get_lora().lora_paths}


def weight_updater() -> Any:
    """The class that carries out updates in place. Imported late, because it needs much of SGLang."""
    from sglang.srt.managers.scheduler_components.weight_updater import SchedulerWeightUpdaterManager

    require(SchedulerWeightUpdaterManager, "flush_cache_after_weight_update", "end_weight_update", "update_weights_from_disk")
    require_call(SchedulerWeightUpdaterManager.update_weights_from_disk, "self", "recv_req")
    require_call(SchedulerWeightUpdaterManager.flush_cache_after_weight_update, "self", "recv_req", "success", "message")
    return SchedulerWeightUpdaterManager


def check_fit(storage: type) -> None:
    """Raises ImportError unless SGLang has all that the adapter uses."""
    from sglang.srt.lora.lora_registry import LoRARef
    from sglang.srt.managers.io_struct import CheckWeightsReqInput, UpdateWeightFromDiskReqInput
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
    from sglang.srt.mem_cache.unified_cache.unified_tree_core_interface import UnifiedTreeCoreInterface
    from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
    from sglang.srt.server_args import PortArgs, ServerArgs

    require_overrides(storage, HiCacheStorage)
    require(HiCacheStorage, "register_mem_pool_host", "register_mem_host_pool_v2", "batch_exists", "batch_get_v1", "batch_set_v1",
            "batch_exists_v2", "batch_get_v2", "batch_set_v2", "clear")
    require(HiCacheStorageConfig, "tp_rank", "tp_size", "pp_rank", "pp_size", "attn_cp_rank", "attn_cp_size", "dcp_rank", "dcp_size",
            "logical_page_size", "is_mla_model", "is_storage_writer", "model_name", "extra_config")
    require(HiCacheStorageExtraInfo, "prefix_keys", "extra_info")
    require(PoolTransfer, "name", "keys", "host_indices", "hit_policy", "block_pages")
    require(PoolHitPolicy, "BLOCK_GROUPS", "TRAILING_PAGES")
    require_call(PoolTransferResult, "kv_hit_pages", "extra_pool_hit_pages", "restorable_prefix_pages")
    require(PoolName, "KV")
    require(MHATokenToKVPoolHost, "get_page_buffer_meta", "get_data_page", "get_dummy_flat_data_page", "set_from_flat_data_page")
    require(ServerArgs, *SERVER_OPTIONS, "lora_paths", "hicache_storage_backend", "nnodes", "disaggregation_mode", "enable_memory_saver",
            "enable_weights_cpu_backup")
    require(PortArgs, "instance_id")
    require(LoRARef, "lora_name", "lora_path")
    require(UpdateWeightFromDiskReqInput, "model_path", "load_format", "flush_cache")
    require(CheckWeightsReqInput, "action")
    require(weight_updater(), "offload_tags", "scheduler")
    require(UnifiedRadixCache, "reset", "on_release", "write_backup_storage")
    require_call(UnifiedRadixCache.on_release, "self", "req", checkpointed=True)
    require_call(UnifiedRadixCache.write_backup_storage, "self", "node_id")
    require(UnifiedTreeCoreInterface, "get_prefix_hash_values", "get_hash_values", "is_root", "is_backuped")
