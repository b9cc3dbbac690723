"""The parts that the adapters share: names, touches and the check of the engine's release."""

import abc
import importlib.metadata
import logging
import sys
import types

import pytest
from fencefs import _namespace, _releases, _startup, _uses, _vllm_loras
from mounts import names


def test_a_description_is_the_same_in_every_process():
    def facts():
        return {"callable": lambda: None, "object": object(), "set": {"b", "a", "c"}, "unset": None}

    first, second = facts(), facts()
    assert _namespace.describe(first) == _namespace.describe(second)
    assert '"set": ["a", "b", "c"]' in _namespace.describe(first) and "unset" not in _namespace.describe(first)


def test_a_namespace_is_readable_and_logged(caplog):
    with caplog.at_level(logging.INFO):
        name, description = _namespace.choose("vllm", "../org/Model 8B\n", {"layout": "NHD"}, "run-7", None)
    assert name == f"vllm_org_Model_8B_{_namespace.digest(description)}"
    assert caplog.messages == [f'fencefs namespace {name}: {{"engine": "vllm", "layout": "NHD", "tag": "run-7"}}']
    assert _namespace.choose("vllm", "m", {}, None, "mine").name == "mine"
    with pytest.raises(ValueError, match="either tag or namespace"):
        _namespace.choose("vllm", "m", {}, "tag", "mine")


@pytest.mark.parametrize(("version", "message"), [
    ("0.33.9", "needs vllm 0.34.0 or later, and 0.33.9 is installed. The"),
    ("0.9.2", "needs vllm 0.34.0 or later, and 0.9.2 is installed. The"),
    ("0.1.dev7", "needs vllm 0.34.0 or later, and 0.1.dev7 is installed: a name is missing. The"),
    ("0.34.0rc1", "does not fit vllm 0.34.0rc1: a name is missing. The"),
    ("1.2.0", "does not fit vllm 1.2.0: a name is missing. The"),
])
def test_an_engine_that_does_not_fit_is_refused_with_the_way_out(monkeypatch, version, message):
    monkeypatch.setattr(_releases, "installed", lambda _: version)
    with pytest.raises(ImportError, match=f"{message} tested releases are 0.34, 0.35, 0.36.* vLLM's own tier"):
        with _releases.needs("vllm", "0.34.0"):
            raise ImportError("a name is missing")


@pytest.mark.parametrize(("package", "version", "is_untested"), [
    ("vllm", "0.36.0", False), ("vllm", "0.36.0+cu130", False), ("vllm", "0.36.2+cu130", True), ("vllm", "0.36.0rc1", True),
    ("vllm", "0.36.1rc1.dev292+g0123abcde", True), ("vllm", "0.36.0.dev5", True), ("vllm", "0.99.0", True), ("vllm", "0.1.dev7", True),
    ("sglang", "1.0.1", False), ("sglang", "1.0.0", True), ("sglang", "1.0.10", True), ("sglang", "0.5.23", False),
    ("sglang", "0.5.23.post1", True), ("sglang", "9.1.0", True), ("lmcache", "0.5.7.post1", False), ("lmcache", "0.5.70", True),
])
def test_an_untested_release_is_checked_and_tried_with_one_warning(monkeypatch, caplog, package, version, is_untested):
    checks = []
    monkeypatch.setattr(_releases, "installed", lambda _: version)
    monkeypatch.setenv("FENCEFS_UNTESTED_RELEASES", "")
    for _ in range(2):
        _releases.try_untested(package, lambda: checks.append(package))
    assert (len(checks), [f"not with {version}" in message for message in caplog.messages]) == ((2, [True]) if is_untested else (0, []))


def test_a_changed_interface_does_not_fit():
    class Engine(abc.ABC):
        @abc.abstractmethod
        def load(self, job, urgent): ...

    class Short(Engine):
        def load(self, job): ...

    class Fitting(Engine):
        def load(self, job, urgent=False): ...

    _releases.require_overrides(Fitting, Engine)
    _releases.require(Engine, "fetch|load")
    with pytest.raises(ImportError, match="parameters of .*load have changed"):
        _releases.require_overrides(Short, Engine)
    with pytest.raises(ImportError, match="new abstract method load"):
        _releases.require_overrides(type("Empty", (Engine,), {}), Engine)
    with pytest.raises(ImportError, match="Engine has no fetch"):
        _releases.require(Engine, "load", "fetch")


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_the_plug_in_ends_only_an_engine_that_names_an_adapter_which_does_not_fit(monkeypatch, engine):
    (plug_in,) = importlib.metadata.entry_points(name="fencefs", value=f"fencefs._startup:{engine}")
    assert plug_in.load() is getattr(_startup, engine)
    monkeypatch.setattr(_releases, "installed", lambda _: "0.3.0")
    for name in (f"fencefs.{engine}", f"fencefs._{engine}_release"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.setattr(sys, "argv", ["serve", "model"])
    plug_in.load()()
    sys.argv.append(f'{{"module_path": "fencefs.{engine}"}}')
    with pytest.raises(SystemExit, match="The tested releases are"):
        plug_in.load()()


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


def test_sglangs_plug_in_learns_the_launch_from_a_hook_on_the_scheduler(monkeypatch):
    hooks = {}
    registry = types.SimpleNamespace(register=lambda target, hook, kind: hooks.update({(target, kind): hook}))
    module = types.SimpleNamespace(HookRegistry=registry, HookType=types.SimpleNamespace(BEFORE="before"))
    monkeypatch.setitem(sys.modules, "sglang.srt.plugins.hook_registry", module)
    monkeypatch.setitem(sys.modules, "sglang.srt.managers.scheduler", object())
    monkeypatch.setattr(_startup, "sglang_launch", None)
    _startup.sglang()
    before = hooks["sglang.srt.managers.scheduler.Scheduler.__init__", "before"]
    assert before(object(), object(), port_args=types.SimpleNamespace(instance_id="a1")) is None and _startup.sglang_launch == "a1"


def test_only_the_latest_lora_adapters_are_remembered(tmp_path, monkeypatch):
    monkeypatch.setattr(_vllm_loras, "_MAX_ADAPTERS", 2)
    loras = _vllm_loras.Loras()

    def sample(name):
        return loras.suffix(types.SimpleNamespace(lora_name=name, lora_path=str(tmp_path)))

    busy, idle = sample("busy"), sample("idle")
    for name in "abc":
        assert sample("busy") is busy
        sample(name)
    assert sample("idle") is not idle
    loras.close()
