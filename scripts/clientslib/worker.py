"""A child process that holds a client library and answers each line of JSON with one."""

import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any


class Worker:
    """`ask` waits for the answer; `begin` and `finish` let several workers run at once."""

    def __init__(self, command: Sequence[str], log: str, environment: Mapping[str, str]) -> None:
        with open(log, "a", encoding="utf-8") as errors:
            # A working directory in the mount would keep it from being unmounted.
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True, cwd="/",
                                            env={**os.environ, **environment})

    def begin(self, **request: object) -> None:
        assert self.process.stdin
        self.process.stdin.write(json.dumps(request) + "\n")
        self.process.stdin.flush()

    def finish(self) -> Any:
        assert self.process.stdout
        line = self.process.stdout.readline()
        assert line, f"the engine's process ended with {self.process.wait()}: its code did not survive this"
        return json.loads(line)

    def ask(self, **request: object) -> Any:
        self.begin(**request)
        return self.finish()

    def stop(self) -> None:
        assert self.process.stdin
        self.process.stdin.close()
        self.process.wait(60)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
