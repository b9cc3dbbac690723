"""The entry point of the stand-in for vLLM's image: the real `vllm serve` with the pod's arguments, on the CPU.

It has the stand-ins of scripts/engines for the kernels, the model in $MODEL, and memory tiers that fit a test.
"""

import json
import os
import sys

from engineslib import models, process, standins

os.environ.update(process.VARIABLES)

from engineslib.standins import vllm_cpu  # noqa: E402 - torch reads the variables when it is imported.

TOKENS = 2048

if __name__ == "__main__":
    standins.install(vllm_cpu.PATCHES)
    from vllm.entrypoints.cli.main import main

    _, _, *options = sys.argv
    tier_bytes = TOKENS * models.bytes_per_token(os.environ["MODEL"])
    at = options.index("--kv-transfer-config") + 1
    config = json.loads(options[at])
    config["kv_connector_extra_config"]["cpu_bytes_to_use"] = tier_bytes
    options[at] = json.dumps(config)
    options += f"--dtype float32 --enforce-eager --block-size 64 --kv-cache-memory-bytes {tier_bytes} --max-num-seqs 4".split()
    options += f"--max-model-len {TOKENS - 256} --max-num-batched-tokens {TOKENS}".split()
    sys.argv = ["vllm", "serve", os.environ["MODEL"], *options]
    main()
