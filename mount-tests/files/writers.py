"""Builds a writer of one key from a seed, runs it step by step, and reads the key between its steps."""

import os
import random
import signal
import subprocess
import sys

# In each step, PART is the text that the step writes. A shell script has its pipes to the test as descriptors 0 and 2.
SHELL_STEPS = [
    "printf PART",
    "env printf PART",
    "printf PART | cat",
    "(printf PART)",
    "printf PART; : >&2",
    "printf PART; exec 4>&1; exec 4>&-",
    "printf PART 4>> /dev/stdout",
    "sh -c 'printf PART; exit 3'",
    "printf PART; sleep 600 & kill -9 $!; wait",
    "sh -c 'printf PART; kill $$'",
]
PYTHON_STEPS = [
    "os.write(fd, b'PART')",
    "copy = os.dup(fd); os.write(copy, b'PART'); os.close(copy)",
    "thread = threading.Thread(target=os.write, args=(fd, b'PART')); thread.start(); thread.join()",
    "if not (pid := os.fork()): os.write(fd, b'PART'); os._exit(1)\nos.waitpid(pid, 0)",
    "if not (pid := os.fork()): signal.pause()\nos.kill(pid, 9); os.waitpid(pid, 0); os.write(fd, b'PART')",
    "subprocess.run(['printf', 'PART'], stdout=fd)",
]
SIGNALS = [signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1]


def shell_command(chance, shell, parts, exits_with_error):
    steps = [chance.choice(SHELL_STEPS).replace("PART", part) + "\necho step >&2; read go" for part in parts]
    # A shell that leaves a redirected block closes the file by itself, so only a script with `exec` can fail by its status.
    if exits_with_error or chance.random() < 0.5:
        return [shell, "-c", "\n".join(['exec > "$0"', *steps, f"exit {int(exits_with_error)}"])]
    return [shell, "-c", "\n".join(["{", *steps, '} > "$0"'])]


def python_command(chance, parts, exits_with_error):
    access = chance.choice(["os.O_WRONLY", "os.O_RDWR"])
    start = f"import os, signal, subprocess, sys, threading\nfd = os.open(sys.argv[1], {access} | os.O_CREAT | os.O_TRUNC | os.O_APPEND)"
    steps = [chance.choice(PYTHON_STEPS).replace("PART", part) + "\nos.write(2, b'step\\n'); os.read(0, 1)" for part in parts]
    end = "1 / 0" if exits_with_error else chance.choice(["os.close(fd)", "os._exit(0)"])
    return [sys.executable, "-IS", "-c", "\n".join([start, *steps, end])]


def value_of(key):
    try:
        with open(key) as file:
            return file.read()
    except FileNotFoundError:
        return None


def try_writer(seed, key):
    """Returns what was wrong, if anything was."""
    chance = random.Random(seed)
    old = chance.choice([None, "", "old", "old" * 3000])
    if os.path.exists(key):
        os.unlink(key)
    if old is not None:
        with open(key, "w") as file:
            file.write(old)
    parts = [f"part{number}" * chance.choice([1, 300]) for number in range(chance.randint(1, 4))]
    end = chance.choice(["well", "well", "signal", "error"])
    program = chance.choice(["bash", "dash", "python"])
    if program == "python":
        command = python_command(chance, parts, end == "error")
    else:
        command = shell_command(chance, program, parts, end == "error")
    steps = chance.randint(1, len(parts)) if end == "signal" else len(parts)
    with subprocess.Popen([*command, key], stdin=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0, start_new_session=True) as writer:
        seen = []
        for step in range(1, steps + 1):
            assert b"step\n" in iter(writer.stderr.readline, b""), command
            seen.append(value_of(key))
            if end == "signal" and step == steps:
                os.killpg(writer.pid, chance.choice(SIGNALS))
            else:
                writer.stdin.write(b"\n")
        writer.stderr.read()
    if any(value not in (old, None) for value in seen):
        return f"a reader got half a value from {command}"
    wanted = "".join(parts) if end == "well" else old
    got = value_of(key)
    return "" if got == wanted else f"after the end '{end}' the key has {got!r:.80} and not {wanted!r:.80}: {command}"
