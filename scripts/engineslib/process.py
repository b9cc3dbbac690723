"""An HTTP server that runs in a fork of this process. The runner has imported the engine, which saves 20 s at each start."""

import contextlib
import itertools
import json
import multiprocessing
import os
import runpy
import select
import shlex
import shutil
import signal
import socket
import sys
import time
import urllib.request
from collections.abc import Callable
from typing import Any

from engineslib.manual import Command

# SGLang has its calls for weights only if it is started with a key.
ADMIN_KEY = "test"
HEADERS = {"Content-Type": "application/json", "Authorization": f"Bearer {ADMIN_KEY}"}
_PORTS = itertools.count(2000)
VARIABLES = {
    # No usage reports, and no search for an address.
    "VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1", "LMCACHE_TRACK_USAGE": "false", "HF_HUB_OFFLINE": "1",
    "VLLM_HOST_IP": "127.0.0.1", "SGLANG_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo",
    # vLLM's calls that pause it and empty its memory tiers. No requests of SGLang's own.
    "VLLM_SERVER_DEV_MODE": "1", "SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION": "0",
    "OMP_NUM_THREADS": "1", "TORCHDYNAMO_DISABLE": "1", "PYTHONUNBUFFERED": "1",
}


class StartError(Exception):
    """A server that did not come up."""


def until(condition: Callable[[], object], seconds: float, pause: float = 0.1) -> bool:
    """Whether the condition became true in that time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
    return True


def free_port() -> int:
    """Not one of the kernel's choice, which a connection could take before the server binds it."""
    while True:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", next(_PORTS))) as listener:
            return listener.getsockname()[1]


def _execute(command: Command, log: str) -> None:
    """Runs `python -m MODULE ...` or a Python program of the environment in this process."""
    os.setsid()
    with open(log, "a", encoding="utf-8") as out:
        os.dup2(out.fileno(), 1)
        os.dup2(out.fileno(), 2)
    os.environ.update(command.variables)
    arguments = command.arguments()
    print("$", shlex.join(arguments), flush=True)
    if arguments[1] == "-m":
        sys.argv = arguments[2:]
        runpy.run_module(arguments[2], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(shutil.which(arguments[0]) or arguments[0], run_name="__main__")


def _wait_for_group(group: int) -> None:
    """Waits until the processes of a group have ended. They need not be children of this process."""
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(ProcessLookupError):
            if os.getpgid(pid) == group:
                with open(os.pidfd_open(pid), "rb") as pidfd:
                    select.select([pidfd], [], [], 90)


class HttpProcess:
    def __init__(self, command: Command, port: int, health_path: str, log: str) -> None:
        self.url, self.health_path, self.log = f"http://127.0.0.1:{port}", health_path, log
        self.process = multiprocessing.get_context("fork").Process(target=_execute, args=(command, log))
        self.process.start()

    def request(self, path: str, body: object = None, method: str | None = None, timeout: float = 120) -> Any:
        request = urllib.request.Request(self.url + path, None if body is None else json.dumps(body).encode(), HEADERS, method=method)
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=timeout)

    def reply(self, path: str, method: str | None = None) -> str | None:
        """The body of the response, or None after any failure."""
        try:
            with self.request(path, method=method) as response:
                return response.read().decode()
        except OSError:
            return None

    def stream(self, path: str, body: dict[str, object]) -> tuple[list[Any], float]:
        """The pieces of a streamed response, and the seconds until the first."""
        start, pieces, first = time.monotonic(), [], 0.0
        with self.request(path, body | {"stream": True}, timeout=300) as response:
            for line in response:
                if line.startswith(b"data: {"):
                    first = first or time.monotonic() - start
                    pieces.append(json.loads(line.removeprefix(b"data: ")))
        return pieces, first

    def wait_until_ready(self) -> None:
        in_time = until(lambda: not self.process.is_alive() or self.reply(self.health_path) is not None, 600, 0.2)
        if not in_time or not self.process.is_alive():
            raise StartError(f"the server did not start: see {self.log}")

    def terminate(self) -> bool:
        """Whether SIGTERM ends it."""
        self.process.terminate()
        return until(lambda: not self.process.is_alive(), 90)

    def kill(self) -> None:
        """Ends the server and its children. It waits for them all, because a dying child still has files open on the mount."""
        assert self.process.pid
        self.process.kill()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.join()
        _wait_for_group(self.process.pid)
