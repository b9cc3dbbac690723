"""One setup at work: its mount, its servers, and the requests that several checks send."""

import contextlib
import dataclasses
import itertools
import os
import random
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from clientslib.mount import ENGINE_OPTIONS, Mount

from engineslib import manual, models
from engineslib.plan import Plan
from engineslib.process import until
from engineslib.servers import Answer, Options, Server
from engineslib.setups import Setup
from engineslib.tenant import SIZE, Tenant

Prompt = tuple[int, ...]
# The whole blocks of a prompt: 8 of vLLM and SGLang, 2 of LMCache. A few more tokens follow, which are always computed.
BLOCK_TOKENS, TAIL_TOKENS = 512, 8
# The prompts that the clients repeat. They are more than the memory tiers hold.
REPEATED_PROMPTS = 10
CLIENTS = 3
REQUESTS_BETWEEN_FAULTS = 8


class Session:
    def __init__(self, plan: Plan, name: str, setup: Setup, mount: Mount) -> None:
        self.plan, self.setup, self.mount = plan, setup, mount
        self.model = plan.demo_model or models.generate(plan.scratch, setup.model)
        self.loras = tuple(models.write_lora(f"{plan.scratch}/{name}-{seed}", seed) for seed in range(setup.loras))
        self.log = os.path.join(plan.logs, f"{name}.log")
        with open(self.log, "w", encoding="utf-8"):
            pass
        self.command = manual.command(setup.page, setup.marker)
        self.tenant = self.prepare_tenants()
        self.servers: list[Server] = []
        self.seeds = itertools.count()
        # The answers that were computed without a cache.
        self.expected: dict[Prompt, Answer] = {}

    def prepare_tenants(self) -> Tenant:
        """Makes the tenants of the server's command as the manual does, and returns the first."""
        first, *_ = [Tenant(self.mount, tenant) for tenant in manual.tenants(self.command)]
        if self.setup.preparation:
            self.shell(manual.command(self.setup.page, self.setup.preparation))
        return first

    def shell(self, command: str, variables: Mapping[str, str] | None = None) -> str:
        """Runs a command of the manual, and returns its output."""
        script = 'fencefs() { "$0" "$@"; }; ' + command.replace(manual.MOUNTPOINT, self.mount.mountpoint)
        done = subprocess.run(["bash", "-c", script, self.plan.binary], env={**os.environ, "no_proxy": "*", **(variables or {})},
                              capture_output=True, text=True, timeout=300, check=False)
        assert done.returncode == 0, f"{command}: {done.stdout} {done.stderr}"
        return done.stdout

    def start(self, drives: Sequence[Tenant] = (), model: str | None = None, **options: Any) -> Server:
        """Starts one more server, and waits for it. `options` are those of `launch`."""
        server = self.launch(drives, model, **options)
        for process in server.processes:
            process.wait_until_ready()
        return server

    def launch(self, drives: Sequence[Tenant], model: str | None = None, adapter: Mapping[str, object] | None = None,
               revision: str = manual.REVISION, **options: Any) -> Server:
        """`adapter` has options of the adapter, and `options` are those of `Options`."""
        command = manual.Command.parse(self.command.replace(manual.MOUNTPOINT, self.mount.mountpoint), revision)
        for member, values in self.setup.json.items():
            command.update_json(member, values)
        if drives:
            command.update_json("path", {"path": [drive.directory for drive in drives]})
        command.update_json("path", adapter or {})
        options.setdefault("loras", self.loras)
        server = self.setup.server(command, model or self.model, Options(ranks=self.setup.ranks, **options), self.log)
        self.servers.append(server)
        return server

    @property
    def server(self) -> Server:
        """The first server, which is started if none runs."""
        return self.servers[0] if self.servers else self.start()

    def stop(self, keep: int = 0) -> None:
        """Kills all but the first `keep` servers."""
        while len(self.servers) > keep:
            for process in self.servers.pop().processes:
                process.kill()

    def restart(self) -> Server:
        assert all(process.terminate() for process in reversed(self.server.processes)), "SIGTERM does not end the server"
        self.stop()
        return self.start()

    def reset(self) -> None:
        """Empties every tier."""
        if self.servers:
            self.server.empty_memory_tiers()
        self.tenant.set_quota(SIZE)
        self.tenant.remove_all()

    def new_prompt(self, length: int = BLOCK_TOKENS + TAIL_TOKENS) -> Prompt:
        return tuple(random.Random(next(self.seeds)).choices(range(100, 1000), k=length))

    def compute(self, prompt: Prompt, salt: str | None = None) -> Answer:
        """Asks for a prompt of which nothing is cached, and remembers the answer."""
        answer = self.server.ask(prompt, salt)
        assert answer.cached_tokens == 0, f"a new prompt had {answer.cached_tokens} cached tokens"
        self.expected[prompt] = answer
        return answer

    def store(self, prompt: Prompt) -> dict[str, int]:
        """Computes a prompt, and returns the values that the engine stored for it."""
        before = self.tenant.values()
        self.server.make_room()
        self.compute(prompt)
        return self.tenant.new_values(before)

    def ask(self, prompt: Prompt, server: Server | None = None) -> Answer:
        """Asks for a prompt that was computed before. The answer must be the same."""
        answer, expected = (server or self.server).ask(prompt), self.expected[prompt]
        assert answer.agrees_with(expected), f"wrong answer: {answer}, but without a cache {expected}"
        return answer

    def ask_from_disk(self, prompt: Prompt, server: Server | None = None) -> Answer:
        (server or self.server).empty_memory_tiers()
        return self.ask(prompt, server)

    def assert_disk_tier_works(self) -> None:
        prompt = self.new_prompt()
        self.store(prompt)
        assert_whole(self.ask_from_disk(prompt))

    def serve_during(self, faults: Sequence[Callable[[], object]], repeated: int = REPEATED_PROMPTS) -> "Load":
        """Runs the faults one by one while clients repeat prompts, and send a new one in every fifth request."""
        prompts = [self.new_prompt() for _ in range(repeated)]
        for prompt in prompts:
            self.server.make_room()
            self.compute(prompt)
        load, done = Load(prompts), threading.Event()

        def client(choices: random.Random) -> None:
            try:
                while not done.is_set():
                    is_new = choices.random() < 0.2
                    load.answers.append(self.compute(self.new_prompt()) if is_new else self.ask(choices.choice(prompts)))
            finally:
                done.set()

        def wait_for_requests() -> None:
            goal = len(load.answers) + REQUESTS_BETWEEN_FAULTS
            assert until(lambda: done.is_set() or len(load.answers) >= goal, 300, 0.02), "the engine answers no more"

        with ThreadPoolExecutor(CLIENTS) as threads:
            clients = [threads.submit(client, random.Random(next(self.seeds))) for _ in range(CLIENTS)]
            try:
                for fault in faults:
                    wait_for_requests()
                    fault()
                wait_for_requests()
            finally:
                done.set()
        for each in clients:
            each.result()
        return load


@dataclasses.dataclass
class Load:
    """The outcome of `serve_during`. Every answer to a repeated prompt was right."""

    prompts: list[Prompt]
    answers: list[Answer] = dataclasses.field(default_factory=list)

    def __str__(self) -> str:
        return f"{len(self.answers)} requests, none wrong or failed"


def assert_whole(answer: Answer, tokens: int = BLOCK_TOKENS) -> None:
    assert answer.cached_tokens >= tokens, f"only {answer.cached_tokens} of {tokens} tokens came from the disk"


@contextlib.contextmanager
def opened(plan: Plan, name: str, setup: Setup) -> Iterator[Session]:
    with Mount(plan.binary, plan.scratch, SIZE, *ENGINE_OPTIONS) as mount:
        session = Session(plan, name, setup, mount)
        try:
            yield session
        finally:
            session.stop()
