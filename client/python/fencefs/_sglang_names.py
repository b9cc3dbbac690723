"""What decides the bytes of SGLang's pages, and which rank has which."""

import hashlib
from collections.abc import Iterator
from typing import Any, NamedTuple, Self

from fencefs import _namespace, _releases
from fencefs._namespace import settings, weights

_POOL = ("layout", "page_size", "size_per_token", "layer_num", "head_num", "head_dim", "storage_format_tag")
_SERVER = ("model_path", "revision", "weight_version", "load_format", "json_model_override_args", "quantization",
           "quantization_param_path", "modelopt_quant", "speculative_algorithm", "speculative_draft_model_path",
           "speculative_draft_model_revision", "speculative_draft_model_quantization")


class Shard(NamedTuple):
    """A rank's part of the KV pages."""

    number: int
    total: int
    is_replicated: bool
    """Whether the TP ranks of one CP rank have equal pages."""
    is_replica: bool
    """Whether another rank stores this rank's pages."""

    @classmethod
    def of(cls, config: Any, has_dp_attention: bool) -> Self:
        """`config` is SGLang's HiCacheStorageConfig."""
        is_replicated = getattr(config, "is_rank_replicated", config.is_mla_model)
        # Without DP attention, SGLang numbers the TP ranks across the CP ranks.
        tp_size = config.tp_size if has_dp_attention else max(1, config.tp_size // config.attn_cp_size)
        tp_rank, tp_shards = config.tp_rank % tp_size, 1 if is_replicated else tp_size
        is_replica = is_replicated and tp_rank != config.dcp_rank
        return cls(config.attn_cp_rank * tp_shards + tp_rank % tp_shards, config.attn_cp_size * tp_shards, is_replicated, is_replica)


class Names:
    """The namespace of a rank, and the names of the keys in each of its pools."""

    def __init__(self, config: Any, shard: Shard, kv_pool: Any, server_args: object) -> None:
        self._config, self._is_replica = config, shard.is_replica
        self._given = config.extra_config.get("namespace")
        if self._given not in (None, _namespace.LEGACY) and shard.total * config.pp_size * config.dcp_size > 1:
            raise ValueError(f'these ranks have different pages, and cannot share a namespace: use a tag, or "{_namespace.LEGACY}"')
        ranks = {
            "tp": None if shard.is_replicated else (config.tp_rank, config.tp_size),
            "pp_and_cp": (config.pp_rank, config.pp_size, config.attn_cp_rank, config.attn_cp_size),
            "dcp": (config.dcp_rank, config.dcp_size, config.logical_page_size) if config.dcp_size > 1 else None,
        }
        # The copying calls order a page's bytes differently.
        calls = {"interface_v1": bool(config.extra_config.get("interface_v1")),
                 "extra_backend_tag": config.extra_config.get("extra_backend_tag")}
        layout = [str(getattr(kv_pool, name, None)) for name in ("layout", "page_size", "dtype")]
        legacy = hashlib.sha256(repr((config.model_name, *ranks.values(), layout, *calls.values())).encode()).hexdigest()[:16]
        server = settings(server_args, _SERVER)
        facts = {"version": _releases.installed("sglang"), "model_name": config.model_name, "ranks": ranks, "shards": shard.total,
                 "pool": settings(kv_pool, _POOL), "server": server, **calls,
                 "weights": weights(server.get("model_path"), server.get("revision"))}
        self.namespace = _namespace.choose("sglang", config.model_name, facts, config.extra_config.get("tag"), self._given,
                                           f"sglang_{legacy}")
        self._suffixes: dict[str, str] = {"kv": ""}
        # Those of the pools that this rank stores.
        self._own_suffixes: dict[str, str] = {} if shard.is_replica else dict(self._suffixes)

    def add_pool(self, name: str, pool: Any) -> None:
        """Side pools come after the namespace is chosen, so their layout is in their keys."""
        if name == "kv":
            return
        # These pools differ from rank to rank even where the KV pool is replicated.
        is_mha = any(base.__name__ == "MHATokenToKVPoolHost" for base in type(pool).__mro__)
        is_sharded = name == "mamba" or is_mha and name in ("draft", "draft_swa")
        suffix = f".{name}" + (f".{self._config.tp_rank}_{self._config.tp_size}" if is_sharded else "")
        if self._given is None:
            description = _namespace.describe(settings(pool, _POOL))
            suffix += f".{_namespace.digest(description, 8)}"
            _namespace.log("sglang", f"fencefs keys that end in {suffix}: {description}")
        self._suffixes[name] = suffix
        if is_sharded or not self._is_replica:
            self._own_suffixes = self._own_suffixes | {name: suffix}

    def of(self, pool_name: str, keys: list[str]) -> list[str]:
        suffix = self._suffixes.get(pool_name, f".{pool_name}")
        return [key + suffix for key in keys]

    def of_pages(self, keys: list[str]) -> Iterator[str]:
        """Page by page, the names in every pool that this rank stores."""
        suffixes = list(self._own_suffixes.values())
        return (key + suffix for key in keys for suffix in suffixes)
