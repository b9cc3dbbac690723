"""SGLang with `--device cpu --attention-backend torch_native`, and torch in place of its attention and HiCache's copy kernels."""

import importlib.machinery
import os
import sys
import types
from collections.abc import Callable
from typing import Any

import torch

from engineslib.standins import Patches
from engineslib.standins.attention import Tensor, attend, first_visible

# With several ranks it would call the stub of NCCL. Without that library it uses gloo.
os.environ.update(SGLANG_USE_CPU_ENGINE="1", SGLANG_NCCL_SO_PATH="absent")


class _Kernels(types.ModuleType):
    """The package sgl_kernel, which is imported in many places but not called."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("__"):
            raise AttributeError(name)

        def absent(*_: Any, **__: Any) -> None:
            raise NotImplementedError(f"the kernel {name} has no stand-in")

        return absent


class _KernelFinder:
    def find_spec(self, name: str, *_: Any) -> Any:
        # SGLang has a substitute of its own for scalar_type.
        if name.split(".")[0] != "sgl_kernel" or name == "sgl_kernel.scalar_type":
            return None
        loader: Any = types.SimpleNamespace(create_module=lambda spec: _Kernels(spec.name), exec_module=lambda _: None)
        return importlib.machinery.ModuleSpec(name, loader, is_package=True)


sys.meta_path.append(_KernelFinder())  # type: ignore[arg-type]
torch.ops.sgl_kernel = _Kernels("sgl_kernel")
# SGLang 0.5 registers fake versions of the kernels that seem to exist.
_register_fake = torch.library.register_fake
torch.library.register_fake = lambda op, *rest, **options: (
    None if str(op).startswith("sgl_kernel::") and rest else _register_fake(op, *rest, **options))
torch.cpu.Stream.wait_event = torch.cpu.Stream.synchronize = lambda *_: None


def _copy_with_torch(pool_class: Any, buffers: Callable[[Any, Any], list[tuple[Any, Any]]]) -> None:
    """`buffers` gives, for a host pool and a device pool, each host tensor with the device's layers of it."""

    def places(pool: Any, indices: Any, layer: int) -> tuple[Any, Any]:
        return {"layer_first": (layer, indices), "page_first": (indices, layer)}[pool.layout]

    def load(pool: Any, device_pool: Any, host_indices: Any, device_indices: Any, layer: int, *_: Any, **__: Any) -> None:
        for host, layers in buffers(pool, device_pool):
            layers[layer][device_indices] = host[places(pool, host_indices, layer)]

    def back_up(pool: Any, device_pool: Any, host_indices: Any, device_indices: Any, *_: Any) -> None:
        for host, layers in buffers(pool, device_pool):
            for layer, rows in enumerate(layers):
                host[places(pool, host_indices, layer)] = rows[device_indices]

    pool_class.pin_memory = property(lambda _: False, lambda *_: None)
    pool_class.load_to_device_per_layer = load
    pool_class.backup_from_device_all_layer = back_up


def _attention(module: Any) -> None:
    """The backend's own attention reads a sliding window's pool with the indices of the full pool."""

    def extend(backend: Any, query: Tensor, output: Tensor, keys: Tensor, values: Tensor, table: Tensor, requests: Tensor, lengths: Tensor,
               _prefixes: Tensor, counts: Tensor, *_: Any, scaling: float, sliding_window_size: int | None, **__: Any) -> None:
        window = sliding_window_size + 1 if sliding_window_size else None
        start = 0
        for request, length, count in zip(requests.tolist(), lengths.tolist(), counts.tolist(), strict=True):
            slots = table[request, first_visible(length, count, window) : length].long()
            if window and backend.use_sliding_window_kv_pool:
                slots = backend.runner_ids.ids_in(module.IdSpaceKind.SLIDING_WINDOW, slots)
            output[start : start + count] = attend(query[start : start + count], keys[slots], values[slots], scaling, window)
            start += count

    def decode(backend: Any, *arguments: Any, **options: Any) -> None:
        *tensors, lengths, _encoder_lengths = arguments
        backend._run_sdpa_forward_extend(*tensors, lengths, None, torch.ones_like(lengths), **options)

    module.TorchNativeAttnBackend._run_sdpa_forward_extend = extend
    module.TorchNativeAttnBackend._run_sdpa_forward_decode = decode


def _lora_without_pinning(module: Any) -> None:
    """LoRA's modules pin memory without asking for a GPU. They get a torch whose factories ignore that."""

    def unpinned(factory: Callable[..., Tensor]) -> Callable[..., Tensor]:
        return lambda *arguments, pin_memory=False, **options: factory(*arguments, **options)

    module.torch = types.SimpleNamespace(**vars(torch) | {"tensor": unpinned(torch.tensor), "zeros": unpinned(torch.zeros)})
    torch.Tensor.pin_memory = lambda tensor: tensor


def _fork(module: Any) -> None:
    """A forked scheduler has these patches, and need not import SGLang again."""
    choose = module.mp.set_start_method
    module.mp.set_start_method = lambda *_, **__: choose("fork", force=True)


PATCHES: Patches = {
    "sglang.srt.entrypoints.engine": _fork,
    "sglang.srt.lora.layers": _lora_without_pinning,
    "sglang.srt.lora.backend.torch_backend": _lora_without_pinning,
    "sglang.srt.layers.attention.torch_native_backend": _attention,
    # With MLA, a prefill too must attend to the latents in the pool.
    "sglang.srt.models.deepseek_common.attention_backend_handler": lambda module: module.AttentionBackendRegistry.register(
        "torch_native", module._dispatch_mla_subtype),
    "sglang.srt.mem_cache.pool_host.mha": lambda module: _copy_with_torch(
        module.MHATokenToKVPoolHost, lambda pool, _: [(pool.k_buffer, pool.device_k_buffers), (pool.v_buffer, pool.device_v_buffers)]),
    "sglang.srt.mem_cache.pool_host.mla": lambda module: _copy_with_torch(
        module.MLATokenToKVPoolHost, lambda pool, device_pool: [(pool.kv_buffer, device_pool.kv_buffer)]),
}
