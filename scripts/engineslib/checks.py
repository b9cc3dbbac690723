"""The checks. Each begins with empty tiers, raises AssertionError if it fails, and otherwise returns what it saw."""

import concurrent.futures
import contextlib
import json
import os
import shutil
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from engineslib import changes, images, manual, models, tenant
from engineslib.chat_checks import chat
from engineslib.outage import boot, outage
from engineslib.process import free_port, until
from engineslib.router import Router
from engineslib.router_checks import indexer, routing
from engineslib.servers import Answer, Lmcache, Paused, Server, Vllm
from engineslib.session import BLOCK_TOKENS, TAIL_TOKENS, Session, assert_whole
from engineslib.setups import ADAPTERS_PAGE, CLIENTS_PAGE

# Eviction takes runs of a sixteenth of the keys. In a smaller store they are shorter than a prompt, and leave holes in all of them.
EVICT_PROMPTS = 64
# The adapters cut the manual's hour down to this.
RETAIN_SECONDS = int(os.environ.get("FENCEFS_TEST_RETAIN_SECONDS", "120"))
OTHER_WEIGHTS = "A start with other weights"
# The marker of the manual's command that derives REVISION from a local model.
SET_REVISION = "REVISION=$("
# `Session.new_prompt` never draws this token.
RETRAINED_TOKEN = 7


def damage(session: Session) -> str:
    """Values that are overwritten with zeros change the answer, so the other checks would notice wrong data."""
    prompt = session.new_prompt()
    values = session.store(prompt)
    assert_whole(session.ask_from_disk(prompt))
    # Of a sliding window or a recurrent layer, only the last blocks are loaded. So try one value after another.
    for number, (path, size) in enumerate(sorted(values.items()), 1):
        with open(path, "wb") as value:
            value.write(bytes(size))
        session.server.empty_memory_tiers()
        if not session.server.ask(prompt).agrees_with(session.expected[prompt]):
            return f"noticed with {number} of {len(values)} values damaged"
        assert session.setup.model in ("hybrid", "recurrent"), "a damaged value did not change the answer"
    raise AssertionError("damaged values did not change the answer")


def evict(session: Session) -> str:
    """The quota holds half of the prompts in use. Answers are right, and what stays on the disk is of use."""
    prompt_bytes = sum(session.store(session.new_prompt()).values())
    session.tenant.set_quota(prompt_bytes * EVICT_PROMPTS // 2)
    before = session.mount.status()["evicted_keys"]
    known = set(session.expected)
    load = session.serve_during([lambda: None], EVICT_PROMPTS)
    held = sum(session.tenant.settled_values().values()) * BLOCK_TOKENS // prompt_bytes
    evicted = session.mount.status()["evicted_keys"] - before
    assert evicted, "nothing was evicted"
    # With room for all, what one prompt stores again evicts nothing of the next.
    session.tenant.set_quota(tenant.SIZE)
    session.server.empty_memory_tiers()
    usable = 0
    for prompt in session.expected.keys() - known:
        session.server.make_room()
        usable += session.ask(prompt).cached_tokens
    assert usable >= held / 2, f"the engine can use only {usable} of the {held} tokens on the disk"
    return f"{load}; {evicted} evictions; {usable} of the {held} tokens on the disk are usable"


def remove(session: Session) -> str:
    """remove-all, three times under load. Afterwards nothing is cached, and the disk tier works."""
    load = session.serve_during([session.tenant.remove_all] * 3)
    session.reset()
    session.compute(load.prompts[0])
    session.assert_disk_tier_works()
    return str(load)


def kill(session: Session) -> str:
    """The daemon is killed, three times under load. What was stored before is still served."""
    prompt = session.new_prompt()
    session.store(prompt)
    load = session.serve_during([session.mount.kill_daemon] * 3)
    assert_whole(session.ask_from_disk(prompt))
    session.assert_disk_tier_works()
    return str(load)


def freeze(session: Session) -> str:
    """The daemon stops answering. An adapter serves without it; an engine's own backend may wait for it."""
    prompt = session.new_prompt()
    session.store(prompt)
    session.server.empty_memory_tiers()
    daemon = session.mount.daemon()
    with ThreadPoolExecutor(1) as thread:
        os.kill(daemon, signal.SIGSTOP)
        try:
            answers = [thread.submit(session.ask, prompt), *(thread.submit(session.compute, session.new_prompt()) for _ in range(3))]
            waiting = concurrent.futures.wait(answers, 90 if session.setup.is_adapter else 4).not_done
        finally:
            os.kill(daemon, signal.SIGCONT)
    seconds = [answer.result().first_token_seconds for answer in answers]
    assert not (waiting and session.setup.is_adapter), f"{len(waiting)} requests waited for the daemon"
    # An adapter needs a moment to see that the daemon is back.
    assert until(lambda: _passes(session.assert_disk_tier_works), 30), "the disk tier does not work again"
    return "requests waited for the daemon" if waiting else f"first tokens after {', '.join(f'{each:.1f}' for each in seconds)} s"


def _passes(check: Callable[[], None]) -> bool:
    try:
        check()
    except AssertionError:
        return False
    return True


def events(session: Session) -> str:
    """A router's blocks equal the store's after stores, a killed daemon, evictions and remove-all."""
    server = session.server
    with contextlib.closing(Router(server)) as router:
        # A subscriber misses what is sent before it is connected.
        assert until(lambda: session.compute(session.new_prompt(72)) and router.has_heard(), 30), "the engine sends no events"
        session.reset()
        values = session.store(session.new_prompt())

        def believed() -> int:
            server.publish_events()
            # LMCache sends no events for its disk tier, but counts it.
            return server.disk_bytes() // max(values.values()) if isinstance(server, Lmcache) else router.count_blocks()

        def store_more() -> None:
            for _ in range(4):
                session.compute(session.new_prompt())

        counts = []
        for name, step in {"stores": store_more, "a killed daemon": session.mount.kill_daemon,
                           "a lower quota": lambda: session.tenant.set_quota(3 * sum(values.values())),
                           "evictions": store_more, "remove-all": session.tenant.remove_all}.items():
            step()
            session.tenant.settled_values()
            assert until(lambda: believed() == len(session.tenant.values()), 30, 0.3), (
                f"after {name} the store has {len(session.tenant.values())} blocks and the router {believed()}")
            counts.append(f"{believed()} after {name}")
    return f"both have {', '.join(counts)}"


def system_prompt(session: Session) -> str:
    """Every request has one system prompt. After the store has turned over and the engine has restarted, it comes from the disk."""
    system = session.new_prompt(BLOCK_TOKENS)
    values = session.store(system + session.new_prompt(TAIL_TOKENS))
    session.tenant.set_quota(6 * sum(values.values()))
    # Each request adds half as much as the system prompt: three times the quota in all.
    for number in range(36):
        # The adapters report a key's use at most once a second, so the store must not turn over as fast.
        time.sleep(0.2)
        answer = session.server.ask(system + session.new_prompt(BLOCK_TOKENS // 2 + TAIL_TOKENS), new_tokens=1)
        assert answer.cached_tokens >= BLOCK_TOKENS, "the engine's memory lost the system prompt"
        assert all(map(os.path.exists, values)), f"the system prompt was evicted at request {number}"
    session.tenant.settled_values()
    prompt = system + session.new_prompt(TAIL_TOKENS)
    answer = session.restart().ask(prompt)
    assert answer.agrees_with(session.compute(prompt, salt="uncached")), "wrong answer"
    assert_whole(answer)
    return f"{answer.cached_tokens} of {len(system)} tokens from the disk"


def retain(session: Session) -> str:
    """A prompt with the manual's hint outlasts three times the quota, a restart and a killed daemon, and goes after its time."""
    session.stop()
    server = session.start(adapter={"max_retain_seconds": RETAIN_SECONDS})
    hint = manual.retention_hint(ADAPTERS_PAGE, server.COLUMN)
    # The first half of the kept prompt is stored by an earlier request, and then comes from the engine's memory.
    start = session.new_prompt(BLOCK_TOKENS)
    kept, plain = start + session.new_prompt(), session.new_prompt()
    session.compute(kept, salt="uncached")
    session.tenant.new_values({})
    session.reset()
    size = sum(session.store(start + session.new_prompt(TAIL_TOKENS)).values())
    session.tenant.set_quota(8 * size)
    server.hints, before = hint, session.tenant.values()
    assert session.ask(kept).cached_tokens >= BLOCK_TOKENS, "the engine's memory lost the start of the prompt"
    values, deadline = before | session.tenant.new_values(before), time.monotonic() + RETAIN_SECONDS
    server.hints = json.loads(json.dumps(hint).replace("3600", '"an hour"'))
    session.store(plain)
    server.hints = {}
    for _ in range(24):
        session.store(session.new_prompt())
    lost = values.keys() - session.tenant.values().keys()
    assert not lost, f"{len(lost)} of the prompt's {len(values)} values were evicted"
    session.restart()
    session.mount.kill_daemon()
    answer = session.ask(kept)
    assert time.monotonic() < deadline - 5, f"the machine is too slow for a retention of {RETAIN_SECONDS} s"
    assert_whole(answer, 2 * BLOCK_TOKENS)
    assert not session.ask(plain).cached_tokens, "the prompt with a malformed hint was kept"
    evict_all = ("evict", session.mount.mountpoint, "0")
    session.mount.fencefs(*evict_all)
    assert session.tenant.values().keys() >= values.keys(), "a retained value was evicted"
    assert until(lambda: not session.mount.status()["pinned_bytes"], RETAIN_SECONDS + 5, 1), "the retention does not end"
    assert session.tenant.values().keys() >= values.keys(), "the end of the retention has deleted a value"
    session.mount.fencefs(*evict_all)
    assert not session.tenant.values(), "the values cannot be evicted after their time"
    return f"{answer.cached_tokens} of {len(kept)} tokens from {len(values)} retained values, and none of the other prompt"


def share(session: Session) -> str:
    """A second engine on the tenant loads what the first has stored, and both store the same prompts at once."""
    prompt = session.new_prompt()
    session.store(prompt)
    second = session.start()
    assert_whole(session.ask(prompt, second))
    prompts = [session.new_prompt() for _ in range(4)]
    with ThreadPoolExecutor(1) as thread:
        for prompt in prompts:
            other = thread.submit(second.ask, prompt)
            # The slower engine may find blocks of the faster one.
            answers = sorted([session.server.ask(prompt), other.result()], key=lambda answer: answer.cached_tokens)
            assert answers[0].agrees_with(answers[1]), f"the engines disagree: {answers}"
            session.expected[prompt] = answers[0]
    session.tenant.settled_values()
    second.empty_memory_tiers()
    for prompt in prompts:
        assert_whole(session.ask(prompt, second))
    session.stop(keep=1)
    return f"{len(prompts) + 1} prompts whole"


def restart(session: Session) -> str:
    """After a restart of the engine, a prompt comes from the disk."""
    prompt = session.new_prompt()
    values = session.store(prompt)
    session.restart()
    answer = session.ask(prompt)
    assert_whole(answer)
    return f"{answer.cached_tokens} of {len(prompt)} tokens from {len(values)} values"


def weights(session: Session) -> str:
    """The manual's steps for new weights, with a request after each step, and a restart with the first weights. No answer is wrong."""
    start, server = session.new_prompt(BLOCK_TOKENS), session.server
    prompt = start + session.new_prompt(BLOCK_TOKENS + TAIL_TOKENS)
    old = server.ask(prompt, salt="old")
    session.store(start + session.new_prompt(TAIL_TOKENS))

    def request() -> None:
        # A paused vLLM refuses requests. SGLang queues them.
        with contextlib.suppress(Paused):
            server.ask(prompt)

    steps = manual.commands(CLIENTS_PAGE, server.NEW_WEIGHTS)
    variables = server.variables() | {"TENANT": session.tenant.name, "WEIGHTS": models.generate(session.plan.scratch, "dense", seed=1)}
    with ThreadPoolExecutor(len(steps)) as threads:
        requests = []
        try:
            for step in steps:
                session.shell(step, variables)
                requests.append(threads.submit(request))
                concurrent.futures.wait(requests[-1:], 0.5)
        except AssertionError:
            # Queued requests would wait for ever.
            session.stop()
            raise
    for each in requests:
        each.result()
    assert not session.compute(prompt, salt="new").agrees_with(old), "the weights did not change"
    session.ask(prompt)
    session.tenant.settled_values()
    assert_whole(session.ask_from_disk(prompt), 2 * BLOCK_TOKENS)
    session.stop()
    # The manual says that the adapters for vLLM and SGLang need no further step.
    if not session.setup.is_adapter or isinstance(server, Lmcache):
        for step in manual.commands(CLIENTS_PAGE, OTHER_WEIGHTS):
            session.shell(step, variables)
    session.expected[prompt] = old
    session.ask(prompt)
    return f"{len(steps)} steps; right answers from memory, from the disk, and after a restart"


def one_row(session: Session) -> str:
    """One token is trained again: one row of one tensor changes at the same path. The same recipe then gives the right answer."""
    model = os.path.join(session.plan.scratch, changes.MODEL)
    shutil.copytree(session.model, model, dirs_exist_ok=True)
    set_revision = manual.command(CLIENTS_PAGE, SET_REVISION).replace("MODEL", model)

    def start() -> Server:
        session.stop()
        return session.start(model=model, revision=session.shell(f'{set_revision}; printf %s "$REVISION"'))

    # The token is only in the stored blocks, so the old blocks would give exactly the old answer.
    blocks = tuple(token if place % 8 else RETRAINED_TOKEN for place, token in enumerate(session.new_prompt(BLOCK_TOKENS)))
    prompt = blocks + session.new_prompt(TAIL_TOKENS)
    start()
    session.store(prompt)
    start()
    old = session.ask(prompt)
    assert_whole(old)
    models.negate(model, "model.embed_tokens.weight", slice(RETRAINED_TOKEN, RETRAINED_TOKEN + 1))
    answer = start().ask(prompt)
    # The example connector ignores salts.
    session.reset()
    right = session.compute(prompt)
    session.stop()
    assert not right.agrees_with(old), "the row does not change the answer"
    assert answer.agrees_with(right), f"wrong answer, with {answer.cached_tokens} tokens loaded: {answer}, but without a cache {right}"
    return f"{old.cached_tokens} tokens from the disk with the old row, and {answer.cached_tokens} and the right answer with the new one"


def names(session: Session) -> str:
    """Each change in the manual's table "Names" has the effect that its cell promises."""
    promised, cells = changes.promised(session.setup.server.COLUMN), changes.observe(session)
    wrong = [f"{name}: {cell}, but the manual says {promised[name]}" for name, cell in cells.items() if cell != promised[name]]
    assert not wrong, "; ".join(wrong)
    return f"{len(cells)} changes, each as the manual says"


def lora(session: Session) -> str:
    """Two LoRA adapters and the base model share no blocks, and each finds its own after a restart. LMCache is given a salt for each."""
    prompt, users = session.new_prompt(), [*session.server.loras, None]

    def ask(user: str | None, salt: str | None = None) -> Answer:
        session.server.lora = user
        return session.server.ask(prompt, salt or (user if isinstance(session.server, Lmcache) else None))

    computed = {}
    for user in users:
        before = session.tenant.values()
        computed[user] = ask(user)
        assert not computed[user].cached_tokens, f"{user or 'the base model'} got the blocks of another"
        session.tenant.new_values(before)
    session.restart()
    for user in users:
        answer = ask(user)
        assert_whole(answer)
        # Sums in float16 differ too much for `agrees_with`.
        nearest = min(users, key=lambda other: abs(sum(answer.logprobs) - sum(computed[other].logprobs)))
        assert answer.tokens == computed[user].tokens and nearest == user, f"wrong answer: {answer}, but without a cache {computed[user]}"
    if type(session.server) is Vllm:
        # The engine still has the first weights, and must not store their blocks under the name of the files.
        prompt = session.new_prompt()
        models.write_lora(session.loras[0], seed=7)
        ask(users[0])
        session.tenant.settled_values()
        session.restart()
        assert not ask(users[0]).cached_tokens, "an adapter that was trained again under the running engine got the old one's blocks"
    return f"{len(users)} sets of blocks apart, and whole after a restart"


def _ask_after_change(session: Session, first: dict[str, Any], second: dict[str, Any], must_miss: bool = True) -> str:
    """Stores a prompt with one server, and asks a server with other options, whose values have the same length."""
    prompt = session.new_prompt()
    session.stop()
    session.start((), **first)
    values = session.store(prompt)
    session.stop()
    answer = session.start((), **second).ask(prompt)
    is_right = answer.agrees_with(session.compute(prompt, salt="uncached"))
    session.stop()
    assert is_right, f"wrong answer, with {answer.cached_tokens} tokens loaded"
    assert not (must_miss and answer.cached_tokens), f"{answer.cached_tokens} tokens were loaded"
    return f"{answer.cached_tokens} tokens were loaded from {len(values)} values, and the answer is right"


def dtype(session: Session) -> str:
    """What was stored in bfloat16 is a miss in float16."""
    return _ask_after_change(session, {"dtype": "bfloat16"}, {"dtype": "float16"})


def layout(session: Session) -> str:
    """What was stored in one memory layout is a miss in another. LMCache converts it, so there it may be a hit."""
    return _ask_after_change(session, {}, {"has_other_layout": True}, must_miss=session.setup.server is not Lmcache)


def pixels(session: Session) -> str:
    """What was stored for an image is a miss under a lower `max_pixels`."""
    return _ask_after_change(session, {}, {"max_pixels": images.FEWER_PIXELS})


def read_once(session: Session) -> str:
    """With MLA, the drive delivers a prompt once, although every rank loads it."""
    session.stop()
    with tenant.on_own_drive(session.plan.binary, session.plan.scratch, "cache") as own, contextlib.ExitStack() as stack:
        stack.callback(session.stop)
        session.start([own])
        prompt = session.new_prompt(2 * BLOCK_TOKENS + TAIL_TOKENS)
        session.compute(prompt)
        own.new_values({})
        size = 2 * BLOCK_TOKENS * models.bytes_per_token(session.model)
        session.server.empty_memory_tiers()
        times = tenant.bytes_read_cold(own, lambda: assert_whole(session.ask(prompt), 2 * BLOCK_TOKENS)) / size
    assert 0.9 < times < 1.3, f"the drive read {times:.2f} times the prompt's bytes"
    return f"{session.setup.ranks} ranks loaded a prompt of {size} bytes, and the drive read {times:.2f} times as much"


def hosts(session: Session) -> str:
    """SGLang has a rank on each of two hosts. Each host's mount gets the pages, and a router hears when one host loses them."""
    session.stop()
    with contextlib.ExitStack() as stack:
        mounts = [stack.enter_context(tenant.on_own_drive(session.plan.binary, session.plan.scratch, "cache")) for _ in range(2)]
        stack.callback(session.stop)

        def start() -> None:
            session.stop()
            # SGLang also takes ports above this one.
            address = f"127.0.0.1:{free_port() + 3000}"
            for host, own in enumerate(mounts):
                session.launch([own], words=("--nnodes", len(mounts), "--node-rank", host, "--dist-init-addr", address))
            session.server.http.wait_until_ready()

        start()
        prompt = session.new_prompt()
        session.compute(prompt)
        counts = [len(own.new_values({})) for own in mounts]
        start()
        router = stack.enter_context(contextlib.closing(Router(session.server)))
        assert until(lambda: session.compute(session.new_prompt(72)) and router.has_heard(), 30), "the engine sends no events"
        answer = session.ask(prompt)
        assert_whole(answer)
        assert until(lambda: router.count_blocks() >= counts[0], 30), "the router has not heard of the pages"
        mounts[1].remove_all()
        assert until(lambda: router.count_blocks() == 0, 30), "the router has not heard that the second host has lost the pages"
        assert not session.ask_from_disk(prompt).cached_tokens, "the engine used pages that one host lacks"
        mounts[1].new_values({})
        assert_whole(session.ask_from_disk(prompt))
    return f"{' and '.join(map(str, counts))} values on the hosts; {answer.cached_tokens} tokens from them after a restart"


def drive(session: Session) -> str:
    """One of three drives dies under load. No request fails, and new prompts are served whole."""
    session.stop()
    with contextlib.ExitStack() as stack:
        drives = [stack.enter_context(tenant.on_own_drive(session.plan.binary, session.plan.scratch, "cache")) for _ in range(3)]
        stack.callback(session.stop)
        session.start(drives)

        def fail() -> None:
            assert drives[0].values(), "the drive was not in use"
            tenant.fail_drive(drives[0])

        def leave_only_disk() -> None:
            for each in drives[1:]:
                each.settled_values()
            session.server.empty_memory_tiers()

        load = session.serve_during([fail, lambda: None])
        # LMCache drops a store that finds its memory tier full, and evicts only once a second. The empty tier holds 8 prompts.
        leave_only_disk()
        prompts = [session.new_prompt() for _ in range(6)]
        for prompt in prompts:
            session.compute(prompt)
        leave_only_disk()
        whole = sum(session.ask(prompt).cached_tokens >= BLOCK_TOKENS for prompt in prompts)
    assert whole == len(prompts), f"only {whole} of {len(prompts)} new prompts were served whole"
    return f"{load}; {whole} of {len(prompts)} new prompts whole"


def no_drive(session: Session) -> str:
    """The server starts on a mount without its drive, and answers rightly. With the drive back, it stores without a restart."""
    prompts = [session.new_prompt() for _ in range(4)]
    for prompt in prompts:
        session.compute(prompt)
    session.stop()
    with tenant.without_drive(session.mount, "--max-wait=1s") as bring_drive, contextlib.ExitStack() as stack:
        stack.callback(session.stop)
        session.prepare_tenants()
        cached = [session.ask_from_disk(prompt).cached_tokens for prompt in prompts * 2]
        assert not any(cached), f"tokens were cached without a drive: {cached}"
        bring_drive()
        assert until(lambda: _passes(session.assert_disk_tier_works), 90), "the disk tier does not work with the drive"
    return f"{len(cached)} right answers without the drive, and a whole prompt from it afterwards"


# In this order: those that share one running server come first.
CHECKS: dict[str, Callable[[Session], str]] = {
    check.__name__.replace("_", "-"): check
    for check in (damage, evict, remove, kill, freeze, events, indexer, routing, share, system_prompt, restart, retain, chat, weights,
                  one_row, names, lora, dtype, layout, pixels, read_once, hosts, drive, no_drive, boot, outage)
}
