"""Keeps the KV cache of a long prompt on fencefs, with a real model on the CPU.

    pip install torch 'transformers>=5.27.1' ./client
    python client/examples/prompt_cache.py /mnt/cache/demo

One process computes the prompt and puts its cache. A second loads it. A third clears the tenant, and so must compute again.
All three must generate the same tokens. Everything in the tenant is removed.
"""

import argparse
import hashlib
import json
import subprocess
import sys
import time
from typing import Any

import fencefs

BLOCK_TOKENS = 64
NEW_TOKENS = 16


def block_keys(tokens: list[int]) -> list[str]:
    """A key for each whole block, hashed from all tokens up to its end. The last token is left to compute the first output."""
    digest, keys = hashlib.sha256(), []
    for end in range(BLOCK_TOKENS, len(tokens), BLOCK_TOKENS):
        digest.update(str(tokens[end - BLOCK_TOKENS : end]).encode())
        keys.append(digest.hexdigest())
    return keys


def serve(args: argparse.Namespace) -> dict[str, Any]:
    """Answers the prompt as an engine would: loads the blocks that are cached, computes the rest, and puts what is new."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer, DynamicCache

    torch.set_grad_enabled(False)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    text = "".join(f"Entry {number}: the keeper of lighthouse {number % 7} saw {number * 3 % 11} ships. " for number in range(args.tokens))
    tokens = tokenizer(text[: 8 * args.tokens]).input_ids[: args.tokens]
    keys = block_keys(tokens)

    # A warm-up, which also tells the shape of a block: layers, K and V, batch, heads, tokens, head size.
    model(torch.tensor([tokens[:2]]), cache=(warm_up := DynamicCache()))
    layers = warm_up.layers
    _, heads, _, head_size = layers[0].keys.shape
    pool = torch.zeros(len(keys), len(layers), 2, 1, heads, BLOCK_TOKENS, head_size)
    blocks = list(pool.numpy())

    with fencefs.Cache(args.directory, namespace=args.model) as cache:
        if args.step == "clear":
            cache.clear()
        start = time.perf_counter()
        hits = [*cache.get(keys, blocks), False].index(False)
        past = DynamicCache()
        for index in range(len(layers) if hits else 0):
            key_states, value_states = torch.cat(list(pool[:hits, index]), dim=-2)
            past.update(key_states, value_states, index)

        def next_token(new: list[int]) -> int:
            return int(model(torch.tensor([new]), cache=past, logits_to_keep=1).logits[0, -1].argmax())

        output = [next_token(tokens[hits * BLOCK_TOKENS :])]
        seconds = time.perf_counter() - start
        while len(output) < NEW_TOKENS:
            output.append(next_token(output[-1:]))

        for index, layer in enumerate(past.layers):
            for block in range(hits, len(keys)):
                span = slice(block * BLOCK_TOKENS, (block + 1) * BLOCK_TOKENS)
                pool[block, index] = torch.stack([layer.keys[:, :, span], layer.values[:, :, span]])
        stored = sum(cache.add(keys[hits:], blocks[hits:]))
    return {"loaded": hits, "stored": stored, "seconds": seconds, "tokens": output, "text": tokenizer.decode(output)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", help="an empty tenant's directory on a fencefs mount")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--tokens", type=int, default=2049, help="the length of the prompt")
    parser.add_argument("--step", choices=["store", "load", "clear"], help="run only this process, and print JSON")
    args = parser.parse_args()
    if args.step:
        print(json.dumps(serve(args)))
        return
    answers = []
    for step, label in [("store", "first process"), ("load", "second process"), ("clear", "after clear()")]:
        output = subprocess.run([sys.executable, *sys.argv, "--step", step], check=True, stdout=subprocess.PIPE).stdout
        answers.append(answer := json.loads(output))
        print(f"{label:15} first token after {answer['seconds']:6.3f} s; "
              f"{answer['loaded']:3} blocks loaded, {answer['stored']:3} stored; {answer['text']!r}", flush=True)
    if any(answer["tokens"] != answers[0]["tokens"] for answer in answers):
        sys.exit("the processes generated different tokens")
    if not answers[1]["loaded"] or answers[2]["loaded"]:
        sys.exit("the second process must load the prompt, and the third must not")


if __name__ == "__main__":
    main()
