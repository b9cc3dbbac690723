"""The combinations of engine, backend and model that are checked."""

import dataclasses
from collections.abc import Mapping

from engineslib import manual
from engineslib.servers import Lmcache, Server, Sglang, Vllm

CLIENTS_PAGE, ADAPTERS_PAGE = "docs/clients.md", "docs/adapters.md"
# For another model or several ranks, where only the files differ.
LAYOUT_CHECKS = ("damage", "evict", "restart")
BACKEND_CHECKS = (*LAYOUT_CHECKS, "remove", "kill", "freeze", "share", "weights", "one-row", "no-drive")
ADAPTER_CHECKS = (*BACKEND_CHECKS, "events", "system-prompt", "retain", "names", "dtype", "layout", "drive")


@dataclasses.dataclass(frozen=True)
class Setup:
    server: type[Server]
    # The server's command is the first on the page that contains the marker.
    page: str
    marker: str
    checks: tuple[str, ...]
    # The marker of a command that the page runs before the server.
    preparation: str | None = None
    # By a member of a JSON object in the command: what is added to that object.
    json: Mapping[str, Mapping[str, object]] = dataclasses.field(default_factory=dict)
    model: str = "dense"
    ranks: int = 1
    # How many LoRA adapters are served. Requests use the first.
    loras: int = 0

    @property
    def is_adapter(self) -> bool:
        return self.page != CLIENTS_PAGE


NATIVE_PLUGIN = {"class_name": {"type": "native_plugin", "module_path": "fencefs.lmcache", "class_name": "FencefsConnector"}}
README = Setup(Vllm, "README.md", "vllm serve", ("one-row",))
SETUPS = {
    "vllm-readme": README,
    "vllm-fs": Setup(Vllm, CLIENTS_PAGE, '"type": "fs"', (*BACKEND_CHECKS, "boot", "outage")),
    "vllm-fencefs": Setup(Vllm, ADAPTERS_PAGE, "FencefsTier", (*ADAPTER_CHECKS, "indexer", "routing", "chat"),
                          json=manual.router_settings(ADAPTERS_PAGE, Vllm.COLUMN)),
    "vllm-example": Setup(Vllm, CLIENTS_PAGE, "ExampleConnector", ("restart", "one-row")),
    "lmcache-fs-native": Setup(Lmcache, CLIENTS_PAGE, "fs_native", BACKEND_CHECKS, "-v 1 /mnt/cache/lmcache"),
    "lmcache-fencefs": Setup(Lmcache, ADAPTERS_PAGE, "FencefsAdapter", ADAPTER_CHECKS),
    "lmcache-fencefs-native": Setup(Lmcache, ADAPTERS_PAGE, "FencefsAdapter", ("restart", "one-row"), json=NATIVE_PLUGIN),
    "sglang-fast-file": Setup(Sglang, CLIENTS_PAGE, "backend fast_file", (*BACKEND_CHECKS, "boot"), "setfattr"),
    "sglang-file": Setup(Sglang, CLIENTS_PAGE, "backend file", BACKEND_CHECKS, "setfattr"),
    "sglang-nixl": Setup(Sglang, CLIENTS_PAGE, "backend nixl", BACKEND_CHECKS, "setfattr"),
    "sglang-fencefs": Setup(Sglang, ADAPTERS_PAGE, "FencefsStorage", (*ADAPTER_CHECKS, "indexer", "chat"),
                            json=manual.router_settings(ADAPTERS_PAGE, Sglang.COLUMN)),
}
for _name in ("vllm-fs", "vllm-fencefs", "sglang-fast-file", "sglang-fencefs"):
    SETUPS[f"{_name}-tp2"] = dataclasses.replace(SETUPS[_name], checks=LAYOUT_CHECKS, ranks=2)
    SETUPS[f"{_name}-hybrid"] = dataclasses.replace(SETUPS[_name], checks=LAYOUT_CHECKS, model="hybrid")
    SETUPS[f"{_name}-mla"] = dataclasses.replace(SETUPS[_name], checks=LAYOUT_CHECKS, model="mla")
for _name in ("vllm-fencefs", "sglang-fencefs"):
    SETUPS[f"{_name}-mla-tp2"] = dataclasses.replace(SETUPS[_name], checks=("restart", "read-once"), model="mla", ranks=2)
    SETUPS[f"{_name}-images"] = dataclasses.replace(SETUPS[_name], checks=("damage", "restart", "pixels"), model="vision")
for _name in ("sglang-fencefs-tp2", "sglang-fencefs-hybrid", "vllm-fencefs-hybrid"):
    SETUPS[_name] = dataclasses.replace(SETUPS[_name], checks=(*LAYOUT_CHECKS, "chat"))
SETUPS["sglang-fencefs-mla-hosts"] = dataclasses.replace(SETUPS["sglang-fencefs-mla-tp2"], checks=("hosts",))
for _name in ("vllm-fs", "vllm-fencefs"):
    SETUPS[f"{_name}-qwen3-next"] = dataclasses.replace(SETUPS[_name], checks=LAYOUT_CHECKS, model="recurrent")
for _name in ("vllm-fencefs", "sglang-fencefs", "lmcache-fencefs"):
    SETUPS[f"{_name}-lora"] = dataclasses.replace(SETUPS[_name], checks=("lora",), loras=2)
