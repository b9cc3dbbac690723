"""A real model answers a question about a long text twice: computed, and from the mount after a restart of vLLM."""

import json
from typing import Any

from engineslib import manual
from engineslib.servers import Answer
from engineslib.session import Session, assert_whole

TEXT_CHARACTERS = 7000
QUESTION = "What is this text about?"
ANSWER_TOKENS = 20
END_OF_TURN = "<|im_end|>"


def _call(session: Session, path: str, body: dict[str, object]) -> Any:
    with session.server.http.request(path, body) as response:
        return json.load(response)


def _answer(session: Session, title: str, prompt: list[int]) -> Answer:
    # A server's first request is slow for reasons of its own.
    session.server.ask(session.new_prompt(16))
    answer = session.server.ask(prompt, new_tokens=ANSWER_TOKENS)
    print(f"{title:17}first token after {answer.first_token_seconds:5.2f} s, "
          f"{answer.cached_tokens:4} of {len(prompt)} tokens from the mount", flush=True)
    return answer


def run(session: Session) -> None:
    print(f"vLLM on the CPU, with stand-ins for its kernels. The prompt is the start of LICENSE and {QUESTION!r}", flush=True)
    text = " ".join((manual.ROOT / "LICENSE").read_text(encoding="utf-8").split())[:TEXT_CHARACTERS]
    prompt = _call(session, "/tokenize", {"messages": [{"role": "user", "content": f"{text}\n\n{QUESTION}"}]})["tokens"]
    computed = _answer(session, "computed", prompt)
    session.tenant.new_values({})
    session.restart()
    loaded = _answer(session, "after a restart", prompt)
    assert_whole(loaded, len(prompt) - 64)
    assert loaded.agrees_with(computed), "the two answers differ"
    print("Both answers begin:", _call(session, "/detokenize", {"tokens": loaded.tokens})["prompt"].partition(END_OF_TURN)[0], flush=True)
