"""What tells one model's weights from another's."""

import random
import shutil
import struct

import pytest
from fencefs._weights import doubt, identify
from weights import write_model, write_tensors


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
