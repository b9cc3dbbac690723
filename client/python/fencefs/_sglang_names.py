"""What decides the bytes of SGLang's pages, and which rank has which."""

import os
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, Self

from fencefs import _namespace, _options, _releases, _weights
from fencefs._namespace import Facts, Naming, settings
from fencefs._sglang_options import SECTIONS

_POOL = ("layout", "page_size", "size_per_token", "layer_num", "head_num", "head_dim", "storage_format_tag")
_DRAFT = ("speculative_algorithm", "speculative_draft_model_path", "speculative_draft_model_revision",
          "speculative_draft_model_quantization")
SERVER_OPTIONS = ("model_path", "revision", "weight_version", "load_format", "json_model_override_args", "quantization",
                  "quantization_param_path", "modelopt_quant", *_DRAFT)
_ATTENTION = ("attention_backend", "prefill_attention_backend", "decode_attention_backend", "speculative_draft_attention_backend",
              "dsa_prefill_backend", "dsa_decode_backend", "dsv4_prefill_backend", "dsv4_attn_backend")


class Hosts(NamedTuple):
    """How SGLang spreads the ranks of one pipeline stage over hosts."""

    rank: int
    """This rank's number among them."""
    ranks_per_host: int


class Shard(NamedTuple):
    """A rank's part of the KV pages."""

    number: int
    total: int
    is_replicated: bool
    """Whether the TP ranks of one CP rank have equal pages."""
    is_replica: bool
    """Whether another rank of this host puts this rank's pages."""
    readers: int
    """How many ranks of this host load this rank's pages."""
    writer: int
    """This rank's number among those that put pages, or `writers` for a replica."""
    writers: int

    @classmethod
    def of(cls, config: Any, has_dp_attention: bool, is_replicated: bool | None = None, hosts: Hosts | None = None) -> Self:
        """`config` is SGLang's HiCacheStorageConfig. Unless `is_replicated` says otherwise, the pages of MLA are replicated.

        Without `hosts`, all ranks are on one host.
        """
        if is_replicated is None:
            is_replicated = config.is_mla_model
        # Without DP attention, SGLang numbers the TP ranks across the CP ranks.
        tp_size = config.tp_size if has_dp_attention else max(1, config.tp_size // config.attn_cp_size)
        tp_rank, tp_shards = config.tp_rank % tp_size, 1 if is_replicated else tp_size
        # The ranks that serve a request together have consecutive numbers. For each: its shard and its host.
        own, count = config.attn_cp_rank * tp_size + tp_rank, config.attn_cp_size * tp_size
        rank, ranks_per_host = hosts or Hosts(own, count)
        places = [(each // tp_size * tp_shards + each % tp_shards, (rank - own + each) // ranks_per_host) for each in range(count)]
        # Each host has drives of its own, so the first rank of a shard on each host puts its pages.
        writers = list(dict.fromkeys(places))
        is_replica = is_replicated and own - places.index(places[own]) != config.dcp_rank
        return cls(places[own][0], config.attn_cp_size * tp_shards, is_replicated, is_replica, places.count(places[own]),
                   len(writers) if is_replica else writers.index(places[own]), len(writers))


def _set_options(server: object, kv_pool: object) -> dict[str, Any]:
    # All attention backends write a cache of 16 bits alike. They differ in the scales and the order of a quantised one.
    is_quantised = getattr(getattr(kv_pool, "dtype", None), "itemsize", 2) < 2
    ignored = [] if is_quantised else list(_ATTENTION)
    # The algorithm "fake", for benchmarks, sends tokens to the wrong experts.
    if getattr(server, "ep_dispatch_algorithm", None) != "fake":
        ignored.append("ep_dispatch_algorithm")
    return _options.those_set(server, SECTIONS, ignored)


def _naming(given: dict[str, Any], loras: Mapping[str, str], weights: str | None, options: Mapping[str, Any],
            engine_options: Mapping[str, Any], draft_load_format: object) -> Naming:
    server, name = _weights.plain_options(given["server"]), given["model_name"]
    model, revision = given["server"].get("model_path"), server.get("revision")
    doubts = [_weights.doubt(model, revision, given["server"].get("load_format"))]
    if model and name and name.startswith(model):
        # By default the served name begins with the path.
        name = server["model_path"] + name.removeprefix(model)
    if str(server.get("speculative_algorithm")).upper() == "NGRAM":
        # It has no draft model, and leaves the pages as they are.
        server = {option: value for option, value in server.items() if option not in _DRAFT}
    draft, draft_revision = server.get("speculative_draft_model_path"), server.get("speculative_draft_model_revision")
    draft_weights, draft_doubt = _weights.of_draft(draft, draft_revision, draft_load_format, model, revision)
    # A key has only a hash of its adapter's name and path, so all adapters must be in the namespace.
    lora_weights = {lora: _weights.identify(path, None, "adapter_config.json") for lora, path in loras.items()}
    for lora, path in loras.items():
        if cause := _weights.doubt(path, None, config="adapter_config.json"):
            doubts.append(f"of the LoRA adapter {lora}, {cause}")
    scales = server.get("quantization_param_path")
    kv_scales = _weights.identify(scales, None) if os.path.exists(scales or "") else None
    plain = given | {"model_name": name, "server": server, "weights": weights or _weights.identify(model, revision),
                     "draft_weights": draft_weights, "kv_scales": kv_scales,
                     # Too long for a log line with many adapters.
                     "loras": _namespace.digest(_namespace.describe(lora_weights)) if loras else None}
    return Naming("sglang", options, Facts(name, plain), (model, draft, scales, *loras.values()), [*doubts, draft_doubt], engine_options)


class Names:
    """The namespace of a rank, and the names of the keys in each of its pools."""

    def __init__(self, config: Any, shard: Shard, kv_pool: Any, server_args: object, loras: Mapping[str, str] | None = None,
                 weights: str | None = None) -> None:
        """`loras` has the path of each LoRA adapter of the start. `weights` identifies the model's, if that is known already."""
        self._config, self._is_replica = config, shard.is_replica
        if config.extra_config.get("namespace") is not None and shard.total * config.pp_size * config.dcp_size > 1:
            raise ValueError('these ranks have different pages, and cannot share a namespace: remove "namespace", or use a tag')
        ranks = {
            "tp": None if shard.is_replicated else (config.tp_rank, config.tp_size),
            "pp_and_cp": (config.pp_rank, config.pp_size, config.attn_cp_rank, config.attn_cp_size),
            "dcp": (config.dcp_rank, config.dcp_size, config.logical_page_size) if config.dcp_size > 1 else None,
        }
        # The copying calls order a page's bytes differently.
        calls = {"interface_v1": bool(config.extra_config.get("interface_v1")),
                 "extra_backend_tag": config.extra_config.get("extra_backend_tag")}
        given = {"version": _releases.installed("sglang"), "model_name": config.model_name, "ranks": ranks, "shards": shard.total,
                 "pool": settings(kv_pool, _POOL), "server": settings(server_args, SERVER_OPTIONS), **calls}
        self.naming = _naming(given, loras or {}, weights, config.extra_config, _set_options(server_args, kv_pool),
                              getattr(server_args, "speculative_draft_load_format", None))
        self._suffixes: dict[str, str] = {"kv": ""}
        # Those of the pools that this rank puts.
        self._own_suffixes: dict[str, str] = {} if shard.is_replica else dict(self._suffixes)

    @property
    def namespace(self) -> _namespace.Namespace:
        """That of the weights which the engine starts with."""
        return self.naming.after(None)

    def add_pool(self, name: str, pool: Any) -> None:
        """Side pools come after the namespace is chosen, so their layout is in their keys."""
        if name == "kv":
            return
        # These pools differ from rank to rank even where the KV pool is replicated.
        is_mha = any(base.__name__ == "MHATokenToKVPoolHost" for base in type(pool).__mro__)
        is_sharded = name == "mamba" or is_mha and name in ("draft", "draft_swa")
        suffix = f".{name}" + (f".{self._config.tp_rank}_{self._config.tp_size}" if is_sharded else "")
        if self.naming.is_derived:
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
        """Page by page, the names in every pool that this rank puts."""
        suffixes = list(self._own_suffixes.values())
        return (key + suffix for key in keys for suffix in suffixes)
