"""All that differs between the releases of vLLM, and the check that an untested one fits."""

import inspect
from typing import Any

from fencefs import _releases
from fencefs._releases import require, require_call, require_overrides
from fencefs._vllm_names import OPTIONS

with _releases.needs("vllm", "0.34.0"):
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.metrics import OffloadingConnectorStats
    from vllm.v1.kv_offload.base import Locality, LookupResult, Medium, OffloadingEvent, OffloadingGaugeMetadata, OffloadPolicy, ReqContext
    from vllm.v1.kv_offload.file_mapper import FileMapper
    from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob

    try:
        from vllm.v1.kv_offload.async_lookup import AsyncLookupManager
        from vllm.v1.kv_offload.tiering.base import SecondaryTierRequestContext as RequestPreferences
    except ImportError:
        # 0.34
        from vllm.v1.kv_offload.base import RequestOffloadingContext as RequestPreferences
        from vllm.v1.kv_offload.tiering.async_lookup import AsyncLookupManager

__all__ = ["AsyncLookupManager", "FileMapper", "JobResult", "Locality", "LookupResult", "Medium", "OffloadingConnectorStats",
           "OffloadingEvent", "OffloadingGaugeMetadata", "ReqContext", "RequestPreferences", "SecondaryTierManager", "TransferJob"]


def access_mode_argument(access_mode: Any) -> dict[str, Any]:
    """0.34 has no access modes, and refuses the argument."""
    return {} if access_mode == "readwrite" else {"access_mode": access_mode}


def primary_memory(primary: Any) -> memoryview:
    """Up to 0.35 a tier is given the primary tier's memory, and since 0.36 a context that has it."""
    return primary if isinstance(primary, memoryview) else primary.kv_view


def materialize(job: TransferJob) -> bool:
    """Since 0.36, a load has no keys or chunks before this call. False if the primary tier has no room, or the job is cancelled."""
    return not hasattr(job, "materialize") or bool(job.materialize())


def wants_all_blocks() -> RequestPreferences:
    """Has vLLM offer the tier all of a request's blocks, and not only those that it computes."""
    return RequestPreferences(policy=OffloadPolicy(value="request_level"))


def keys_before(request: ReqContext, end: int | None) -> list[bytes]:
    """In order, the request's keys whose chunks end before token `end`, or all of them."""
    if hasattr(request, "get_prefix_keys"):
        return list(request.get_prefix_keys(None if end is None else end - 1))
    # Up to 0.35, no call lists them.
    positions = request._offload_key_positions
    return sorted((key for key, position in positions.items() if end is None or position < end), key=positions.__getitem__)


def event_origin(request: ReqContext | None, keys: list[bytes]) -> dict[str, Any]:
    """The members of an event that name the request which stored the keys: up to 0.35 its context, since 0.36 its id."""
    if not hasattr(OffloadingEvent, "req_id"):
        return {"req_context": request}
    return {} if request is None else {"req_id": request.req_id, "positions": [request.get_offload_key_position(key) for key in keys]}


def check_fit(tier: type, lookups: type) -> None:
    """Raises ImportError unless vLLM has all that the adapter's classes use."""
    from vllm import config
    from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector
    from vllm.lora.request import LoRARequest
    from vllm.v1.core.sched.interface import SchedulerInterface
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.kv_offload.config import OffloadingCacheConfig, OffloadingConfig, OffloadingGroupConfig

    require_overrides(tier, SecondaryTierManager)
    require_overrides(lookups, AsyncLookupManager)
    # vLLM's factory passes the parameters of the base class by name.
    given = list(inspect.signature(SecondaryTierManager).parameters)
    if unknown := [name for name in given if name not in inspect.signature(tier).parameters]:
        raise ImportError(f"SecondaryTierManager has the new parameter {unknown[0]}")
    require_call(SecondaryTierManager, "offloading_spec", "primary", "tier_type", "backpressure_detector")
    if "parent_ctx" in given:
        from vllm.v1.kv_offload.tiering.base import ParentContext

        require(ParentContext, "kv_view")
    if unknown := sorted(set(getattr(TransferJob, "__abstractmethods__", ())) - {"materialize", "keys", "chunk_ids"}):
        raise ImportError(f"TransferJob has the new method {unknown[0]}")
    # Older releases always set their memory up at once.
    members = vars(tier).keys() - {"allows_deferred_primary"}
    require(SecondaryTierManager, "block_size_bytes", *(name for name in sorted(members) if not name.startswith("_")))
    require(OffloadPolicy, "REQUEST_LEVEL")
    require_call(RequestPreferences, policy=None)
    require(config.ModelConfig, "try_get_generation_config", "override_generation_config")
    require(TransferJob, "keys", "chunk_ids")
    require(AsyncLookupManager, "batch_lookup", "lookup", "flush", "mark_miss", "mark_present", "cleanup", "shutdown")
    require_call(AsyncLookupManager, tier_type=None)
    require(ReqContext, "req_id", "num_prompt_tokens", "get_offload_key_position", "get_prefix_keys|_offload_key_positions")
    require_call(JobResult, job_id=0, success=0, successful_keys=0, transfer_time=0, transfer_bytes=0, deferred_release=0)
    require_call(OffloadingEvent, "keys", "medium", "removed", "locality", removal_expected=0, **event_origin(ReqContext(""), []))
    require(OffloadingConnectorStats, "set_gauge")
    require(FileMapper, "from_offloading_spec", "get_run_config")
    require_call(FileMapper.from_offloading_spec, "root_dir", "offloading_spec", "blocks_per_file", parallel_agnostic=True)
    require(OffloadingConfig, "model", "canonical_layout", "kv_cache_layout", "cache", "groups")
    require(OffloadingCacheConfig, "tokens_per_hash")
    require(OffloadingGroupConfig, "tokens_per_block")
    require(SchedulerInterface, "get_kv_connector")
    require(MultiConnector, "sub_connectors")
    require_call(MultiConnector.get_num_new_matched_tokens, "self", "request", "num_computed_tokens")
    require(config.CacheConfig, "prefix_caching_hash_algo")
    require(EngineCore, "collective_rpc", "sleep", "add_lora", "add_request", "reset_prefix_cache")
    require_call(EngineCore.collective_rpc, "self", "method", "timeout", "args", "kwargs")
    require(LoRARequest, "lora_name", "lora_path")
    require(config, *OPTIONS)
    for name, options in OPTIONS.items():
        require(getattr(config, name), *options)
