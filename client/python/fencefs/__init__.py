"""A client of fencefs: batched, parallel puts and gets between a program's memory and a mount.

The engines' adapters are `fencefs.vllm.FencefsTier`, `fencefs.sglang.FencefsStorage` and `fencefs.lmcache.FencefsAdapter`.
"""

from fencefs._cache import Cache, Event
from fencefs._job import Completion, Job, Results
from fencefs._memory import aligned_buffer
from fencefs._native import VERSION as __version__

__all__ = ["Cache", "Completion", "Event", "Job", "Results", "__version__", "aligned_buffer"]
