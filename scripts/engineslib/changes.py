"""The changes in the table "Names" of docs/adapters.md, and what an engine does with its stored values after each."""

import dataclasses
import os
import shutil
from collections.abc import Callable, Mapping
from typing import Any

from engineslib import manual, models
from engineslib.session import BLOCK_TOKENS, Prompt, Session
from engineslib.setups import ADAPTERS_PAGE, CLIENTS_PAGE

MISS, NEEDS_TAG, RIGHT_HIT = "miss", "needs a tag", "hit, and right"
# Below the scratch directory. The changes edit these copies.
MODEL, LORA, OTHER_LORA = "changing-model", "changing-lora", "other-lora"


@dataclasses.dataclass(frozen=True)
class Start:
    """How a server is started and asked."""

    # Those of `servers.Options`. Paths are relative to the scratch directory.
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    is_updated_in_place: bool = False
    salt: str | None = None


@dataclasses.dataclass(frozen=True)
class Change:
    after: Start = Start()
    before: Start = Start()
    # Is given the scratch directory, between the two starts.
    edit: Callable[[str], object] = lambda _: None


def _negate(tensor: str, rows: slice) -> Callable[[str], None]:
    return lambda scratch: models.negate(f"{scratch}/{MODEL}", tensor, rows)


WITH_LORA = Start({"loras": (LORA,)})
CHANGES = {
    "None": Change(),
    "A trailing slash on the model's path": Change(Start({"model": f"{MODEL}/"})),
    "Another `--load-format`": Change(Start({"load_format": "safetensors"})),
    "Another model, at another path": Change(Start({"model": "dense-1"})),
    "One tensor of the model, at the same path": Change(edit=_negate("model.layers.0.self_attn.v_proj.weight", slice(None))),
    "Only those rows of a tensor that lie between the samples": Change(edit=_negate("model.embed_tokens.weight", slice(0, None, 8))),
    "An override of the model's configuration": Change(Start({"overrides": {"rms_norm_eps": 1.0}})),
    "An update in place": Change(Start(is_updated_in_place=True)),
    "After an update in place, a start with the first weights": Change(before=Start(is_updated_in_place=True)),
    "Another LoRA adapter": Change(Start({"loras": (OTHER_LORA,)}), WITH_LORA),
    "A LoRA adapter that was trained again, at the same path": Change(
        WITH_LORA, WITH_LORA, lambda scratch: models.write_lora(f"{scratch}/{LORA}", seed=3)),
    "Another data type of the same size": Change(Start({"dtype": "bfloat16"}), Start({"dtype": "float16"})),
    "Another memory layout": Change(Start({"has_other_layout": True})),
    "Another `cache_salt`": Change(Start(salt="other")),
    "Another `tag`": Change(Start({"tag": "other"})),
}


def promised(column: str) -> dict[str, str]:
    """The page's cell for each change, in an engine's column."""
    cells = {row["Change"]: row[column] for row in manual.table(ADAPTERS_PAGE, "Names")}
    assert cells.keys() == CHANGES.keys(), f"only one of {ADAPTERS_PAGE} and changes.py has {sorted(cells.keys() ^ CHANGES.keys())}"
    assert set(cells.values()) <= {MISS, NEEDS_TAG, RIGHT_HIT}, f"{ADAPTERS_PAGE} has an unknown cell for {column}"
    return cells


def observe(session: Session) -> dict[str, str]:
    """Stores a prompt for each change, makes the change, and asks again. Returns the true cells."""
    prompts = {name: session.new_prompt() for name in CHANGES}
    befores = [change.before for change in CHANGES.values()]
    _restore_files(session.plan.scratch)
    for before in (each for place, each in enumerate(befores) if befores.index(each) == place):
        _start(session, before)
        for name in (name for name, change in CHANGES.items() if change.before == before):
            session.store(prompts[name])
    cells = {}
    for name, change in CHANGES.items():
        session.stop()
        _restore_files(session.plan.scratch)
        change.edit(session.plan.scratch)
        _start(session, change.after)
        cells[name] = _cell(session, prompts[name], change.after.salt)
    session.stop()
    return cells


def _restore_files(scratch: str) -> None:
    shutil.copytree(models.generate(scratch, "dense"), f"{scratch}/{MODEL}", dirs_exist_ok=True)
    models.generate(scratch, "dense", seed=1)
    models.write_lora(f"{scratch}/{LORA}", seed=1)
    models.write_lora(f"{scratch}/{OTHER_LORA}", seed=2)


def _start(session: Session, start: Start) -> None:
    scratch, options = session.plan.scratch, {"model": MODEL, **start.options}
    options["model"] = os.path.join(scratch, options["model"])
    options["loras"] = tuple(os.path.join(scratch, lora) for lora in options.get("loras", ()))
    session.stop()
    server = session.start(**options)
    if start.is_updated_in_place:
        # Without the removal, so that only the names keep the weights apart.
        for step in manual.commands(CLIENTS_PAGE, server.NEW_WEIGHTS):
            if "remove-all" not in step:
                session.shell(step, server.variables() | {"WEIGHTS": models.generate(scratch, "dense", seed=1)})


def _cell(session: Session, prompt: Prompt, salt: str | None) -> str:
    answer = session.server.ask(prompt, salt)
    is_right = answer.agrees_with(session.compute(prompt, salt="uncached"))
    if answer.cached_tokens >= BLOCK_TOKENS:
        return RIGHT_HIT if is_right else NEEDS_TAG
    return MISS if is_right and not answer.cached_tokens else f"{answer.cached_tokens} tokens, {'right' if is_right else 'wrong'}"
