"""The checks with a real router. The engines have the settings of the manual's table for routers."""

import contextlib
import itertools
import os
import random
from collections.abc import Callable

from engineslib import dynamo, tenant
from engineslib.dynamo import BLOCK
from engineslib.process import until
from engineslib.router import Router
from engineslib.servers import Server
from engineslib.session import TAIL_TOKENS, Prompt, Session

# SGLang loads no fewer than four pages.
PROMPT_BLOCKS = 5
ROUTED_PROMPTS = 100


def _wait_until_heard(session: Session, server: Server, is_known: Callable[[Prompt], object]) -> None:
    """A subscriber misses what is sent before it is connected."""
    def is_heard() -> bool:
        probe = session.new_prompt(BLOCK + TAIL_TOKENS)
        server.ask(probe)
        return until(lambda: is_known(probe), 1)

    assert until(is_heard, 60), "Dynamo hears no events"


def _push_out_of_memory(session: Session, server: Server) -> None:
    """A reset would make a router forget the disk too."""
    for _ in range(8):
        server.ask(session.new_prompt(), new_tokens=2)


def _store_by_block(session: Session, prompt: Prompt) -> list[str]:
    """Returns the prompt's files in order."""
    def store(blocks: int) -> str:
        before = session.tenant.values().keys()
        session.server.ask(prompt[: blocks * BLOCK + TAIL_TOKENS])
        assert until(lambda: session.tenant.values().keys() - before, 30), "the engine stored nothing"
        (path,) = session.tenant.values().keys() - before
        return path

    return [store(blocks) for blocks in range(1, PROMPT_BLOCKS + 1)]


def indexer(session: Session) -> str:
    """Dynamo's indexer agrees with the mount on each prompt after stores, a reset, evictions, a killed daemon and remove-all."""
    server = session.server
    with dynamo.started("indexer", session.log) as service, contextlib.closing(Router(server)) as counter:
        index = dynamo.Indexer(service, server)
        _wait_until_heard(session, server, lambda probe: index.tokens(probe, "cpu"))
        session.tenant.settled_values()
        prompts = [session.new_prompt(PROMPT_BLOCKS * BLOCK + TAIL_TOKENS) for _ in range(4)]
        files = [_store_by_block(session, prompt) for prompt in prompts]
        seen = []

        def on_disk() -> list[int]:
            return [BLOCK * len(list(itertools.takewhile(os.path.exists, paths))) for paths in files]

        def believed(tier: str) -> list[int]:
            server.publish_events()
            return [index.tokens(prompt, tier) for prompt in prompts]

        def compare(step: str) -> None:
            assert until(lambda: not any(believed("cpu")), 30, 0.3), f"after {step} the prompts are still in memory"
            assert until(lambda: believed("disk") == on_disk(), 30, 0.3), (
                f"after {step} the mount has {on_disk()} tokens and the indexer {believed('disk')}")
            # This fails if a block was announced twice.
            counter.count_blocks()
            seen.append(f"{sum(on_disk())} after {step}")

        def evict_some() -> None:
            before = on_disk()
            while on_disk() == before:
                session.tenant.set_quota(sum(session.tenant.values().values()) * 9 // 10)
                session.tenant.settled_values()

        _push_out_of_memory(session, server)
        compare("stores")
        server.empty_memory_tiers()
        assert until(lambda: not any(believed("disk")), 30, 0.3), "the indexer has not heard of the reset"
        for prompt in prompts:
            server.ask(prompt)
        _push_out_of_memory(session, server)
        compare("a reset and loads")
        evict_some()
        compare("evictions")
        # An unlink has no event, as the last evictions before a crash may have none.
        os.unlink(files[on_disk().index(max(on_disk()))][1])
        session.mount.kill_daemon()
        compare("a killed daemon")
        assert any(on_disk()), "nothing is left for the removal"
        session.tenant.remove_all()
        compare("remove-all")
    return f"both have these tokens: {', '.join(seen)}"


def routing(session: Session) -> str:
    """Two engines have a mount each. Dynamo's selector sends at least 95 of 100 prompts that are only on a disk to the right one."""
    with tenant.on_own_drive(session.plan.binary, session.plan.scratch, "cache") as other, contextlib.ExitStack() as stack:
        stack.callback(session.stop, keep=1)
        servers = [session.server, session.start([other])]
        selector = dynamo.Selector(stack.enter_context(dynamo.started("select_service", session.log)), servers)
        for server in servers:
            _wait_until_heard(session, server, lambda probe: selector.select(probe)["overlap"]["cpu"])
        choices = random.Random(0)
        homes = {session.new_prompt(2 * BLOCK + TAIL_TOKENS): choices.randrange(len(servers)) for _ in range(ROUTED_PROMPTS)}
        for prompt, home in homes.items():
            session.expected[prompt] = servers[home].ask(prompt)
        for server in servers:
            _push_out_of_memory(session, server)
        assert until(lambda: not any(selector.select(prompt)["overlap"]["cpu"] for prompt in homes), 30), "prompts are still in memory"
        chosen = {prompt: selector.select(prompt)["worker_id"] for prompt in homes}
        right = sum(chosen[prompt] == home for prompt, home in homes.items())
        loaded = sum(session.ask(prompt, servers[worker]).cached_tokens >= 2 * BLOCK for prompt, worker in chosen.items())
    outcome = f"{right} of {ROUTED_PROMPTS} prompts went to the right engine, and {loaded} were loaded whole"
    assert min(right, loaded) >= 0.95 * ROUTED_PROMPTS, outcome
    return outcome
