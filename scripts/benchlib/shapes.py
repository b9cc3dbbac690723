"""The file calls that the engines' own backends make: their names, directories and flags."""

import mmap
import os
from typing import NamedTuple

# SGLang appends model, rank and number of ranks to the 64 digits of a block's hash.
SUFFIX = "_Qwen-Qwen3-32B_0_4.bin"
KEY_BYTES = 64 + len(SUFFIX)


def key_name(label: str) -> str:
    """A file name as long as an engine's, distinct for each label."""
    return label.rjust(64, "x") + SUFFIX


class Backend(NamedTuple):
    """One engine's way to put and get a value."""

    name: str
    # A format string over the hash, and its first three and next two digits.
    layout: str
    flags: int
    makes_directories: bool = False
    checks_length: bool = False

    def path(self, top: str, digits: str) -> str:
        return os.path.join(top, self.layout.format(digits, digits[:3], digits[3:5]))

    def put(self, path: str, value: mmap.mmap) -> None:
        if os.access(path, os.F_OK):
            raise FileExistsError(f"{path} should be a new key")
        if self.makes_directories:
            os.makedirs(os.path.dirname(path), exist_ok=True)
        temporary = f"{path}.tmp"
        fd = os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY | self.flags, 0o644)
        try:
            if os.write(fd, value) != len(value):
                raise OSError(f"short write to {temporary}")
        finally:
            os.close(fd)
        os.rename(temporary, path)

    def get(self, path: str, into: mmap.mmap) -> None:
        fd = os.open(path, os.O_RDONLY | self.flags)
        try:
            if (self.checks_length and os.fstat(fd).st_size != len(into)) or os.readv(fd, [into]) != len(into):
                raise OSError(f"{path} has the wrong length")
        finally:
            os.close(fd)


VLLM = Backend("vLLM", "Qwen_Qwen3-32B_0123456789ab_r0/{1}/{2}_g0/{0}.bin", os.O_DIRECT, makes_directories=True)
SGLANG = Backend("SGLang", "{0}" + SUFFIX, 0, checks_length=True)
LMCACHE = Backend("LMCache", "Qwen-SEP-Qwen3-32B@0x00000000@0@{0}.data", os.O_DIRECT)
# LMCache's default, beside which the library is measured.
FS_NATIVE = Backend("library", "{0}.data", 0)


def aligned(content: bytes) -> mmap.mmap:
    """A buffer that O_DIRECT accepts, with all its pages present."""
    buffer = mmap.mmap(-1, len(content))
    buffer.write(content)
    return buffer
