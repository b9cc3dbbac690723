"""NVIDIA Dynamo's indexer and selector, which follow the engines' KV events."""

import contextlib
import json
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from typing import Any

from engineslib.process import free_port, until
from engineslib.servers import Server

BLOCK = 64


class Service:
    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"

    def call(self, path: str, **members: object) -> bytes:
        body = json.dumps({"model_name": "model", **members}).encode() if members else None
        request = urllib.request.Request(self.url + path, body, {"Content-Type": "application/json"})
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as reply:
                return reply.read()
        except urllib.error.HTTPError as error:
            raise OSError(f"Dynamo refuses {path}: {error.read().decode()}") from error

    def is_up(self) -> bool:
        try:
            self.call("/health")
        except OSError:
            return False
        return True


class Indexer:
    """Follows one engine."""

    def __init__(self, service: Service, server: Server) -> None:
        self.service = service
        service.call("/register", instance_id=1, endpoint=_events_of(server), block_size=BLOCK)

    def tokens(self, prompt: Sequence[int], tier: str) -> int:
        """The leading tokens that are in the tier "cpu" or "disk", or in a faster one."""
        found = json.loads(self.service.call("/query", token_ids=prompt))["instances"]
        return sum(each.get(tier, 0) for each in found.values())


class Selector:
    """Chooses among engines. A worker's id is its place in `servers`."""

    def __init__(self, service: Service, servers: Sequence[Server]) -> None:
        self.service = service
        for number, server in enumerate(servers):
            service.call("/workers", worker_id=number, endpoint=server.http.url, block_size=BLOCK, max_num_batched_tokens=2048,
                         kv_events_endpoints={"0": _events_of(server)})

    def select(self, prompt: Sequence[int]) -> Any:
        return json.loads(self.service.call("/select", token_ids=prompt))


def _events_of(server: Server) -> str:
    return f"tcp://127.0.0.1:{server.events_port}"


@contextlib.contextmanager
def started(module: str, log: str) -> Iterator[Service]:
    port = free_port()
    command = [sys.executable, "-B", "-m", f"dynamo.{module}", "--port", str(port)]
    with open(log, "a", encoding="utf-8") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        try:
            service = Service(port)
            assert until(service.is_up, 60), f"dynamo.{module} did not start: see {log}"
            yield service
        finally:
            process.kill()
