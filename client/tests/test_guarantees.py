"""Whole values, the fence, eviction order, and what happens when a put or a daemon fails."""

import os
import shutil
import signal
import subprocess
import threading

import fencefs
import pytest
from mounts import HAS_TMPFILE, PATIENCE, SIZE, etcd, load, names, put, python, suspend, value, wait_for, wait_until_suspended

LARGE = 4 << 20


def test_no_thread_reads_a_partial_value(mount):
    keys = names("k", 8)
    with fencefs.Cache(mount.tenant, depth=1) as writer, fencefs.Cache(mount.tenant) as reader:
        # So many pieces take several system calls, between which a file is partly written.
        contents = [memoryview(value(key, LARGE)) for key in keys]
        writer.submit_put(keys, [[content[at : at + 1024] for at in range(0, LARGE, 1024)] for content in contents])
        for key in keys:
            wait_for(lambda key=key: load(reader, [key], 1 << 20)[0] or (mount.tenant / key).exists())
            assert (mount.tenant / key).read_bytes() == value(key, LARGE)


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGUSR1], ids=["killed", "exits"])
def test_a_writer_that_ends_within_a_value_leaves_no_partial_key(mount, end):
    def is_within_a_value():
        suspend(writer.pid)
        for fd in os.listdir(f"/proc/{writer.pid}/fd"):
            with open(f"/proc/{writer.pid}/fdinfo/{fd}") as info:
                if os.readlink(f"/proc/{writer.pid}/fd/{fd}").startswith(str(mount.tenant)) and 0 < int(info.read().split()[1]) < LARGE:
                    return True
        os.kill(writer.pid, signal.SIGCONT)

    code = """
import ctypes
# libc's _exit as the handler ends the process at once, with an ordinary exit status.
libc = ctypes.CDLL(None)
libc.signal(signal.SIGUSR1, libc._exit)
content = memoryview(value("any", 4 << 20))
pieces = [content[at : at + 256] for at in range(0, len(content), 256)]
cache = fencefs.Cache(sys.argv[1], depth=4)
print(flush=True)
for round in range(10000):
    cache.put(names(round, 4), [pieces] * 4)
"""
    mount.run("quota", mount.root, "--tenant", "default", "128MiB")
    with python(code, mount.tenant) as writer:
        writer.stdout.readline()
        wait_for(is_within_a_value)
        writer.send_signal(end)
        writer.send_signal(signal.SIGCONT)
        writer.wait()
    wait_for(lambda: mount.status()["staged_bytes"] == 0)
    assert all(path.read_bytes() == value("any", LARGE) for path in mount.tenant.iterdir() if HAS_TMPFILE or not path.name.startswith("."))


def test_clear_removes_the_whole_tenant_and_only_it(mount):
    keys = names("k", 20)
    with fencefs.Cache(mount.root / "team" / "a" / "b", namespace="n") as cache, fencefs.Cache(mount.tenant) as other:
        (mount.root / "team" / "file").touch()
        assert all(put(cache, keys)) and all(put(other, keys))
        cache.clear()
        assert os.listdir(mount.root / "team") == [] and mount.status()["pending_requests"] == 0
        assert not any(cache.contains(keys) + load(cache, keys)) and all(load(other, keys))
        assert all(put(cache, keys)) and all(load(cache, keys))


def test_puts_queued_before_an_own_clear_do_not_appear(mount):
    with fencefs.Cache(mount.tenant, depth=1) as cache:
        for job in range(10):
            cache.submit_put(names(job, 30), [b"value"] * 30)
        cache.clear()
        cache.drain()
    assert os.listdir(mount.tenant) == []


@pytest.mark.parametrize("scope", [("--tenant", "default"), ("--global",)])
def test_puts_queued_before_another_process_clears_do_not_appear(mount, scope):
    code = """
cache = fencefs.Cache(sys.argv[1], depth=1)
for job in range(10):
    cache.submit_put(names(job, 200), [b"value"] * 200)
os.kill(os.getpid(), signal.SIGSTOP)
cache.drain()
print(sum(not any(done.results) for done in cache.completions()), put(cache, ["later"]))
"""
    with python(code, mount.tenant) as writer:
        wait_until_suspended(writer.pid)
        mount.run("remove-all", mount.root, *scope, "--timeout", f"{PATIENCE}s")
        writer.send_signal(signal.SIGCONT)
        refused_jobs, later = writer.communicate(timeout=PATIENCE)[0].split()
    assert int(refused_jobs) > 0 and later == "[True]"
    assert os.listdir(mount.tenant) == ["later"]


def test_a_clear_that_the_daemon_refuses_raises(mounts):
    mount = mounts("--read-only")
    with fencefs.Cache(mount.tenant) as cache:
        assert put(cache, ["k"]) == [False]
        with pytest.raises(OSError, match="cannot clear"):
            cache.clear()


def test_a_user_without_privileges_needs_only_the_volume(mounts, tmp_path):
    mount, volume = mounts(), tmp_path / "volume"
    (mount.root / "pod").mkdir()
    os.chown(mount.root / "pod", 1234, 1234)
    volume.mkdir()
    code = """
subprocess.run(["mount", "--bind", sys.argv[1], sys.argv[2] + "/volume"], check=True)
os.chmod(sys.argv[2], 0o755)
os.chroot(sys.argv[2])
os.setgid(1234), os.setuid(1234)
with fencefs.Cache("/volume") as cache:
    assert put(cache, ["k"]) == load(cache, ["k"]) == [True]
    cache.clear()
    assert cache.contains(["k"]) == [False] and put(cache, ["k"]) == [True]
"""
    try:
        with python(code, mount.root / "pod", tmp_path) as process:
            assert process.wait() == 0
    finally:
        subprocess.run(["umount", volume], check=False)
    assert mount.status()["generation"] == 1


def test_a_directory_whose_tenant_is_out_of_sight_is_refused(mounts, tmp_path):
    mount = mounts()
    (mount.tenant / "below").mkdir()
    (tmp_path / "volume").mkdir()
    subprocess.run(["mount", "--bind", mount.tenant / "below", tmp_path / "volume"], check=True)
    try:
        with pytest.raises(ValueError, match="tenant's directory"):
            fencefs.Cache(tmp_path / "volume")
    finally:
        subprocess.run(["umount", tmp_path / "volume"], check=True)


@pytest.mark.parametrize("last_use", ["put", "get", "longer put"])
def test_a_prompt_is_evicted_from_its_end(mounts, last_use):
    mount, prompt = mounts("--max-keys", "200", "--evict", "lru-chain"), names("prompt", 10)
    with fencefs.Cache(mount.tenant) as cache:
        # A run has at most a sixteenth of all keys.
        assert all(put(cache, names("old", 170), 4096))
    # Each step is a process of its own, and so begins a run.
    steps = {"put": ["put(cache, keys)"], "get": ["put(cache, keys[::-1])", "load(cache, keys)"],
             "longer put": ["put(cache, keys[:5])", "put(cache, keys)"]}
    for step in [*steps[last_use], "put(cache, names('new', 10))"]:
        with python(f"cache, keys = fencefs.Cache(sys.argv[1]), sys.argv[2:]; assert all({step})", mount.tenant, *prompt) as process:
            assert process.wait() == 0
    seen = set()
    with fencefs.Cache(mount.tenant) as cache:
        for round in range(300):
            put(cache, [f"filler-{round}"])
            found = cache.contains(prompt)
            # An eviction between two lookups can look like a gap, so only a result that holds still counts.
            if found == cache.contains(prompt):
                assert found == sorted(found, reverse=True)
                seen.add(sum(found))
            if not any(found):
                break
    assert any(0 < count < 10 for count in seen)


def test_a_full_store_refuses_puts_and_keeps_serving(mount, caplog):
    mount.run("quota", mount.root, "--tenant", "default", "1MiB", "--evict", "never")
    keys = names("k", 40)
    with fencefs.Cache(mount.tenant) as cache:
        stored = put(cache, keys)
        assert 0 < sum(stored) <= (1 << 20) // SIZE and load(cache, keys) == stored
        assert "cannot store" in caplog.text
        assert len(os.listdir(mount.tenant)) == sum(stored)
        cache.clear()
        assert put(cache, ["after"]) == [True]


def test_a_value_larger_than_the_store_costs_only_its_key(mounts):
    mount = mounts("--size", "2MiB")
    with fencefs.Cache(mount.tenant, depth=1) as cache:
        stored = cache.put(["large", "small"], [bytes(LARGE), b"value"])
        assert stored == [False, True] and f"exceed the quota of {2 << 20} bytes" in stored.error
    assert os.listdir(mount.tenant) == ["small"]


def test_a_dead_daemon_gives_misses_until_it_is_back(mount):
    keys = names("k", 10)
    with fencefs.Cache(mount.tenant) as cache:
        assert all(put(cache, keys)) and all(cache.contains(keys))
        mount.kill()
        with fencefs.Cache(mount.tenant) as late:
            for each in (cache, late):
                assert not any(each.contains(keys) + load(each, keys) + put(each, keys + ["new"]))
                with pytest.raises(OSError, match="cannot clear"):
                    each.clear()
            mount.start()
            for each in (cache, late):
                assert all(load(each, keys) + put(each, ["new"]))
            late.clear()


def test_a_daemon_killed_under_load_ends_every_call(mount):
    def work(number):
        while not stop.is_set():
            keys = names(f"{number}-{len(rounds)}", 16)
            stored = put(cache, keys)
            load(cache, keys)
            rounds.append(dict(zip(keys, stored, strict=True)))

    stop, rounds = threading.Event(), []
    with fencefs.Cache(mount.tenant) as cache:
        threads = [threading.Thread(target=work, args=[number]) for number in range(3)]
        for thread in threads:
            thread.start()
        try:
            wait_for(lambda: len(rounds) > 6)
            mount.kill()
            wait_for(lambda: not any(rounds[-1].values()))
            assert all(thread.is_alive() for thread in threads)
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        mount.start()
        assert all(load(cache, [key for keys in rounds for key, is_stored in keys.items() if is_stored]))


def test_the_directory_below_a_mount_is_never_written(mounts):
    mount = mounts("--tenant", "view")
    with fencefs.Cache(mount.root) as cache:
        assert put(cache, ["k"]) == [True]
        mount.run("umount", mount.root)
        assert put(cache, ["l"]) == [False] and os.listdir(mount.root) == []
        mount.start()
        assert put(cache, ["l"]) + load(cache, ["k"]) == [True, True]


def test_a_put_that_is_submitted_after_a_removal_by_another_process_is_stored(mount):
    with fencefs.Cache(mount.tenant) as cache:
        for scope in [("--tenant", "default"), ("--global",)]:
            mount.run("remove-all", mount.root, *scope, "--timeout", f"{PATIENCE}s")
            assert cache.submit_put(["k"], [b"value"]).wait().results == [True]


def test_a_put_is_refused_if_its_epoch_is_first_read_after_a_later_removal(mounts):
    drives = [mounts(), mounts()]
    with fencefs.Cache([drive.tenant for drive in drives], timeout=PATIENCE) as cache:
        # The paused drive holds the job in its lookups, while the other is cleared and its status is read again.
        with drives[0].suspended():
            job = cache.submit_put(names("k", 40), [b"value"] * 40)
            drives[1].remove_all()
            cache.stats()
        results = job.wait().results
    assert os.listdir(drives[1].tenant) == [] and 0 < sum(results) == len(os.listdir(drives[0].tenant)) < 40
    assert "cleared meanwhile" in results.error


@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd")
def test_clear_can_leave_out_an_absent_host(mounts, tmp_path, caplog):
    with etcd(tmp_path / "etcd") as address:
        here, absent = (mounts("--coordinator", f"etcd://{address}/fleet") for _ in range(2))
        storage = absent.status()["storage_id"]
        absent.run("umount", absent.root)
        with fencefs.Cache(here.tenant) as cache:
            assert put(cache, ["k"]) == [True]
            cache.clear(wait="host")
            assert storage in caplog.text and cache.contains(["k"]) == [False]
            assert cache.submit_put(["k"], [b"value"]).wait().results == [True]
            with pytest.raises(TimeoutError, match=f"{storage}|not accepted"):
                cache.clear(timeout=0.3)
        # The clear that has timed out may still have the control file open.
        here.run("umount", "--lazy", here.root)
