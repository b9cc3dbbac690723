"""A tiny Qwen2-VL, and the images that stand for prompts when it is served."""

import base64
import io
from collections.abc import Callable, Sequence
from typing import Any

# A token stands for a square of 28 pixels. An image has 24 x 24 of them, or 23 x 23 under the lower limit: both fill 8 blocks.
SIDE, FEWER_PIXELS = 24 * 28, (23 * 28) ** 2
WIDTH = 64
# The last words of the vocabulary.
SPECIAL_WORDS = ["<|vision_start|>", "<|vision_end|>", "<|image_pad|>", "<|video_pad|>"]
TEXT = "<|vision_start|><|image_pad|><|vision_end|> w100 w200 w300"
CONFIG = {
    "architectures": ["Qwen2VLForConditionalGeneration"], "model_type": "qwen2_vl", "num_attention_heads": 1, "num_key_value_heads": 1,
    "rope_scaling": {"type": "mrope", "mrope_section": [8, 12, 12]},
    "vision_start_token_id": 1020, "vision_end_token_id": 1021, "image_token_id": 1022, "video_token_id": 1023,
    "vision_config": {"depth": 1, "embed_dim": WIDTH, "hidden_size": WIDTH, "num_heads": 1, "mlp_ratio": 1, "in_chans": 3},
}
PREPROCESSOR = {"image_processor_type": "Qwen2VLImageProcessor", "processor_class": "Qwen2VLProcessor", "min_pixels": 56 * 56,
                "max_pixels": SIDE * SIDE, "patch_size": 14, "temporal_patch_size": 2, "merge_size": 2}


def weights(matrix: Callable[..., Any], layers: int) -> dict[str, Any]:
    """The vision tower, and the attention of Qwen2, which has one head here and biases. `matrix` makes random numbers."""
    import numpy

    linear = {f"model.layers.{layer}.self_attn.{name}_proj": matrix(WIDTH, WIDTH, 4) for layer in range(layers) for name in "qkv"}
    linear |= {f"visual.blocks.0.{name}": matrix(WIDTH, WIDTH) for name in ("attn.proj", "mlp.fc1", "mlp.fc2")}
    linear |= {"visual.blocks.0.attn.qkv": matrix(3 * WIDTH, WIDTH), "visual.merger.mlp.0": matrix(4 * WIDTH, 4 * WIDTH),
               "visual.merger.mlp.2": matrix(WIDTH, 4 * WIDTH)}
    linear |= {f"visual.{name}": numpy.ones(WIDTH, numpy.float32) for name in ("blocks.0.norm1", "blocks.0.norm2", "merger.ln_q")}
    found = {f"{name}.weight": value for name, value in linear.items()}
    found |= {f"{name}.bias": numpy.zeros(len(value), numpy.float32) for name, value in linear.items()}
    found |= {f"model.layers.{layer}.self_attn.o_proj.weight": matrix(WIDTH, WIDTH, 4) for layer in range(layers)}
    return found | {"visual.patch_embed.proj.weight": matrix(WIDTH, 3 * 2 * 14 * 14).reshape(WIDTH, 3, 2, 14, 14)}


def url(prompt: Sequence[int]) -> str:
    """An image of random squares, as a data URL. Equal prompts have equal images."""
    import numpy
    from PIL import Image

    png, squares = io.BytesIO(), numpy.random.default_rng(prompt).integers(0, 256, (48, 48, 3), numpy.uint8)
    Image.fromarray(squares).resize((SIDE, SIDE), Image.Resampling.NEAREST).save(png, "PNG")
    return "data:image/png;base64," + base64.b64encode(png.getvalue()).decode()
