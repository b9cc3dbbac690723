"""What tells one model's weights from another's."""

import json
import random
import shutil
import subprocess
import sys
import time

import pytest
from fencefs import _digests
from fencefs._weights import changed_since, doubt, identify
from weights import moment, write_model


@pytest.mark.parametrize("name", ["model.safetensors", "model.bin", "model.gguf"])
def test_a_change_of_any_one_bit_shows(tmp_path, monkeypatch, name):
    monkeypatch.setattr(_digests, "_PIECE_BYTES", 300_000)
    content = random.Random(1).randbytes(1_000_000)
    places = [0, 12_345, 262_144, 299_999, 300_000, 654_321, 999_999]
    changed = [content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :] for place in places]
    swapped = content[300_000:600_000] + content[:300_000] + content[600_000:]
    seen = set()
    for each in (content, *changed, swapped, content + b"\0"):
        (tmp_path / name).write_bytes(each)
        seen.add(identify(str(tmp_path), None))
    assert len(seen) == len(places) + 3 and doubt(str(tmp_path), None) is None


def test_weights_in_a_subdirectory_count_if_the_index_names_them(tmp_path):
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"weight": "parts/model.safetensors"}}))
    seen = set()
    for part, checkpoint in [(1, 1), (2, 1), (2, 2)]:
        write_model(tmp_path / "parts", part)
        write_model(tmp_path / "checkpoint", checkpoint)
        seen.add(identify(str(tmp_path), None))
    assert len(seen) == 2 and doubt(str(tmp_path), None) is None


def test_the_first_part_of_a_gguf_file_stands_for_all(tmp_path):
    first, seen = tmp_path / "model-00001-of-00002.gguf", set()
    first.write_bytes(b"first")
    for content in (b"1", b"2"):
        (tmp_path / "model-00002-of-00002.gguf").write_bytes(content)
        seen.add(identify(str(first), None))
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


def test_weights_that_cannot_be_identified_have_a_cause(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    assert "has no files of weights" in doubt(str(tmp_path), None)
    assert "neither a path" in doubt("s3://bucket/model", None)
    assert "load format tensorizer" in doubt(str(write_model(tmp_path / "model", 1)), None, "tensorizer")
