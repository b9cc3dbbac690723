"""What tells one model's weights from another's."""

import random
import shutil
import struct
import subprocess
import sys
import time

import pytest
from fencefs._weights import changed_since, doubt, identify
from weights import moment, write_model, write_tensors


def test_a_change_of_any_one_tensor_shows(tmp_path):
    """Attention is a sliver of this model, as of a mixture of experts."""
    experts = {f"layers.0.experts.{number}.weight": bytes(4096) for number in range(1100)}
    tensors = experts | {f"layers.{layer}.v_proj.weight": bytes(600) for layer in range(3)} | {"scale": b"\0", "empty": b""}
    seen = set()
    for name in [None, *list(experts)[::100], *list(tensors)[-5:-1]]:
        write_tensors(tmp_path / "model.safetensors", tensors | ({name: b"\1" * len(tensors[name])} if name else {}))
        seen.add(identify(str(tmp_path), None))
    assert len(seen) == 16


def test_a_change_of_one_matrix_in_a_fused_tensor_shows(tmp_path):
    seen = set()
    for value in (b"\0", b"\1"):
        write_tensors(tmp_path / "model.safetensors", {"qkv_proj.weight": bytes(900_000) + value * 100_000})
        seen.add(identify(str(tmp_path), None))
    assert len(seen) == 2


def test_a_copy_is_the_same_model_and_another_configuration_is_not(tmp_path):
    model = write_model(tmp_path / "model", 1)
    copy = shutil.copytree(model, tmp_path / "copy", copy_function=shutil.copyfile)
    assert identify(str(copy), None) == identify(str(model), None) and doubt(str(model), None) is None
    (copy / "config.json").write_text('{"rope_theta": 1}')
    assert identify(str(copy), None) != identify(str(model), None)


@pytest.mark.parametrize(("name", "counts"), [
    ("modeling_own.py", True), ("preprocessor_config.json", True), ("quant_config.json", True), ("README.md", False),
    ("trainer_state.json", False),
])
def test_the_files_that_decide_a_models_values_count(tmp_path, name, counts):
    seen = set()
    for text in ("1", "2"):
        (write_model(tmp_path, 1) / name).write_text(text)
        seen.add(identify(str(tmp_path), None))
    assert len(seen) == 1 + counts


def switch(link, target):
    link.with_name("next").symlink_to(target)
    link.with_name("next").replace(link)


CHANGES = {
    "a written file": lambda top: (top / "a/model/config.json").write_text("[]"),
    "an older file, renamed": lambda top: (top / "b/model/model.safetensors").replace(top / "a/model/model.safetensors"),
    "an older directory, renamed": lambda top: ((top / "a/model").rename(top / "old"), (top / "b/model").rename(top / "a/model")),
    "a link above the model": lambda top: switch(top / "current", "b"),
    "a link behind a link": lambda top: switch(top / "stable", "b"),
    "a link behind a file": lambda top: switch(top / "data", "b/model"),
    "a file behind a link": lambda top: (top / "code/own.py").write_text("2"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_after_a_time_is_found(tmp_path, change):
    for name in ("a", "b", "code"):
        (tmp_path / name).mkdir()
    for directory in (write_model(tmp_path / "a/model", 1), write_model(tmp_path / "b/model", 2), tmp_path / "code"):
        (directory / "own.py").write_text("1")
    for link, target in {"stable": "a", "current": "stable", "data": "code", "a/model/linked.py": "../../data/own.py"}.items():
        (tmp_path / link).symlink_to(target)
    model, before = f"{tmp_path}/current/model/", moment()
    for unrelated in ("log", "a/log", "a/model/lock"):
        (tmp_path / unrelated).touch()
    assert changed_since(model, before) is None
    moment()
    CHANGES[change](tmp_path)
    assert changed_since(model, before) is not None and changed_since(model, moment()) is None


def test_the_start_of_a_process_is_known():
    before = time.time_ns()
    code = "import time; running = time.time_ns(); from fencefs import _updates; print(_updates._process_start_ns(), running)"
    start, running = map(int, subprocess.check_output([sys.executable, "-c", code]).split())
    # The kernel counts in ticks of 10 ms.
    assert before - 1e6 < start < running + 11e6


@pytest.mark.parametrize("header", [b"", b"[]", b'{"a": 1}', b'{"a": {"data_offsets": [0, 1e99]}}', b'{"a": {"data_offsets": [9, 2]}}'])
@pytest.mark.parametrize("name", ["model.safetensors", "model.bin"])
def test_a_file_without_a_valid_header_is_sampled_evenly(tmp_path, name, header):
    content, seen = bytearray(struct.pack("<Q", len(header)) + header + random.Random(1).randbytes(1 << 20)), set()
    for _ in range(2):
        (tmp_path / name).write_bytes(content)
        seen.add(identify(str(tmp_path), None))
        content[700_000:704_000] = bytes(4000)
    assert len(seen) == 2


def test_weights_that_cannot_be_identified_have_a_cause(tmp_path):
    (tmp_path / "model.bin").write_bytes(b"weights")
    assert "has no safetensors files" in doubt(str(tmp_path), None)
    assert "neither a path" in doubt("s3://bucket/model", None)
    assert "load format pt" in doubt(str(write_model(tmp_path / "both", 1)), None, "pt")
    assert "load format tensorizer" in doubt(str(write_model(tmp_path / "model", 1)), None, "tensorizer")
