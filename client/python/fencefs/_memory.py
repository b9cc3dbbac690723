"""Memory for values: aligned buffers, and the bytes of tensors."""

import ctypes
import functools
import mmap
import operator
from typing import Any


def aligned_buffer(size: int) -> memoryview:
    """`size` zeroed bytes that start at a page boundary. O_DIRECT also needs a size that is a multiple of 4,096."""
    size = operator.index(size)
    if size < 0:
        raise ValueError(f"size must not be negative, but is {size}")
    return memoryview(mmap.mmap(-1, max(size, 1), flags=mmap.MAP_PRIVATE))[:size]


@functools.lru_cache(maxsize=256)
def _array_type(length: int) -> Any:
    """Cached, because ctypes makes a new class each time."""
    return ctypes.c_ubyte * length


def tensor_bytes(tensor: Any, name: str) -> Any:
    """A buffer over the memory of a torch tensor, which it keeps alive. `name` is for messages."""
    if tensor.device.type != "cpu":
        raise ValueError(f"{name} is a tensor on {tensor.device}, but must be on the CPU")
    if str(getattr(tensor, "layout", "torch.strided")) != "torch.strided" or not tensor.is_contiguous():
        raise ValueError(f"{name} is a tensor that is not contiguous")
    # The memory of such a view has other values than the view shows.
    if any(getattr(tensor, flag, bool)() for flag in ("is_conj", "is_neg")):
        raise ValueError(f"{name} is a lazy view: pass tensor.resolve_conj().resolve_neg()")
    address, length = tensor.data_ptr(), tensor.numel() * tensor.element_size()
    if length == 0:
        return b""
    # The storage outlives a change of `tensor.data`. It is too small after `untyped_storage().resize_(0)`.
    storage = tensor.untyped_storage() if hasattr(tensor, "untyped_storage") else None
    if address == 0 or storage is not None and address + length > storage.data_ptr() + storage.nbytes():
        raise ValueError(f"{name} is a tensor without memory for its {length} bytes")
    array = _array_type(length).from_address(address)
    array.owners = tensor, storage
    return array
