"""The pages of SGLang's host pools: their memory, and how many of them a pool's hit policy lets a prompt use."""

import ctypes
import functools
from collections.abc import Sequence
from typing import Any

from fencefs._cache import Value


@functools.cache
def _array_type(length: int) -> Any:
    """Cached, because ctypes makes a new class each time."""
    return ctypes.c_ubyte * length


def _memory(address: int, length: int) -> memoryview:
    return memoryview(_array_type(length).from_address(address))


def page_span(pool: Any) -> int:
    """The host indices of one key."""
    return int(getattr(pool, "storage_page_span", None) or (getattr(pool, "page_size", 1) or 1) * (getattr(pool, "dcp_size", 1) or 1))


def pages(pool: Any, indices: Any, count: int) -> list[Value] | None:
    """The pieces of each page in the pool's own memory, or None if its layout does not give them."""
    try:
        meta = pool.get_page_buffer_meta(indices)
    except (ValueError, NotImplementedError):
        return None
    if meta is None:
        # A logical pool has no data. Its pages are put as empty values.
        return [[] for _ in range(count)]
    pieces = [_memory(int(address), int(length)) for address, length in zip(_flat(meta[0]), _flat(meta[1]), strict=True)]
    each = len(pieces) // count
    return [pieces[page * each : (page + 1) * each] for page in range(count)]


def _flat(numbers: Sequence[Any]) -> list[int]:
    """Some pools group the addresses and lengths of a page."""
    return [number for group in numbers for number in (group if isinstance(group, list | tuple) else [group])]


def leading(found: Sequence[bool]) -> int:
    return found.index(False) if False in found else len(found)


def restorable(transfer: Any, found: list[bool]) -> list[int]:
    """The prefix lengths, in pages, for which a side pool has what its hit policy demands."""
    if transfer.hit_policy == "trailing_pages":
        window, run, lengths = max(1, len(transfer.keys or ())), 0, []
        for length, is_there in enumerate(found, 1):
            run = run + 1 if is_there else 0
            if run >= min(window, length):
                lengths.append(length)
        return lengths
    # A block group has one key, that of its last page.
    step = max(1, transfer.block_pages) if transfer.hit_policy == "block_groups" else 1
    return [step * count for count in range(1, leading(found[step - 1 :: step]) + 1)]
