"""Tiny models with random weights: little arithmetic, and attention so strong that one wrong block changes the answer."""

import json
import os
from typing import Any

from engineslib import images

WORDS, WIDTH, LAYERS, HEADS, HEAD = 1024, 64, 2, 4, 64
# The only sizes that vLLM's CPU backend accepts for multi-head latent attention (MLA).
LATENT, ROTARY = 512, 64
STATE_HEADS, STATE_HEAD, CONVOLUTION = 2, 32, 4
LORA_RANK = 8
COMMON = {
    "vocab_size": WORDS, "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": LAYERS, "num_attention_heads": HEADS,
    "num_key_value_heads": HEADS, "max_position_embeddings": 4096, "rms_norm_eps": 1e-5, "hidden_act": "silu", "rope_theta": 10000.0,
    "tie_word_embeddings": False, "torch_dtype": "float32", "bos_token_id": 1, "eos_token_id": 2,
}
CONFIGS: dict[str, dict[str, Any]] = {
    "dense": {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "head_dim": HEAD},
    # One layer has a sliding window, so the engines keep two kinds of blocks.
    "hybrid": {"architectures": ["Gemma2ForCausalLM"], "model_type": "gemma2", "head_dim": HEAD, "sliding_window": 128,
               "layer_types": ["sliding_attention", "full_attention"], "query_pre_attn_scalar": HEAD, "tie_word_embeddings": True,
               "hidden_act": "gelu_pytorch_tanh", "hidden_activation": "gelu_pytorch_tanh", "attn_logit_softcapping": None,
               "final_logit_softcapping": None},
    # One layer is recurrent: it has a state in place of blocks. No layer has experts.
    "recurrent": {"architectures": ["Qwen3NextForCausalLM"], "model_type": "qwen3_next", "head_dim": HEAD,
                  "layer_types": ["linear_attention", "full_attention"], "mlp_only_layers": list(range(LAYERS)),
                  "linear_num_key_heads": STATE_HEADS, "linear_num_value_heads": STATE_HEADS, "linear_key_head_dim": STATE_HEAD,
                  "linear_value_head_dim": STATE_HEAD, "linear_conv_kernel_dim": CONVOLUTION},
    # No layer has experts.
    "mla": {"architectures": ["DeepseekV2ForCausalLM"], "model_type": "deepseek_v2", "kv_lora_rank": LATENT, "q_lora_rank": None,
            "qk_rope_head_dim": ROTARY, "qk_nope_head_dim": HEAD, "v_head_dim": HEAD, "first_k_dense_replace": LAYERS,
            "n_routed_experts": 2, "n_shared_experts": 1, "num_experts_per_tok": 1, "moe_intermediate_size": WIDTH, "moe_layer_freq": 1,
            "rope_scaling": {"type": "yarn", "factor": 2.0, "original_max_position_embeddings": 2048, "mscale_all_dim": 1.0}},
    "vision": images.CONFIG,
}


def _weights(kind: str, seed: int) -> dict[str, Any]:
    import numpy

    random = numpy.random.default_rng(seed)

    def matrix(rows: int, columns: int, gain: float = 1.0) -> Any:
        return (random.standard_normal((rows, columns)) * gain / columns**0.5).astype(numpy.float32)

    # Gemma and Qwen3-Next add 1 to the weights of their norms. Gemma uses its embeddings as its head.
    norm = numpy.full(WIDTH, kind not in ("hybrid", "recurrent"), numpy.float32)
    weights = {"model.norm": norm, "model.embed_tokens": matrix(WORDS, WIDTH, 1 if kind == "hybrid" else 8)}
    if kind != "hybrid":
        weights["lm_head"] = matrix(WORDS, WIDTH, 3)
    for layer in range(LAYERS):
        own = {"input_layernorm": norm, "post_attention_layernorm": norm, "self_attn.o_proj": matrix(WIDTH, HEADS * HEAD, 4)}
        own |= {f"mlp.{name}_proj": matrix(WIDTH, WIDTH) for name in ("gate", "up", "down")}
        if kind == "mla":
            own |= {"self_attn.q_proj": matrix(HEADS * (HEAD + ROTARY), WIDTH, 1.3),
                    "self_attn.kv_a_proj_with_mqa": matrix(LATENT + ROTARY, WIDTH, 1.3),
                    "self_attn.kv_a_layernorm": numpy.ones(LATENT, numpy.float32),
                    "self_attn.kv_b_proj": matrix(HEADS * 2 * HEAD, LATENT, 1.3)}
        else:
            own |= {f"self_attn.{name}_proj": matrix(HEADS * HEAD, WIDTH, 1.3) for name in "qkv"}
        if kind == "hybrid":
            own |= {"pre_feedforward_layernorm": norm, "post_feedforward_layernorm": norm}
        if kind == "recurrent" and layer == 0:
            state = STATE_HEADS * STATE_HEAD
            own = {name: value for name, value in own.items() if not name.startswith("self_attn")}
            own |= {"linear_attn.in_proj_qkvz": matrix(4 * state, WIDTH), "linear_attn.in_proj_ba": matrix(2 * STATE_HEADS, WIDTH),
                    "linear_attn.conv1d": matrix(3 * state, CONVOLUTION)[:, None], "linear_attn.out_proj": matrix(WIDTH, state, 4),
                    "linear_attn.norm": numpy.ones(STATE_HEAD, numpy.float32),
                    # The state decays slowly.
                    "linear_attn.A_log": numpy.full(STATE_HEADS, -6, numpy.float32),
                    "linear_attn.dt_bias": numpy.zeros(STATE_HEADS, numpy.float32)}
        elif kind == "recurrent":
            # Each head of the query has a gate.
            own |= {"self_attn.q_proj": matrix(2 * HEADS * HEAD, WIDTH, 1.3)}
            own |= {f"self_attn.{name}_norm": numpy.full(HEAD, 0.3, numpy.float32) for name in "qk"}
        weights |= {f"model.layers.{layer}.{name}": value for name, value in own.items()}
    weights = {name if name.endswith(("A_log", "dt_bias")) else f"{name}.weight": value for name, value in weights.items()}
    return weights | (images.weights(matrix, LAYERS) if kind == "vision" else {})


def generate(parent: str, kind: str, seed: int = 0) -> str:
    """Writes a model of one of the kinds in CONFIGS, unless it is there, and returns its directory."""
    from safetensors.numpy import save_file
    from tokenizers import Tokenizer, models, pre_tokenizers

    directory = os.path.join(parent, f"{kind}-{seed}")
    if os.path.exists(directory):
        return directory
    os.mkdir(directory)
    save_file(_weights(kind, seed), f"{directory}/model.safetensors", {"format": "pt"})
    special = images.SPECIAL_WORDS if kind == "vision" else []
    words = [*(f"w{number}" for number in range(WORDS - len(special))), *special]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.add_special_tokens(special)
    tokenizer.save(f"{directory}/tokenizer.json")
    tokenizer_config = {"tokenizer_class": "PreTrainedTokenizerFast", "unk_token": "w0", "bos_token": "w1", "eos_token": "w2"}
    files: dict[str, Any] = {"config.json": COMMON | CONFIGS[kind], "tokenizer_config.json": tokenizer_config}
    if kind == "vision":
        files["preprocessor_config.json"] = images.PREPROCESSOR
        tokenizer_config |= {"chat_template": images.TEXT, "pad_token": "w0"}
    for name, content in files.items():
        with open(f"{directory}/{name}", "w", encoding="ascii") as out:
            json.dump(content, out)
    return directory


def takes_images(directory: str) -> bool:
    return os.path.exists(f"{directory}/preprocessor_config.json")


def negate(directory: str, tensor: str, rows: slice) -> None:
    from safetensors.numpy import load_file, save_file

    weights = load_file(f"{directory}/model.safetensors")
    weights[tensor][rows] *= -1
    save_file(weights, f"{directory}/model.safetensors", {"format": "pt"})


def write_lora(directory: str, seed: int) -> str:
    """Writes a LoRA adapter for the attention of the dense model, and returns its directory."""
    import numpy
    from safetensors.numpy import save_file

    os.makedirs(directory, exist_ok=True)
    random, weights, targets = numpy.random.default_rng(seed), {}, ["q_proj", "k_proj", "v_proj"]
    for name in (f"base_model.model.model.layers.{layer}.self_attn.{target}" for layer in range(LAYERS) for target in targets):
        weights[f"{name}.lora_A.weight"] = (random.standard_normal((LORA_RANK, WIDTH)) / WIDTH**0.5).astype(numpy.float32)
        weights[f"{name}.lora_B.weight"] = (random.standard_normal((HEADS * HEAD, LORA_RANK)) / LORA_RANK**0.5).astype(numpy.float32)
    save_file(weights, f"{directory}/adapter_model.safetensors", {"format": "pt"})
    with open(f"{directory}/adapter_config.json", "w", encoding="ascii") as out:
        json.dump({"peft_type": "LORA", "r": LORA_RANK, "lora_alpha": LORA_RANK, "target_modules": targets}, out)
    return directory


def _config(directory: str) -> Any:
    with open(f"{directory}/config.json", encoding="utf-8") as file:
        return json.load(file)


def has_latents(directory: str) -> bool:
    """Whether the model has MLA, with which every rank holds the whole KV cache."""
    return "kv_lora_rank" in _config(directory)


def bytes_per_token(directory: str) -> int:
    """The size of a model's KV cache in float32."""
    config = _config(directory)
    if has_latents(directory):
        numbers = config["kv_lora_rank"] + config["qk_rope_head_dim"]
    else:
        numbers = 2 * config["num_key_value_heads"] * config.get("head_dim", config["hidden_size"] // config["num_attention_heads"])
    return 4 * numbers * config["num_hidden_layers"]
