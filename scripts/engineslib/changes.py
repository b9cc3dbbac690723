"""The changes in the table "Names" of docs/adapters.md, and what an engine does with its stored values after each."""

import dataclasses
import os
import shutil
from collections.abc import Callable, Mapping
from typing import Any

from engineslib import images, manual, models
from engineslib.servers import Server, Sglang
from engineslib.session import BLOCK_TOKENS, Prompt, Session, assert_whole
from engineslib.setups import ADAPTERS_PAGE, CLIENTS_PAGE

MISS, NEEDS_TAG, RIGHT_HIT = "miss", "needs a tag", "hit, and right"
# The cell of an engine that the change is not made with.
NOT_MADE = "-"
# Below the scratch directory. The changes edit these copies.
MODEL, LORA, OTHER_LORA = "changing-model", "changing-lora", "other-lora"
OTHER_MODEL, VISION_MODEL = "dense-1", "vision-0"


def _update_as_in_manual(session: Session) -> None:
    """Without the removal, so that only the names keep the weights apart."""
    for step in manual.commands(CLIENTS_PAGE, session.server.NEW_WEIGHTS):
        if "remove-all" not in step:
            session.shell(step, session.server.variables() | {"WEIGHTS": f"{session.plan.scratch}/{OTHER_MODEL}"})


def _call_vllms_workers(server: Server, *calls: Mapping[str, object]) -> None:
    server.http.request("/pause?mode=wait", method="POST").close()
    for call in calls:
        server.http.request("/collective_rpc", call).close()
    server.http.request("/resume", method="POST").close()


def _update_by_config(session: Session) -> None:
    overrides = {"model_config": {"model": f"{session.plan.scratch}/{OTHER_MODEL}"}}
    _call_vllms_workers(session.server, {"method": "update_config", "kwargs": {"overrides": overrides}}, {"method": "reload_weights"})


def _sleep_and_reload(session: Session) -> None:
    for path in ("/sleep?level=2", "/wake_up"):
        session.server.http.request(path, method="POST").close()
    _call_vllms_workers(session.server, {"method": "reload_weights"})


def _update_by_other_call(session: Session) -> None:
    if isinstance(session.server, Sglang):
        session.server.http.request("/weights_checker", {"action": "reset_tensors"}).close()
    else:
        _call_vllms_workers(session.server, {"method": "turn"})


@dataclasses.dataclass(frozen=True)
class Start:
    """How a server is started and asked."""

    # Those of `Session.start`. Paths are relative to the scratch directory.
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    # Is called once the server runs.
    update: Callable[[Session], None] = lambda _: None
    salt: str | None = None


@dataclasses.dataclass(frozen=True)
class Change:
    after: Start = Start()
    before: Start = Start()
    # Is given the scratch directory, between the two starts.
    edit: Callable[[str], object] = lambda _: None
    # The columns of the engines that have such a change.
    columns: tuple[str, ...] = ("vLLM", "SGLang", "LMCache")


def _negate(tensor: str, rows: slice) -> Callable[[str], None]:
    return lambda scratch: models.negate(f"{scratch}/{MODEL}", tensor, rows)


WITH_LORA = Start({"loras": (LORA,)})
WITH_IMAGES, FEWER_PIXELS = Start({"model": VISION_MODEL}), {"model": VISION_MODEL, "max_pixels": images.FEWER_PIXELS}
HOOK = {"words": ("--forward-hooks", '[{"target_modules": ["model.embed_tokens"], "hook_factory": "engineslib.extensions:negation"}]')}
EXTENSION = {"words": ("--worker-extension-cls", "engineslib.extensions.WorkerExtension")}
PEERS = {"peers": "peers"}
CHANGES = {
    "None": Change(),
    "Other ports, limits of batches and logging": Change(Start({"has_other_limits": True})),
    "Another `max_pixels` for images": Change(Start(FEWER_PIXELS), WITH_IMAGES),
    "A hook of `--forward-hooks`": Change(Start(HOOK), columns=("SGLang",)),
    "A trailing slash on the model's path": Change(Start({"model": f"{MODEL}/"})),
    "Another `--load-format`": Change(Start({"load_format": "safetensors"})),
    "Another model, at another path": Change(Start({"model": OTHER_MODEL})),
    "One tensor of the model, at the same path": Change(edit=_negate("model.layers.0.self_attn.v_proj.weight", slice(None))),
    "Some rows of a tensor, at the same path": Change(edit=_negate("model.embed_tokens.weight", slice(0, None, 8))),
    "An override of the model's configuration": Change(Start({"overrides": {"rms_norm_eps": 1.0}})),
    "An update in place": Change(Start(update=_update_as_in_manual)),
    "An update by `update_config` and then `reload_weights`": Change(Start(update=_update_by_config), columns=("vLLM", "LMCache")),
    "An update by a worker extension's method of any name": Change(Start(EXTENSION, _update_by_other_call), columns=("vLLM", "LMCache")),
    "A sleep of level 2, and a reload of the same files": Change(Start(update=_sleep_and_reload), columns=("vLLM",)),
    "Random weights from `/weights_checker`": Change(Start(update=_update_by_other_call), columns=("SGLang",)),
    "After an update in place, a start with the first weights": Change(before=Start(update=_update_as_in_manual)),
    "Another connector has brought the prompt from other weights": Change(before=Start(PEERS), columns=("vLLM",)),
    "The same, with `peers_have_same_weights`": Change(
        before=Start(PEERS | {"adapter": {"peers_have_same_weights": True}}), columns=("vLLM",)),
    "Another LoRA adapter": Change(Start({"loras": (OTHER_LORA,)}), WITH_LORA),
    "A LoRA adapter that was trained again, at the same path": Change(
        WITH_LORA, WITH_LORA, lambda scratch: models.write_lora(f"{scratch}/{LORA}", seed=3)),
    "Another data type of the same size": Change(Start({"dtype": "bfloat16"}), Start({"dtype": "float16"})),
    "Another memory layout": Change(Start({"has_other_layout": True})),
    "Another `cache_salt`": Change(Start(salt="other")),
    "Another `tag`": Change(Start({"adapter": {"tag": "other"}})),
}


def promised(column: str) -> dict[str, str]:
    """The page's cell for each change, in an engine's column."""
    cells = {row["Change"]: row[column] for row in manual.table(ADAPTERS_PAGE, "Names")}
    assert cells.keys() == CHANGES.keys(), f"only one of {ADAPTERS_PAGE} and changes.py has {sorted(cells.keys() ^ CHANGES.keys())}"
    for name, cell in cells.items():
        allowed = (MISS, NEEDS_TAG, RIGHT_HIT) if column in CHANGES[name].columns else (NOT_MADE,)
        assert cell in allowed, f'{ADAPTERS_PAGE} has an unknown cell for {column} in the row "{name}"'
    return cells


def observe(session: Session) -> dict[str, str]:
    """Stores a prompt for each change, makes the change, and asks again. Returns the true cells."""
    changes = {name: change for name, change in CHANGES.items() if session.setup.server.COLUMN in change.columns}
    prompts = {name: session.new_prompt() for name in changes}
    befores = [change.before for change in changes.values()]
    _restore_files(session.plan.scratch)
    for before in (each for place, each in enumerate(befores) if befores.index(each) == place):
        _store(session, before, [prompts[name] for name, change in changes.items() if change.before == before])
    cells = {}
    for name, change in changes.items():
        session.stop()
        _restore_files(session.plan.scratch)
        change.edit(session.plan.scratch)
        _start(session, change.after)
        cells[name] = _cell(session, prompts[name], change.after.salt)
    session.stop()
    return cells


def _store(session: Session, start: Start, prompts: list[Prompt]) -> None:
    if "peers" not in start.options:
        _start(session, start)
        for prompt in prompts:
            session.store(prompt)
        return
    _start(session, Start({**start.options, "model": OTHER_MODEL}))
    for prompt in prompts:
        session.store(prompt)
    _start(session, start)
    before = session.tenant.values()
    for prompt in prompts:
        assert_whole(session.server.ask(prompt))
        # The second request finds the peer's blocks in the engine's memory, and so never meets the other connector.
        session.server.ask(prompt + session.new_prompt())
    assert "adapter" in start.options or session.tenant.settled_values() == before, "blocks that depend on the peer's were stored"
    # What the engine computes itself is still stored.
    session.store(session.new_prompt())


def _restore_files(scratch: str) -> None:
    shutil.copytree(models.generate(scratch, "dense"), f"{scratch}/{MODEL}", dirs_exist_ok=True)
    models.generate(scratch, "dense", seed=1)
    models.generate(scratch, "vision")
    models.write_lora(f"{scratch}/{LORA}", seed=1)
    models.write_lora(f"{scratch}/{OTHER_LORA}", seed=2)


def _start(session: Session, start: Start) -> None:
    scratch, options = session.plan.scratch, {"model": MODEL, **start.options}
    options["model"] = os.path.join(scratch, options["model"])
    options["loras"] = tuple(os.path.join(scratch, lora) for lora in options.get("loras", ()))
    options["peers"] = os.path.join(scratch, options["peers"]) if "peers" in options else None
    session.stop()
    session.start(**options)
    start.update(session)


def _cell(session: Session, prompt: Prompt, salt: str | None) -> str:
    answer = session.server.ask(prompt, salt)
    is_right = answer.agrees_with(session.compute(prompt, salt="uncached"))
    if answer.cached_tokens >= BLOCK_TOKENS:
        return RIGHT_HIT if is_right else NEEDS_TAG
    return MISS if is_right and not answer.cached_tokens else f"{answer.cached_tokens} tokens, {'right' if is_right else 'wrong'}"
