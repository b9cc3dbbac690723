"""Which options of an engine go into its name, and the warnings of set-ups that cannot pay."""

import dataclasses
from pathlib import Path
from types import SimpleNamespace as Record

import pytest
from fencefs import _gain, _options, _sglang_names, _vllm_names, _vllm_options
from fencefs._options import Section


@dataclasses.dataclass
class Images:
    pixels: int = 100
    threads: int = 1
    is_resized: bool = True
    formats: list = dataclasses.field(default_factory=lambda: ["png"])


@dataclasses.dataclass
class Config:
    model: str = ""
    port: int = 0
    images: Images | None = None
    loader: str = "{}"
    secret: str | None = None


SECTIONS = {"": Section(always="model", harmless="port"), "images": Section(when_set="pixels", harmless="threads"),
            "loader": Section(harmless="threads")}


def test_an_option_is_in_the_name_if_it_is_set_and_not_harmless():
    assert _options.those_set(Config("m", 8000, Images(threads=4), '{"threads": 8}'), SECTIONS) == {}
    config = Config(images=Images(200, is_resized=False), loader='{"threads": 8, "shard": 0}')
    assert _options.those_set(config, SECTIONS) == {"images.pixels": 200, "images.is_resized": False, "loader.shard": 0}
    assert _options.those_set(config, SECTIONS, ["images.pixels", "loader.shard"]) == {"images.is_resized": False}
    assert list(_options.those_set(Config(images=Images(formats=[])), SECTIONS)) == ["images.formats"]


def test_the_text_of_an_option_counts_but_is_not_shown():
    first, second = (_options.those_set(Config(secret=secret), SECTIONS) for secret in ("hunter2", "hunter3"))
    assert first != second and "hunter" not in str(first)


def test_undeclared_fields_are_found_in_every_section():
    assert _options.undeclared(Config, SECTIONS) == ["Images.is_resized", "Images.formats", "Config.secret"]


@pytest.mark.parametrize(("dtype_bytes", "server", "named"), [
    (2, {"port": 1, "max_running_requests": 8, "log_level": "debug", "attention_backend": "fa3", "ep_dispatch_algorithm": "static"}, []),
    (1, {"attention_backend": "fa3"}, ["attention_backend"]),
    (2, {"ep_dispatch_algorithm": "fake", "mm_process_config": {"image": {}}}, ["ep_dispatch_algorithm", "mm_process_config"]),
])
def test_sglangs_options(dtype_bytes, server, named):
    assert list(_sglang_names._set_options(Record(**server), Record(dtype=Record(itemsize=dtype_bytes)))) == named


@pytest.mark.parametrize(("mamba_block_size", "worker", "named"), [
    (None, "vllm.v1.worker.gpu_worker.Worker", []),
    (16, "mine.Worker", ["speculative_config.num_speculative_tokens", "parallel_config.worker_cls"]),
])
def test_what_vllm_sets_by_itself_is_not_in_the_name(mamba_block_size, worker, named):
    whole = Record(model_config=Record(dtype="bfloat16", multimodal_config=Record(mm_processor_kwargs={"device": "cuda"})),
                   lora_config=Record(lora_dtype="bfloat16"), cache_config=Record(mamba_block_size=mamba_block_size),
                   speculative_config=Record(num_speculative_tokens=3, draft_tensor_parallel_size=2, draft_decode_context_parallel_size=1),
                   parallel_config=Record(worker_cls=worker, tensor_parallel_size=2, decode_context_parallel_size=1))
    assert list(_options.those_set(whole, _vllm_options.SECTIONS, _vllm_names._without_effect(whole))) == named


def test_the_context_length_counts_only_where_it_selects_the_factors_of_longrope():
    def named(rope_type, length):
        config = Record(rope_parameters={"rope_type": rope_type}, original_max_position_embeddings=4096)
        return _vllm_names._long_rope(Record(hf_text_config=config, max_model_len=length))

    assert named("longrope", 4096) == named("longrope", 1024) == named("yarn", 8192) == {}
    assert named("longrope", 4097) == named("longrope", 8192) != {}


def test_the_context_length_counts_where_images_are_shrunk_to_fit_it():
    def named(vision, given):
        config = Record(vision_config=vision)
        return _vllm_names._image_room(Record(hf_config=config, original_max_model_len=given, max_model_len=given or 131072))

    dynamic = Record(args={"min_num_patches": 1024})
    assert named(dynamic, None) == named(Record(args={}), 4096) == named(Record(), 4096) == named(None, 4096) == {}
    assert {} != named(dynamic, 4096) != named(dynamic, 8192) != {}


@pytest.mark.parametrize(("page_size", "is_warned"), [(1, True), (64, False)])
def test_sglang_is_warned_of_small_pages(caplog, page_size, is_warned):
    _gain.check_sglang(page_size)
    assert ("--page-size 64" in caplog.text) == is_warned


@pytest.mark.parametrize(("block", "chunks", "algorithm", "warning"), [
    (64, 512, "sha256", None), (64, 409, "sha256", "26176 of the model's 32768 tokens"), (8, 4096, "sha256", "--block-size 64"),
    (64, 512, "xxhash", "PYTHONHASHSEED"),
])
def test_vllm_is_warned_of_set_ups_that_cannot_pay(caplog, monkeypatch, block, chunks, algorithm, warning):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    groups = [Record(tokens_per_block=block, sliding_window_size_in_chunks=window) for window in (None, 2)]
    whole = Record(model_config=Record(max_model_len=32768), cache_config=Record(prefix_caching_hash_algo=algorithm))
    _gain.check_vllm(Record(config=Record(groups=groups), blocks_per_chunk=1), chunks, whole)
    assert [warning in message for message in caplog.messages] == ([True] if warning else [])


def test_llama_4_is_named_by_its_temperature_tuning():
    def named(length, in_file=(), override=(), kind="llama4_text"):
        model = Record(hf_text_config=Record(model_type=kind), max_model_len=length, try_get_generation_config=lambda: dict(in_file),
                       override_generation_config=dict(override))
        return _vllm_names._read_by_model(model)

    on, off = {"attn_temperature_tuning": True}, {"attn_temperature_tuning": False}
    assert named(32769) == named(1024, on) == named(1024, off, on) == on
    assert named(32768) == named(32769, off) == off and named(32769, on, kind="llama") == {}


def test_a_models_new_read_of_a_harmless_option_is_found(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2] / "scripts")
    from engineslib import model_reads

    (tmp_path / "models").mkdir()
    known = "config.model_config.try_get_generation_config(), config.scheduler_config.max_num_seqs, self.seed, model_config.hf_overrides"
    (tmp_path / "models/llama4.py").write_text(known)
    (tmp_path / "models/new.py").write_text(known + ', getattr(model, "max_model_len"), config.model_config.seed')
    assert model_reads.unknown("vllm", tmp_path, _vllm_options.SECTIONS) == ["new:generation_config", "new:max_model_len", "new:seed"]
