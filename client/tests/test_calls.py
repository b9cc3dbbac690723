"""Keys, buffers, arguments and the calls that do not block."""

import array
import asyncio
import ctypes
import importlib.metadata
import json
import mmap
import os
import select
import signal
import subprocess
import threading
import types
import typing
import weakref

import fencefs
import pytest
from mounts import PATIENCE, SIZE, add, aligned, load, names, put, python, states, value, wait_for


def test_values_come_back_in_another_cache(mount):
    keys = names("k", 100)
    with fencefs.Cache(mount.tenant) as writer, fencefs.Cache(str(mount.tenant)) as reader:
        assert reader.contains(keys) == load(reader, keys) == [False] * 100
        assert put(writer, keys[::2]) == [True] * 50
        assert reader.contains(keys) == load(reader, keys) == [True, False] * 50
    assert sorted(os.listdir(mount.tenant)) == sorted(keys[::2])
    assert (mount.tenant / "k-0").read_bytes() == value("k-0")


def test_an_add_keeps_the_value_that_is_there(mount):
    with fencefs.Cache(mount.tenant) as cache:
        assert cache.add(["k", "k"], [b"first", b"other"]) == [True, True]
        assert cache.add(["k"], [b"third"]) == [True]
    assert os.listdir(mount.tenant) == ["k"]
    assert (mount.tenant / "k").read_bytes() == b"first"
    wait_for(lambda: mount.status()["staged_bytes"] == 0)


def test_another_length_is_a_miss(mount):
    with fencefs.Cache(mount.tenant) as cache:
        assert cache.put(["k", "empty"], [b"12345", b""]) == [True, True]
        buffers = [bytearray(length) for length in (0, 4, 5, 6, 0, 1)]
        assert cache.get(["k"] * 4 + ["empty"] * 2, buffers) == [False, False, True, False, True, False]
    assert buffers[1:4] == [bytes(4), b"12345", bytes(6)]


def test_any_buffer_and_any_number_of_pieces(mount):
    content = value("pieces", 4096 * 1500)
    pages = memoryview(aligned(content))
    with fencefs.Cache(mount.tenant) as cache:
        assert cache.put(["many"], [[pages[at : at + 4096] for at in range(0, len(content), 4096)]]) == [True]
        rest = memoryview(bytearray(len(content) - 48))
        pieces = (array.array("d", [0, 0]), bytearray(), (ctypes.c_int32 * 4)(), memoryview(bytearray(16)).cast("B", (4, 4)),
                  *(rest[at : at + 3000] for at in range(0, len(rest), 3000)))
        assert cache.get(["many"], [pieces]) == [True]
    assert b"".join(map(bytes, pieces)) == content


def test_a_buffer_may_have_no_dimensions(tmp_path):
    class Header(ctypes.Structure):
        _fields_ = [("Offset", ctypes.c_int32)]

    header = Header()
    with fencefs.Cache(tmp_path) as cache:
        assert cache.put(["k"], [ctypes.c_int32(7)]) == cache.get(["k"], [header]) == [True] and header.Offset == 7


def test_keys_stay_text(mount):
    keys = ["", ".", "..", "../escape", "/absolute", "a/b", "a%2Fb", "a", ".fencefs", ".fencefs/control", "nul\0", "line\n", "%", "é漢",
            "k" * 1024]
    with fencefs.Cache(mount.tenant / "below") as cache:
        assert all(put(cache, keys, 4096)) and all(load(cache, keys, 4096))
    assert os.listdir(mount.tenant) == ["below"]
    assert len(os.listdir(mount.tenant / "below")) == mount.status()["keys"] == len(keys)


@pytest.mark.parametrize(("direct", "offset", "expected"), [(True, 0, 0), (True, 1, SIZE), (False, 0, SIZE)])
def test_aligned_buffers_bypass_the_page_cache(tmp_path, direct, offset, expected):
    def cached():
        command = ["fincore", "--bytes", "--noheadings", "--output", "RES", tmp_path / "k"]
        return int(subprocess.run(command, check=True, capture_output=True).stdout)

    if subprocess.run(["stat", "-f", "-c", "%T", tmp_path], check=True, capture_output=True, text=True).stdout.strip() == "tmpfs":
        pytest.skip("tmpfs keeps everything in memory")
    buffer = memoryview(mmap.mmap(-1, SIZE + 1))[offset : offset + SIZE]
    with fencefs.Cache(tmp_path, direct=direct) as cache:
        assert cache.put(["k"], [buffer]) == cache.get(["k"], [buffer]) == [True]
    assert cached() == expected and cache.stats()["drives"][0]["direct_bytes"] == 2 * (SIZE - expected)


def test_a_plain_directory_works_but_cannot_be_cleared(tmp_path, caplog):
    with fencefs.Cache(tmp_path, namespace="model/one") as cache:
        assert "is not on a fencefs mount" in caplog.text and not cache.stats()["drives"][0]["mounted"]
        assert put(cache, ["k"]) == load(cache, ["k"]) == cache.contains(["k"]) == [True]
        with pytest.raises(OSError, match="not on a fencefs mount"):
            cache.clear()
    assert os.listdir(tmp_path / "model%2Fone") == ["k"]


def test_submitted_jobs_are_announced_on_the_descriptor(mount):
    def finish(job):
        assert select.select([cache], [], [], PATIENCE)[0]
        (done,) = cache.completions()
        assert (done.id, done.error) == (job, None) and not select.select([cache], [], [], 0)[0]
        return done.results

    buffer = bytearray(5)
    with fencefs.Cache(mount.tenant) as cache:
        assert finish(cache.submit_put(["k"], [b"value"])) == [True]
        assert finish(cache.submit_contains(["none", "k"])) == [False, True]
        assert finish(cache.submit_get(["k"], [buffer])) == [True]
        assert finish(cache.submit_put([], [])) == []
        buffer += b" is the caller's again"
    assert buffer.startswith(b"value")


def test_submitting_does_not_wait_for_the_daemon_nor_waiting_hold_the_gil(mount):
    with fencefs.Cache(mount.tenant, timeout=PATIENCE) as cache:
        buffer, results = bytearray(b"value"), []
        with mount.suspended():
            waiter = threading.Thread(target=lambda: results.extend(put(cache, ["blocking"])))
            waiter.start()
            job = cache.submit_put(["k"], [buffer])
            waiter.join(0.1)
            assert waiter.is_alive() and cache.completions() == []
            with pytest.raises(BufferError):
                buffer += b"!"
        waiter.join()
        cache.drain()
        assert results == [True] and [(done.id, done.results) for done in cache.completions()] == [(job, [True])]


def test_a_job_can_be_waited_for_alone(mounts):
    mount = mounts()
    with fencefs.Cache(mount.tenant, timeout=PATIENCE) as cache:
        buffer = bytearray(b"value")
        with mount.suspended():
            first, second = cache.submit_put(["k"], [buffer]), cache.submit_contains(["none"])
            with pytest.raises(TimeoutError):
                first.wait(0.01)
            assert not first.done()
        number, results, error, _ = first.wait()
        assert (number, results, error) == (first, [True], None) and first.done()
        buffer += b" is the caller's again"
        cache.drain()
        assert [done.id for done in cache.completions()] == [second] and second.wait(0).results == [False]
        cache.submit_touch(["k"]).wait()
        assert not select.select([cache], [], [], 0)[0]
        last = cache.submit_delete(["k"])
    assert [(done.id, done.results) for done in cache.completions()] == [(last, [True])]


def test_jobs_can_be_awaited_without_blocking_the_loop(mounts):
    async def main():
        with mount.suspended():
            cancelled = cache.submit_put(["cancelled"], [b"value"])
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(cancelled, 0.01)
            puts = asyncio.gather(*(cache.submit_put([key], [b"value"]) for key in names("k", 50)))
            await asyncio.sleep(0.01)
            assert not puts.done()
        assert [done.results for done in await puts] == [[True]] * 50
        assert (await cache.submit_contains(["cancelled"])).results == [True]

    mount = mounts()
    with fencefs.Cache(mount.tenant, timeout=PATIENCE) as cache:
        asyncio.run(main())
        assert cache.completions() == []


def test_delete_tells_which_keys_were_there(mount):
    with fencefs.Cache(mount.tenant, namespace="n", events=True) as cache:
        assert cache.delete(["k"]) == [False] and all(put(cache, ["k", "l"]))
        deleted = cache.delete(["k", "none"])
        assert (deleted, deleted.failed) == ([True, False], [False, False])
        assert cache.events() == [("evicted", "k", "deleted")]
    assert os.listdir(mount.tenant / "n") == ["l"]


def test_touch_keeps_a_key_from_eviction_and_leaves_its_value(mounts):
    mount = mounts("--max-keys", "40", "--evict", "lru")
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, ["touched", "idle"], 10))
        written = (mount.tenant / "touched").stat().st_mtime_ns
        for round in range(12):
            assert all(put(cache, names(round, 5), 10)) and cache.touch(["touched", "none"]) == [True, False]
        assert load(cache, ["touched", "idle"], 10) == [True, False]
    assert (mount.tenant / "touched").stat().st_mtime_ns == written


@pytest.mark.parametrize("end", ["killed", "unmounted"])
def test_a_miss_can_be_told_from_a_failure(mounts, end):
    def calls():
        return [cache.contains(["none"]), cache.contains(["none"], background=True), load(cache, ["none"]), cache.touch(["none"]),
                cache.delete(["none"])]

    mount = mounts("--tenant", "view")
    with fencefs.Cache(mount.root) as cache:
        assert [(results, results.failed, results.error) for results in calls()] == [([False], [False], None)] * 5
        mount.kill() if end == "killed" else mount.run("umount", mount.root)
        cause = "daemon is not running" if end == "killed" else "is not mounted"
        for results in [*calls(), put(cache, ["k"])]:
            assert (results, results.failed) == ([False], [True]) and cause in results.error


def test_stats_count_calls_and_follow_an_idle_drive(mounts):
    mount = mounts("--size", "64MiB")
    with fencefs.Cache(mount.tenant) as cache:
        assert add(cache, ["k"]).bytes == add(cache, ["k", "l"]).bytes == SIZE
        assert cache.get(["k", "none"], [bytearray(SIZE + 1)[1:], bytearray(1)]).bytes == SIZE
        stats = cache.stats()
        assert stats["put"].pop("seconds") > 0
        assert stats["put"] == {"jobs": 2, "keys": 3, "hits": 3, "misses": 0, "errors": 0, "bytes": 2 * SIZE}
        assert (stats["get"]["hits"], stats["get"]["misses"], stats["jobs_in_flight"], stats["healthy"]) == (1, 1, 0, True)
        (drive,) = stats["drives"]
        assert (drive["storage_id"], drive["quota_bytes"], drive["mounted"]) == (mount.status()["storage_id"], 64 << 20, True)
        assert (drive["read_bytes"], drive["written_bytes"]) == (SIZE, 2 * SIZE)
        mount.kill()
        wait_for(lambda: states(cache) == ["unreachable"])
        assert not cache.stats()["healthy"] and not any(cache.contains(["k", "l"]))
        mount.start()
        wait_for(lambda: cache.stats()["healthy"])
    assert cache.stats()["contains"]["errors"] == 2


def test_bytes_keys_stand_for_their_hex(tmp_path):
    with fencefs.Cache(tmp_path) as cache:
        assert cache.put([b"\x00/\xff", b""], [b"1", b"2"]) == [True, True]
        assert cache.contains(["002fff", b"\x00/\xff", b"002fff", b""]) == [True, True, False, True]


class Tensor:
    """What the library uses of torch's tensors."""

    def __init__(self, content, device="cpu", is_contiguous=True):
        self.memory, self.device = ctypes.create_string_buffer(content, len(content)), types.SimpleNamespace(type=device)
        self.is_contiguous = lambda: is_contiguous

    def data_ptr(self):
        return ctypes.addressof(self.memory)

    def numel(self):
        return len(self.memory) // 2

    def element_size(self):
        return 2


def test_a_job_moves_a_tensor_and_keeps_it_alive(mounts):
    mount, source, pieces = mounts(), Tensor(b"abcdef"), [Tensor(b"...."), Tensor(b""), bytearray(2)]
    alive = weakref.ref(source)
    with fencefs.Cache(mount.tenant, timeout=PATIENCE) as cache:
        with mount.suspended():
            job = cache.submit_put(["k"], [source])
            del source
            assert alive()
        assert job.wait().results == [True] and not alive()
        assert cache.get(["k"], [pieces]) == [True]
    assert (pieces[0].memory.raw, pieces[2]) == (b"abcd", b"ef")


def test_torch_tensors_of_any_type_come_back(tmp_path):
    torch = pytest.importorskip("torch", reason="needs torch")
    numbers = torch.arange(24.0).reshape(4, 6)
    sources = [*(numbers.to(dtype) for dtype in (torch.bfloat16, torch.float8_e4m3fn, torch.bool)), numbers[2], torch.nn.Parameter(numbers)]
    targets = [torch.zeros_like(source) for source in sources]
    with fencefs.Cache(tmp_path) as cache:
        assert all(cache.put(names("k", 5), sources) + cache.get(names("k", 5), targets))
        for wrong in (numbers.T, numbers.to("meta"), numbers.to_sparse(), numbers.to(torch.complex64).conj()):
            with pytest.raises(ValueError, match=r"buffers\[0\] is a"):
                cache.put(["wrong"], [wrong])
    assert all(torch.equal(source.float(), target.float()) for source, target in zip(sources, targets, strict=True))


@pytest.mark.parametrize("size", [1, 4096, SIZE + 5])
def test_an_aligned_buffer_starts_at_a_page(size):
    buffer = fencefs.aligned_buffer(size)
    assert buffer == bytes(size) and ctypes.addressof(ctypes.c_char.from_buffer(buffer)) % 4096 == 0
    assert len(fencefs.aligned_buffer(0)) == 0


def test_a_namespace_keeps_its_description(mount):
    path, text = mount.tenant / "n" / ".description.json", json.dumps({"model": "é"}, ensure_ascii=False)
    with fencefs.Cache(mount.tenant, namespace="n", description=text) as cache:
        for number, lose in enumerate([lambda: None, cache.clear, path.unlink]):
            lose()
            assert put(cache, [str(number)]) == [True] and path.read_text() == text
        assert cache.contains([path.name]) == [False]


def test_a_long_lookup_lets_a_short_one_pass(mounts):
    mount = mounts()
    with fencefs.Cache(mount.tenant, depth=1, timeout=PATIENCE) as cache:
        with mount.suspended():
            long, short = cache.submit_contains(names("k", 200)), cache.submit_contains(["k"])
        cache.drain()
        assert [done.id for done in cache.completions()] == [short, long]


def test_the_wheel_has_a_description_and_the_licence():
    package = importlib.metadata.distribution("fencefs")
    assert "fencefs.Cache(" in package.read_text("METADATA") and "Apache License" in package.read_text("licenses/LICENSE")


def test_the_annotations_can_be_evaluated():
    assert typing.get_type_hints(fencefs.Cache.put)["return"] is fencefs.Results


def test_close_waits_for_jobs_and_ends_the_threads(mount):
    code = """
before = os.listdir("/proc/self/task"), os.listdir("/proc/self/fd")
with fencefs.Cache(sys.argv[1], depth=2, bytes_in_flight=1, events=True) as cache:
    cache.submit_put(names("k", 50), [b"value"] * 50)
assert len(os.listdir(sys.argv[1])) == 50
wait_for(lambda: (os.listdir("/proc/self/task"), os.listdir("/proc/self/fd")) == before)
"""
    with python(code, mount.tenant) as process:
        assert process.wait() == 0


def test_a_second_close_waits_for_the_jobs_too(mounts):
    def is_closing():
        try:
            cache.contains([])
        except ValueError:
            return True

    mount, was_done = mounts(), []
    cache = fencefs.Cache(mount.tenant, timeout=PATIENCE)
    closers = [threading.Thread(target=lambda: (cache.close(), was_done.append(job.done()))) for _ in range(2)]
    with mount.suspended():
        job = cache.submit_put(["k"], [b"v"])
        closers[0].start()
        wait_for(is_closing)
        closers[1].start()
        closers[1].join(0.2)
    for closer in closers:
        closer.join()
    assert was_done == [True, True]


def test_python_exits_cleanly_while_a_daemon_thread_is_in_a_call(tmp_path):
    code = """
cache, has_run = fencefs.Cache(sys.argv[1]), threading.Event()
def look_up():
    while cache.contains(["k"]):
        has_run.set()
threading.Thread(target=look_up, daemon=True).start()
has_run.wait()
"""
    with python(code, tmp_path) as process:
        assert process.wait(PATIENCE) == 0


def test_a_forked_child_gets_an_error_not_a_hang(tmp_path):
    code = """
cache = fencefs.Cache(sys.argv[1])
cache.submit_put(names("k", 200), [b"value"] * 200)
if os.fork() == 0:
    try:
        cache.contains(["k"])
    except RuntimeError as error:
        print(error)
    sys.exit()
os.wait()
"""
    with python(code, tmp_path) as process:
        assert "fork" in process.communicate(timeout=PATIENCE)[0] and process.returncode == 0


@pytest.mark.parametrize(("call", "error", "message"), [
    (lambda cache: cache.put("key", [b"v"] * 3), TypeError, "not one str"),
    (lambda cache: cache.put(["k", 7], [b"v"] * 2), TypeError, r"keys\[1\] must be a str"),
    (lambda cache: cache.put(["k", "x" * 1025], [b"v"] * 2), ValueError, "too long"),
    (lambda cache: cache.put(["\ud800"], [b"v"]), ValueError, "surrogates"),
    (lambda cache: cache.put(["k", "l"], [b"v"]), ValueError, "2 keys but 1 buffers"),
    (lambda cache: cache.put(["k", "l"], [b"v", "text"]), TypeError, r"buffers\[1\] is not a buffer"),
    (lambda cache: cache.put(["k"], [memoryview(b"value")[::2]]), ValueError, "contiguous"),
    (lambda cache: cache.get(["k"], [[bytearray(1), b"v"]]), TypeError, "read-only"),
    (lambda cache: cache.get(["k"], [(ctypes.py_object * 2)()]), TypeError, "Python objects"),
    (lambda cache: cache.get(["k"], [memoryview((ctypes.py_object * 2)())]), TypeError, "Python objects"),
    (lambda cache: cache.delete(b"key"), TypeError, "not one bytes"),
    (lambda cache: cache.put(["k"], [Tensor(b"12", device="cuda")]), ValueError, "must be on the CPU"),
    (lambda cache: cache.put(["k"], [Tensor(b"12", is_contiguous=False)]), ValueError, "not contiguous"),
    (lambda cache: fencefs.aligned_buffer(-1), ValueError, "negative"),
    (lambda cache: cache.clear(wait="none"), ValueError, "wait must be"),
    (lambda cache: cache.clear(timeout=-1), ValueError, "timeout"),
    (lambda cache: (cache.close(), cache.close(), cache.contains([])), ValueError, "closed"),
])
def test_a_wrong_argument_raises_and_stores_nothing(tmp_path, call, error, message):
    with fencefs.Cache(tmp_path) as cache, pytest.raises(error, match=message):
        call(cache)
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("option", [{"depth": 0}, {"depth": 1025}, {"bytes_in_flight": -1}, {"timeout": 0}, {"timeout": float("nan")}])
def test_a_wrong_option_is_named(tmp_path, option):
    with pytest.raises(ValueError, match=next(iter(option))):
        fencefs.Cache(tmp_path, **option)


@pytest.mark.parametrize("option", [{"depth": "3"}, {"bytes_in_flight": 1.5}, {"direct": 1}, {"timeout": "1"}, {"events": None},
                                    {"namespace": 1}, {"path": {"a", "b"}}, {"path": iter("ab")}])
def test_an_option_of_a_wrong_type_is_named(tmp_path, option):
    with pytest.raises(TypeError, match=f"{next(iter(option))} must be"):
        fencefs.Cache(**{"path": tmp_path, **option})


def test_a_negative_timeout_and_a_wrong_tenant_name_get_their_rule(mounts):
    mount = mounts()
    with pytest.raises(ValueError, match="timeout must be a positive"):
        fencefs.Cache(mount.tenant, timeout=-1)
    with pytest.raises(ValueError, match=r"team a.*1 to 64 characters"):
        fencefs.Cache(mount.root / "team a")


@pytest.mark.parametrize("call", ["cache.clear(1e6)", "cache.submit_put(['k'], [b'v']); cache.drain()",
                                  "cache.submit_put(['k'], [b'v']).wait()",
                                  "fencefs.Cache(sys.argv[1], timeout=1e6)"])
def test_ctrl_c_interrupts_a_wait(mounts, call):
    code = f"""
import threading
signal.signal(signal.SIGINT, signal.default_int_handler)
cache = fencefs.Cache(sys.argv[1], timeout=1e6)
suspend(int(sys.argv[2]))
try:
    threading.Timer(0.5, os.kill, [os.getpid(), signal.SIGINT]).start()
    {call}
except KeyboardInterrupt:
    print("interrupted", flush=True)
"""
    mount = mounts()
    with python(code, mount.tenant, mount.pid()) as process:
        try:
            assert select.select([process.stdout], [], [], PATIENCE)[0] and process.stdout.readline() == "interrupted\n"
        finally:
            os.kill(mount.pid(), signal.SIGCONT)
        assert process.wait(PATIENCE) == 0


def test_a_wrong_directory_raises(tmp_path, mounts):
    mount = mounts()
    (tmp_path / "file").touch()
    for path, error in [([], ValueError), (7, TypeError), (tmp_path / "none", FileNotFoundError), (tmp_path / "file", NotADirectoryError),
                        (mount.root, ValueError), ("", ValueError)]:
        with pytest.raises(error):
            fencefs.Cache(path)
