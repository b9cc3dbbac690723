"""When the digest of a file of weights is remembered, and when it must not be."""

import mmap
import os
import stat
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fencefs import _digests
from weights import moment

SIZE = _digests._LEAST_REMEMBERED_BYTES


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Gets an entry for each file that is read. A file counts as settled at once."""
    found: list[str] = []
    hash_file = _digests._hash
    monkeypatch.setattr(_digests, "_SETTLING_NS", 0)
    monkeypatch.setattr(_digests, "_hash", lambda path, size: found.append(path) or hash_file(path, size))
    return found


def write(path: Path, byte: bytes = b"1") -> Path:
    path.write_bytes(byte * SIZE)
    moment()
    return path


@pytest.fixture
def weights() -> Iterator[Path]:
    """Not in /tmp, which may be a tmpfs."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        yield write(Path(directory, "model.safetensors"))


@pytest.fixture
def weights_in_memory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield write(Path(directory, "model.safetensors"))


def test_a_file_is_read_again_only_after_a_change(weights: Path, reads: list[str]) -> None:
    first = _digests.of_file(weights)
    assert _digests.of_file(weights) == first and len(reads) == 1
    before = weights.stat()
    os.utime(write(weights, b"2"), ns=(before.st_atime_ns, before.st_mtime_ns))
    assert _digests.of_file(weights) != first


@pytest.mark.parametrize("place", ["weights", "weights_in_memory"])
def test_a_write_through_a_dirty_memory_map_shows(request: pytest.FixtureRequest, reads: list[str], place: str) -> None:
    path, seen = request.getfixturevalue(place), set()
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        for _ in range(3):
            memory[0] += 1
            moment()
            seen.add(_digests.of_file(path))
    assert len(seen) == 3


def test_a_file_that_has_just_changed_is_not_remembered(weights: Path, reads: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_digests, "_SETTLING_NS", 3600 * 10**9)
    assert _digests.of_file(weights) == _digests.of_file(weights) and len(reads) == 2


def test_times_in_whole_seconds_are_not_trusted(weights: Path, reads: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """As in two images that were built with the same SOURCE_DATE_EPOCH."""
    fstat = os.fstat
    monkeypatch.setattr(os, "fstat", lambda file: os.stat_result(fstat(file), {"st_mtime_ns": 10**9, "st_ctime_ns": 10**9}))
    assert _digests.of_file(weights) != _digests.of_file(write(weights, b"2"))


def test_ranks_that_start_together_read_once(weights: Path, reads: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    ranks, hash_file = threading.Barrier(4), _digests._hash
    monkeypatch.setattr(_digests, "_hash", lambda path, size: time.sleep(0.3) or hash_file(path, size))

    def start(_: int) -> str:
        ranks.wait()
        return _digests.of_file(weights)

    with ThreadPoolExecutor(ranks.parties) as threads:
        assert len(set(threads.map(start, range(ranks.parties)))) == len(reads) == 1


def test_an_entry_that_was_cut_short_is_made_again(weights: Path, reads: list[str], remembered: Path) -> None:
    first = _digests.of_file(weights)
    (entry,) = remembered.iterdir()
    os.truncate(entry, 20)
    assert _digests.of_file(weights) == _digests.of_file(weights) == first and len(reads) == 2


@pytest.mark.parametrize("spoil", [lambda path: path.chmod(0o770), lambda path: path.symlink_to(path.rename(path.with_name("other")))])
def test_only_a_private_directory_is_used(weights: Path, reads: list[str], remembered: Path, monkeypatch: pytest.MonkeyPatch,
                                          caplog: pytest.LogCaptureFixture, spoil: Callable[[Path], None]) -> None:
    monkeypatch.setenv("TMPDIR", str(weights.parent))
    first = _digests.of_file(weights)
    (entry,) = remembered.iterdir()
    assert [stat.S_IMODE(path.stat().st_mode) for path in (remembered, entry)] == [0o700, 0o600]
    entry.write_text("0" * 64 + "\n")
    spoil(remembered)
    assert _digests.of_file(weights) == _digests.of_file(weights) == first and len(reads) == 2 and not caplog.text
    spoil(weights.with_name(f"fencefs-weights-{os.geteuid()}"))
    assert _digests.of_file(weights) == first and len(reads) == 3 and "cannot be remembered" in caplog.text


def test_the_least_recently_used_digests_are_forgotten(weights: Path, reads: list[str], remembered: Path,
                                                       monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_digests, "_MOST_REMEMBERED_FILES", 3)
    for number in range(5):
        _digests.of_file(weights)
        _digests.of_file(write(weights.with_name(f"{number}.bin")))
        moment()
    assert len(reads) == 6 and len(os.listdir(remembered)) == 3
