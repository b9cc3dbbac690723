"""The check of retentions for a conversation."""

import json
import os
from collections.abc import Callable
from pathlib import Path

from engineslib import manual
from engineslib.servers import Sglang
from engineslib.session import Prompt, Session
from engineslib.setups import ADAPTERS_PAGE

TEMPLATE = "{% for message in messages %}{{ message['content'] }} {% endfor %}"
BLOCK = 64
# Shorter than what SGLang looks up on the disk.
TURN_TOKENS = 100
TURNS = 6
DEFAULT_SECONDS = 1000
MAX_SECONDS = 2000


def _chat(session: Session, prompt: Prompt, **members: object) -> tuple[int, int]:
    """Sends the prompt to the chat endpoint. Returns how many tokens were cached, and how many there are."""
    message = {"role": "user", "content": " ".join(f"w{token}" for token in prompt)}
    with session.server.http.request("/v1/chat/completions", {"messages": [message], "max_tokens": 1, **members}) as response:
        usage = json.load(response)["usage"]
    return (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0), usage["prompt_tokens"]


def _hinted(session: Session, prompt: Prompt) -> tuple[int, int]:
    """Like `_chat` with the manual's hint. A prompt that is sent again must get the same answer."""
    server = session.server
    server.hints = manual.retention_hint(ADAPTERS_PAGE, server.COLUMN)
    answer = server.ask(prompt)
    assert answer.agrees_with(session.expected.setdefault(prompt, answer)), "wrong answer"
    return answer.cached_tokens, len(prompt)


def _converse(session: Session, send: Callable[[Prompt], tuple[int, int]], seconds: int) -> int:
    session.reset()
    prompt = session.new_prompt(2 * TURN_TOKENS)
    send(prompt)
    for path in session.tenant.new_values({}):
        os.unlink(path)
    for _ in range(TURNS - 2):
        prompt += session.new_prompt(TURN_TOKENS)
        before = session.tenant.values()
        send(prompt)
        session.tenant.new_values(before)
    session.mount.fencefs("evict", session.mount.mountpoint, "0")
    times = [int(os.getxattr(path, "user.fencefs.retain")) for path in session.tenant.values()]
    assert all(seconds - 300 < each <= seconds for each in times), f"the blocks are retained for {times} s, and not for {seconds}"
    session.server.empty_memory_tiers()
    cached, tokens = send(prompt)
    # The last token is always computed.
    assert cached >= (tokens - 1) // BLOCK * BLOCK, f"only {cached} of {tokens} tokens came from the disk"
    session.tenant.settled_values()
    return cached


def chat(session: Session) -> str:
    """A retained chat loads whole, although it grew in short turns and its start was only in the engine's memory."""
    template = Path(session.plan.scratch, "chat.jinja")
    template.write_text(TEMPLATE, encoding="ascii")
    is_sglang = session.setup.server is Sglang
    session.stop()
    session.start(adapter={"max_retain_seconds": MAX_SECONDS, "default_retain_seconds": DEFAULT_SECONDS},
                  words=("--chat-template", template, *["--enable-cache-report"] * is_sglang))
    # This request has no whole block.
    _chat(session, session.new_prompt(3))
    loaded = {"the default": _converse(session, lambda prompt: _chat(session, prompt), DEFAULT_SECONDS),
              "the hint": _converse(session, lambda prompt: _hinted(session, prompt), MAX_SECONDS)}
    if not is_sglang:
        loaded["OpenAI's member"] = _converse(session, lambda prompt: _chat(session, prompt, prompt_cache_retention="24h"), MAX_SECONDS)
    session.stop()
    return ", ".join(f"{tokens} tokens loaded with {way}" for way, tokens in loaded.items())
