"""vLLM's CPU platform, with its model runner for machines without Triton, and torch in place of its compiled kernels.

Only greedy sampling. Each public function has the name and the arguments of the kernel that it replaces.
"""

import ctypes
import os
from typing import Any

import torch

from engineslib.standins import Patches
from engineslib.standins.attention import Tensor, attend, first_visible

# Without multiprocessing, the worker runs in the engine core's process, as with one GPU.
os.environ.update(VLLM_TARGET_DEVICE="cpu", VLLM_CPU_OMP_THREADS_BIND="nobind", VLLM_ENABLE_V1_MULTIPROCESSING="0")


def _rows(requests: Tensor, starts: Tensor) -> list[tuple[int, int, int, int]]:
    """Of each request in the batch: its row, its slot in the runner's tables, and the range of its tokens."""
    bounds = starts.tolist()
    return [(row, request, bounds[row], bounds[row + 1]) for row, request in enumerate(requests.tolist())]


def gather_block_table_cpu(table: Tensor, output: Tensor, requests: Tensor, lengths: Tensor, _: Any) -> None:
    for row, request in enumerate(requests.tolist()):
        output[row, : lengths[request]] = table[request, : lengths[request]]


def compute_slot_mapping_cpu(table: Tensor, slots: Tensor, requests: Tensor, starts: Tensor, positions: Tensor, block_size: int,
                             _enabled: bool, padding: int) -> None:
    slots.fill_(padding)
    for _, request, start, end in _rows(requests, starts):
        at = positions[start:end]
        slots[start:end] = table[request, at // block_size].long() * block_size + at % block_size


def prepare_prefill_inputs_cpu(inputs: Tensor, _following: Tensor, requests: Tensor, starts: Tensor, tokens: Tensor, prefill: Tensor,
                               computed: Tensor) -> None:
    for _, request, start, end in _rows(requests, starts):
        done = int(computed[request])
        if done < prefill[request]:
            inputs[start:end] = tokens[request, done : done + end - start]


def prepare_pos_seq_lens_cpu(requests: Tensor, starts: Tensor, computed: Tensor, positions: Tensor, lengths: Tensor) -> None:
    lengths.zero_()
    for row, request, start, end in _rows(requests, starts):
        positions[start:end] = computed[request] + torch.arange(end - start)
        lengths[row] = computed[request] + end - start


def prepare_mrope_positions_cpu(positions: Tensor, of_prompts: Tensor, deltas: Tensor, requests: Tensor, starts: Tensor, prefill: Tensor,
                                computed: Tensor) -> None:
    axes = len(positions)
    for _, request, start, end in _rows(requests, starts):
        done = int(computed[request])
        if done < prefill[request]:
            positions[:, start:end] = of_prompts[axes * request : axes * (request + 1), done : done + end - start]
        else:
            positions[:, start:end] = done + deltas[request] + torch.arange(end - start)


def combine_sampled_and_draft_tokens_cpu(inputs: Tensor, requests: Tensor, last: Tensor, starts: Tensor, lengths: Tensor, prefill: Tensor,
                                         *_: Any) -> Tensor:
    for row, request, _start, end in _rows(requests, starts):
        if lengths[row] > prefill[request]:
            inputs[end - 1] = last[request, 0]
    return starts[1 : len(requests) + 1].long() - 1


def post_update_cpu(requests: Tensor, computed: Tensor, last: Tensor, _counts: Tensor, sampled: Tensor, number: Tensor, _rejected: Tensor,
                    starts: Tensor, tokens: Tensor, total: Tensor) -> None:
    for row, request, start, end in _rows(requests, starts):
        if number[row]:
            last[request, 0] = tokens[request, total[request]] = int(sampled[row, 0])
            total[request] += 1
        computed[request] += end - start


def gumbel_sample_cpu(logits: Tensor, *_: Any) -> Tensor:
    return logits.argmax(-1)


def cpu_attn_get_scheduler_metadata(**_: Any) -> None:
    return None


def _write_cache(_backend: Any, _layer: Any, key: Tensor, value: Tensor, cache: Tensor, slots: Tensor) -> None:
    """`cache` is indexed by block, head and token, whatever its layout. A token has its key and then its value."""
    used = (slots >= 0).nonzero().flatten()
    cache[slots[used] // cache.shape[2], :, slots[used] % cache.shape[2]] = torch.cat([key[used], value[used]], -1)


def _attend(backend: Any, _layer: Any, query: Tensor, _key: Tensor, _value: Tensor, cache: Tensor, batch: Any, output: Tensor,
            **_: Any) -> Tensor:
    if batch is None:
        return output
    for row, _request, start, end in _rows(torch.arange(len(batch.seq_lens)), batch.query_start_loc):
        length = int(batch.seq_lens[row])
        window = backend.sliding_window if backend.sliding_window > 0 else None
        positions = torch.arange(first_visible(length, end - start, window), length)
        keys, values = cache[batch.block_table[row, positions // cache.shape[2]].long(), :, positions % cache.shape[2]].chunk(2, -1)
        output[start:end] = attend(query[start:end], keys, values, backend.scale, window)
    return output


def mla_decode_kvcache_cpu(output: Tensor, query: Tensor, cache: Tensor, scale: float, block_table: Tensor, lengths: Tensor) -> None:
    for row, length in enumerate(lengths.tolist()):
        latents = cache[block_table[row, : -(-length // cache.shape[1])].long()].flatten(0, 1)[:length]
        output[row] = (query[row] @ latents.T * scale).softmax(-1) @ latents[:, : output.shape[-1]]


def cpu_gdn_attention_core(mixed_qkv: Tensor, b: Tensor, a: Tensor, core_attn_out: Tensor, layer_name: Any) -> None:
    """The recurrent layer of Qwen3-Next: a short convolution and the gated delta rule, token by token."""
    from vllm.forward_context import get_forward_context
    from vllm.model_executor.layers.mamba.mamba_utils import is_conv_state_dim_first
    from vllm.utils.torch_utils import _resolve_layer_name

    context, functional = get_forward_context(), torch.nn.functional
    if context.attn_metadata is None:
        return
    layer = context.no_compile_layers[_resolve_layer_name(layer_name)]
    batch, (windows, states) = context.attn_metadata[layer.prefix], layer.kv_cache
    windows = windows if is_conv_state_dim_first() else windows.transpose(1, 2)
    decays, gains = (-layer.A_log.exp() * functional.softplus(a + layer.dt_bias)).exp(), b.sigmoid()
    for row, slot, start, end in _rows(batch.non_spec_state_indices_tensor, batch.non_spec_query_start_loc):
        window, state = windows[slot], states[slot]
        if row >= batch.num_decodes and not batch.has_initial_state[row]:
            window.zero_()
            state.zero_()
        inputs = torch.cat([window, mixed_qkv[start:end].T], 1)
        window.copy_(inputs[:, -window.shape[1] :])
        mixed = functional.silu(functional.conv1d(inputs, layer.conv1d.weight.view(len(inputs), 1, -1), groups=len(inputs))).T
        queries, keys, values = mixed.reshape(end - start, 3, len(state), -1).unbind(1)
        queries, keys = functional.normalize(queries, dim=-1) * queries.shape[-1] ** -0.5, functional.normalize(keys, dim=-1)
        for token, query, key, value in zip(range(start, end), queries[..., None], keys[..., None], values[..., None], strict=True):
            state *= decays[token, :, None, None]
            state += gains[token, :, None, None] * (value - state @ key) @ key.mT
            core_attn_out[token] = (state @ query)[..., 0]


def swap_blocks_batch(sources: Tensor, targets: Tensor, sizes: Tensor, **_: Any) -> None:
    for source, target, size in zip(sources.tolist(), targets.tolist(), sizes.tolist(), strict=True):
        ctypes.memmove(target, source, size)


def _kernels(module: Any) -> None:
    for name, function in globals().items():
        if name.startswith("cpu_attn") or name.endswith("_cpu"):
            setattr(module, name, function)


def _attention(module: Any) -> None:
    module.CPUAttentionBackendImpl.do_kv_cache_update = _write_cache
    module.CPUAttentionBackendImpl.forward = _attend
    module.CPUAttentionBackend.supported_kv_cache_layouts = classmethod(lambda _: (module.KVCacheLayout.LBHNC, module.KVCacheLayout.LBNHC))


def _recurrent_layer(module: Any) -> None:
    module.register_cpu_gdn_attention_ops = lambda: None
    torch.ops.vllm.cpu_gdn_attention_core = cpu_gdn_attention_core


def _platform(module: Any) -> None:
    cpu = module.CpuPlatform
    # On x86 it insists on triton-cpu.
    cpu.get_cpu_architecture = classmethod(lambda _: module.CpuArchEnum.OTHER)
    cpu.import_kernels = classmethod(lambda _: None)
    update = cpu.check_and_update_config

    def update_for_checks(config: Any) -> None:
        # It turns prefix caching off for MLA, although its backend can use a cached prefix.
        is_caching = config.cache_config.enable_prefix_caching
        update(config)
        config.cache_config.enable_prefix_caching = is_caching
        # A forked engine core has these patches, and need not import vLLM again.
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"

    cpu.check_and_update_config = staticmethod(update_for_checks)
    torch.ops._C.init_cpu_memory_env = lambda _: None
    # A vision tower looks it up, but does not call it.
    torch.ops._C.gelu_quick = None
    torch.cpu.Stream.wait_event = lambda *_: None


def _events(module: Any) -> None:
    module._EventPlaceholder.query = lambda _: True
    module._EventPlaceholder.elapsed_time = lambda *_: 1.0


def _offloading(module: Any) -> None:
    def get_worker(spec: Any, caches: Any) -> Any:
        """In vLLM 0.35, the original refuses every platform but a GPU's."""
        spec._worker = spec._worker or spec.create_worker(caches)
        return spec._worker

    module.CPUOffloadingSpec.get_worker = get_worker


class _Copies:
    """A copy engine, and its stream, whose copies are done when `submit` returns."""

    def __init__(self, device_to_cpu: bool, **_: Any) -> None:
        self.device_to_cpu = device_to_cpu

    def new_stream(self) -> "_Copies":
        return self

    def new_batch(self, count: int) -> Any:
        from vllm.v1.kv_offload.cpu.engines.base import CopyBatch

        return CopyBatch(*(torch.zeros(count, dtype=dtype).numpy() for dtype in (torch.uint64, torch.uint64, torch.int64)))

    def submit(self, batch: Any, count: int) -> None:
        swap_blocks_batch(batch.src_ptrs[:count], batch.dst_ptrs[:count], batch.sizes[:count])

    def done(self) -> bool:
        return True

    def elapsed_seconds(self) -> float:
        return 1e-3

    def synchronize(self, *_: Any) -> None:
        pass

    wait_for = wait_for_compute = make_compute_wait = abort = close = synchronize


def _device_runtime(module: Any) -> None:
    from vllm.v1.kv_offload.cpu.platforms.base import RuntimeCapabilities

    module.UnsupportedRuntime.capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True)
    module.UnsupportedRuntime.create_copy_engine = staticmethod(_Copies)


def _names_for_lmcache(module: Any) -> None:
    """LMCache 0.5.7's connector uses these and `resumed_req_ids`, which vLLM no longer has. That is so on a GPU too."""
    module.get_kv_cache_spec_kind = lambda _: module.KVCacheSpecKind.FULL_ATTENTION
    module.KVCacheGroup.kv_cache_spec = property(lambda group: next(iter(group.kv_cache_specs.values())))


PATCHES: Patches = {
    "vllm.platforms.cpu": _platform,
    "vllm.utils.system_utils": lambda module: setattr(module, "_maybe_force_spawn", lambda: None),
    "vllm.model_executor.models.registry": lambda module: setattr(module, "_run_in_subprocess", lambda inspect: inspect()),
    "vllm._cpu_ops": _kernels,
    "vllm.v1.attention.backends.cpu_attn": _attention,
    "vllm._custom_ops": lambda module: setattr(module, "swap_blocks_batch", swap_blocks_batch),
    "vllm.model_executor.custom_op": lambda module: setattr(module.CustomOp, "enabled", classmethod(lambda _: False)),
    "vllm.model_executor.layers.mamba.ops.cpu.gdn_attention": _recurrent_layer,
    # It insists on a layer with experts.
    "vllm.model_executor.models.qwen3_next": lambda module: setattr(module.QwenNextMixtureOfExperts, "set_moe_parameters", lambda _: None),
    "vllm.v1.worker.cpu.shm": _events,
    "vllm.v1.kv_offload.cpu.spec": _offloading,
    "vllm.v1.kv_offload.cpu.platforms.factory": _device_runtime,
    "vllm.v1.kv_cache_interface": _names_for_lmcache,
    "vllm.v1.core.sched.output": lambda module: setattr(module.CachedRequestData, "resumed_req_ids", frozenset()),
}
