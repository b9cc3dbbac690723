"""One round of the cleaner of SGLang's NIXL file backend, configured as the backend does it. Prints how many of 100 pages survive.

    python nixl_cleaner.py DIRECTORY EXTRA_CONFIG_JSON
"""

import importlib
import json
import os
import sys

from storage_modules import only

NIXL = "sglang.srt.mem_cache.storage.nixl"


def main(directory: str, extra_config: str) -> None:
    modules = [f"{NIXL}.nixl_{name}" for name in ("cleaner", "utils", "routing")]
    only("sglang", "sglang.srt.environ", "sglang.srt.mem_cache.hicache_storage", *modules, absent=("torch", "orjson"))
    cleaner, utils, _ = map(importlib.import_module, modules)
    files = utils.NixlFileManager([directory])
    pages = [files.get_file_path(f"{n:064x}_model_0_1") for n in range(100)]
    for page in pages:
        with open(page, "wb") as out:
            out.write(bytes(4096))
    config = utils.NixlBackendConfig(json.loads(extra_config)).get_l3_cleaner_config()
    if config.pop("enabled"):
        cleaner.HiCacheL3Cleaner([directory], 0, **config)._tick()
    print(sum(map(os.path.exists, pages)))


if __name__ == "__main__":
    main(*sys.argv[1:])
