"""Finds where the code of an engine's models reads an option that the adapter calls harmless.

Such a read may make the option decide a block, as `max_model_len` does in Llama 4. model_reads.toml has the known ones.
"""

import collections
import re
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

KNOWN = Path(__file__).with_suffix(".toml")
# Each file or directory in these is one model.
DIRECTORIES = {"vllm": ("model_executor/models", "models", "model_executor/layers/rotary_embedding"),
               "sglang": ("srt/models", "srt/multimodal/processors", "srt/layers/rotary_embedding")}
# Other names under which a model gets an option.
ALIASES = {"try_get_generation_config": "generation_config", "get_diff_sampling_param": "generation_config",
           "original_max_model_len": "max_model_len", "context_len": "context_length"}
# An attribute, or its name in quotes as for getattr.
LONG_NAME = re.compile(r"""[."']([a-z0-9]*_\w+)""")
# A name of one word, such as `seed`, is too common for that. It must follow a configuration or SGLang's call for one.
SHORT_NAME = re.compile(r"""(?:_config|server_args|get_\w+\(\))(?:\.|,\s*["'])([a-z]+)\b""")


def find(engine: str, package: Path, options: Iterable[str]) -> dict[str, set[str]]:
    """The models that read each of the options."""
    wanted = set(options)
    readers = collections.defaultdict(set)
    for directory in (package / each for each in DIRECTORIES[engine]):
        for path in directory.rglob("*.py"):
            text = path.read_text(encoding="utf-8")
            names = {ALIASES.get(name, name) for name in LONG_NAME.findall(text) + SHORT_NAME.findall(text)}
            for option in names & wanted:
                readers[option].add(path.relative_to(directory).parts[0].removesuffix(".py"))
    return readers


def unknown(engine: str, package: Path, sections: Mapping[str, Any]) -> list[str]:
    """The reads that model_reads.toml lacks. `sections` are the adapter's lists of options."""
    known = tomllib.loads(KNOWN.read_text(encoding="utf-8"))[engine]
    readers = find(engine, package, (option for section in sections.values() for option in section.harmless))
    if not readers:
        raise LookupError(f"no models were found in {package}: mend DIRECTORIES in {__file__}")
    found = []
    for option in sorted(readers.keys() - known["any_model"].split()):
        for model in sorted(readers[option].difference(known["by_option"].get(option, "").split())):
            found.append(f"{model}:{option}")
    return found
