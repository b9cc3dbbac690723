"""The parts that the adapters share: names, touches and the check of the engine's release."""

import logging
import random
import shutil
import types

import pytest
from fencefs import _namespace, _releases, _uses
from mounts import names


def test_a_description_is_the_same_in_every_process():
    def facts():
        return {"callable": lambda: None, "object": object(), "set": {"b", "a", "c"}, "unset": None}

    first, second = facts(), facts()
    assert _namespace.describe(first) == _namespace.describe(second)
    assert '"set": ["a", "b", "c"]' in _namespace.describe(first) and "unset" not in _namespace.describe(first)


def test_a_namespace_is_readable_and_logged(caplog):
    with caplog.at_level(logging.INFO):
        name, description = _namespace.choose("vllm", "../org/Model 8B\n", {"layout": "NHD"}, "run-7", None, "old")
    assert name == f"vllm_org_Model_8B_{_namespace.digest(description)}"
    assert caplog.messages == [f'fencefs namespace {name}: {{"engine": "vllm", "layout": "NHD", "tag": "run-7"}}']
    assert [_namespace.choose("vllm", "m", {}, None, given, "old").name for given in ("0.2.0", "mine")] == ["old", "mine"]
    with pytest.raises(ValueError, match="either tag or namespace"):
        _namespace.choose("vllm", "m", {}, "tag", "mine", "old")


def test_other_weights_at_one_path_differ_and_a_copy_does_not(tmp_path):
    model, seeded = tmp_path / "model", random.Random(1)
    model.mkdir()
    (model / "config.json").write_text("{}")
    for shard in "ab":
        (model / f"{shard}.safetensors").write_bytes(seeded.randbytes(1 << 20))
    seen = [_namespace.weights(str(model), None)]
    assert _namespace.weights(str(shutil.copytree(model, tmp_path / "copy", copy_function=shutil.copyfile)), None) == seen[0]
    with (model / "b.safetensors").open("r+b") as file:
        file.seek(700_000)
        file.write(seeded.randbytes(40_000))
    seen.append(_namespace.weights(str(model), None))
    (model / "config.json").write_text('{"rope_theta": 1}')
    assert len({*seen, _namespace.weights(str(model), None)}) == 3


@pytest.mark.parametrize(("version", "is_accepted"), [("0.33.9", False), ("0.9.2", False), ("0.34.0rc1", True), ("0.1.dev7", True)])
def test_an_old_engine_is_refused_with_the_release_needed(monkeypatch, version, is_accepted):
    monkeypatch.setattr(_releases, "installed", lambda _: version)
    with pytest.raises(ImportError, match=f"needs vllm 0.34.0 or later, and {version} is installed") as raised:
        with _releases.needs("vllm", "0.34.0"):
            raise ImportError("a name is missing")
    assert ("a name is missing" in str(raised.value)) == is_accepted


def test_touches_are_bounded(monkeypatch):
    clock, sent, job = types.SimpleNamespace(monotonic=lambda: 1), [], types.SimpleNamespace(done=lambda: False)
    monkeypatch.setattr(_uses, "time", clock)
    uses, prompt = _uses.Uses(types.SimpleNamespace(submit_touch=lambda keys: sent.append(keys) or job)), names("block", 9000)
    for prefix in (prompt[:2], prompt[:2], prompt, ["over the limit"]):
        uses.report(prefix)
    assert sent == [prompt[:2], prompt[2:8192]]
    clock.monotonic, job.done = lambda: 8.9, lambda: True
    uses.report(["before 8,192 keys have had their time"])
    clock.monotonic, job.done = lambda: 9, lambda: False
    uses.report(["while the mount is slow"])
    job.done = lambda: True
    uses.report(prompt[:1])
    assert sent[2:] == [prompt[:1]]
