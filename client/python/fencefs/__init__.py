"""A client of fencefs: batched, parallel puts and gets between a program's memory and a mount.

The modules `fencefs.vllm`, `fencefs.sglang` and `fencefs.lmcache` adapt it to the engines.
"""

from fencefs._cache import Cache, Completion, Event
from fencefs._native import VERSION as __version__

__all__ = ["Cache", "Completion", "Event", "__version__"]
